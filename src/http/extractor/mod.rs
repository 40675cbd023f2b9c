//! Derives the [`LockKey`] of a request from its head. An extractor is synchronous and does not
//! read the body.

mod header;
mod path;
#[cfg(feature = "axum")]
mod route;
mod template;
mod untyped;

use http::request::Parts;

pub use self::header::HeaderKey;
pub use self::path::PathKey;
#[cfg(feature = "axum")]
pub use self::route::RouteKey;
pub use self::untyped::Untyped;
use crate::http::key_fn::keys::Keys;
use crate::key::{KeyError, LockKey};
use crate::store::ConfigError;

/// Derives the lock key of a request.
///
/// Use `RouteKey`, `PathKey`, `HeaderKey`, a constant `LockKey`, or a closure.
/// Annotate the closure's argument type, as in `|head: &Parts| …`. The closure returns a
/// [`LockKey`], [`Keys`] with at most one key, or a `Result` of either:
///
/// | returned | effect |
/// |---|---|
/// | a `LockKey`, or `Keys::new(key)` | the handler runs with this lock |
/// | [`Keys::unlocked()`] | the handler runs **without a lock** |
/// | `Err` | the handler does not run: 400 or 500, see [`KeyError`] |
///
/// If the client left the header or parameter out, return [`KeyError::Missing`].
///
/// An extractor is synchronous and sees only the request head. For a key from the signed-in user,
/// the body or a database, use [`LockLayer::from_fn`](crate::LockLayer::from_fn).
///
/// **Do not lock the raw `head.uri.path()`.** A handler reads both `/wiki/C++` and `/wiki/C%2B%2B`
/// as the page `C++`, but the two paths would be different locks. Build the key from the value that
/// the handler uses:
///
/// ```
/// use http::request::Parts;
/// use tower_redis_lock::{KeyError, LockLayer, PathKey, lock_key};
///
/// # struct UserId(u64);
/// # let locker = tower_redis_lock::Locker::new(tower_redis_lock::MemoryStore::new(), "wiki:prod:")?;
/// // Decodes the path once. A path that does not match gets 500. In axum, use `RouteKey`.
/// let page = PathKey::new("/wiki/{*page}", "page:{page}")?.typed::<String>("page")?;
/// let per_page = LockLayer::new(locker.clone(), page);
///
/// // Your authentication middleware has inserted the `UserId`.
/// let user = |head: &Parts| lock_key!("drafts", head.extensions.get::<UserId>().ok_or(KeyError::Missing)?.0);
/// let per_user = LockLayer::new(locker, user);
/// # Ok::<_, Box<dyn std::error::Error>>(())
/// ```
#[diagnostic::on_unimplemented(
    message = "`{Self}` cannot derive a lock key from a request",
    note = "an `Untyped` key needs the handler's type, or `42` and `042` get two locks: write `RouteKey::new(\"stock:{{shop}}:{{sku}}\")?.typed::<u64>(\"shop\")?.typed::<String>(\"sku\")?`, with one call for each parameter. `PathKey` has the same method",
    note = "for a header, write `HeaderKey::new(\"x-customer\", \"customer:{{id}}\")?.typed::<u64>()`, or `.hashed()` for a secret",
    note = "unwrap a `Result` with `?`",
    note = "for a constant key, write `lock_key!(\"exports\")?`",
    note = "for an async function, extractors or several keys, write `LockLayer::from_fn(locker, async |…| …)`",
    note = "use `RouteKey`, `PathKey`, `HeaderKey`, or a closure `|head: &http::request::Parts| …` that returns a `LockKey` or a `Result`"
)]
pub trait KeyExtractor: Send + Sync + 'static {
    /// Returns `Keys::new(key)` with one key. Only [`Keys::unlocked()`] runs the handler without a
    /// lock. To read the key of another extractor, call [`Keys::into_key`].
    ///
    /// # Errors
    ///
    /// A [`KeyError`] if no key can be derived. The handler then does not run.
    fn extract(&self, head: &mut Parts) -> Result<Keys, KeyError>;

    /// Checks that the extractor is complete. [`LockLayer::new`](crate::LockLayer::new) calls this,
    /// so an extractor that wraps another one should call the inner `check`.
    ///
    /// # Errors
    ///
    /// A [`ConfigError`] if a parameter of a key template lacks its type.
    fn check(&self) -> Result<(), ConfigError> {
        Ok(())
    }
}

impl<F, R> KeyExtractor for F
where
    F: Fn(&Parts) -> R + Send + Sync + 'static,
    R: IntoExtracted,
{
    fn extract(&self, head: &mut Parts) -> Result<Keys, KeyError> {
        self(head).into_extracted()
    }
}

/// The same key for all requests.
impl KeyExtractor for LockKey {
    fn extract(&self, _: &mut Parts) -> Result<Keys, KeyError> {
        Ok(Keys::new(self.clone()))
    }
}

/// What a closure may return as a [`KeyExtractor`].
///
/// Unlike [`IntoKeys`](crate::IntoKeys), this trait excludes lists, `Option` and error responses, so
/// that the compiler refuses what only a key function can return.
#[diagnostic::on_unimplemented(
    message = "`{Self}` is not a lock key",
    note = "return a `LockKey`, as from `lock_key!(\"order\", id)`, or a `Result` of one",
    note = "an `Option` does not say what `None` means: to refuse a request without a key, write `.ok_or(KeyError::Missing)`",
    note = "to run it without a lock, return `Keys::unlocked()`, and `Keys::new(key)` for the others",
    note = "for an async function, extractors or several keys, write `LockLayer::from_fn(locker, async |…| …)`"
)]
pub trait IntoExtracted {
    /// Converts the value into the result of [`KeyExtractor::extract`].
    ///
    /// # Errors
    ///
    /// A [`KeyError`] if no key can be derived.
    fn into_extracted(self) -> Result<Keys, KeyError>;
}

impl IntoExtracted for LockKey {
    fn into_extracted(self) -> Result<Keys, KeyError> {
        Ok(Keys::new(self))
    }
}

impl IntoExtracted for Keys {
    fn into_extracted(self) -> Result<Keys, KeyError> {
        Ok(self)
    }
}

impl<T: IntoExtracted, E: Into<KeyError>> IntoExtracted for Result<T, E> {
    fn into_extracted(self) -> Result<Keys, KeyError> {
        self.map_err(Into::into)?.into_extracted()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(
        extractor: &impl KeyExtractor,
        headers: &[(&str, &[u8])],
        expected: Result<Option<&[u8]>, KeyError>,
    ) {
        let mut request = http::Request::builder();
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let mut head = request.body(()).expect("valid").into_parts().0;
        let key = extractor.extract(&mut head).and_then(Keys::into_key);
        let bytes = key.as_ref().map(|key| key.as_ref().map(LockKey::as_bytes)).map_err(Clone::clone);
        assert_eq!(bytes, expected);
    }

    fn text(header: &str) -> HeaderKey {
        HeaderKey::new(header, "{value}").expect("valid").typed::<String>()
    }

    fn invalid(reason: &'static str) -> Result<Option<&'static [u8]>, KeyError> {
        Err(KeyError::Invalid(reason.into()))
    }

    #[test]
    fn header_that_is_absent_blank_or_repeated_is_an_error() {
        let tenant = text("x-tenant");
        check(&tenant, &[("x-tenant", b" acme ")], Ok(Some(b"acme")));
        check(&tenant, &[("x-tenant", b"\xff\xfe")], Ok(Some(b"\xff\xfe")));
        for absent in [&[][..], &[("x-tenant", &b""[..])], &[("x-tenant", b"  ")]] {
            check(&tenant, absent, invalid("the header x-tenant is missing or empty"));
        }
        let twice = [("x-tenant", &b"a"[..]), ("x-tenant", b"b")];
        check(&tenant, &twice, invalid("the header x-tenant is given more than once"));
    }

    #[test]
    fn typed_header_gives_one_key_for_all_spellings_of_a_value() {
        let order = HeaderKey::new("order", "{id}").expect("valid").typed::<u64>();
        for spelling in ["42", "042", "+42", " 42 "] {
            check(&order, &[("order", spelling.as_bytes())], Ok(Some(b"42")));
        }
        for other in [&b"x"[..], b"-42", b"4 2", b"\xff"] {
            check(&order, &[("order", other)], invalid("the header order has the wrong type"));
        }
        let key = LockKey::hashed("42").expect("valid");
        check(&order.hashed(), &[("order", b"042")], Ok(Some(key.as_bytes())));
    }

    /// Another cookie, such as a counter of visits, would give one session several keys.
    #[test]
    fn cookie_header_is_refused_in_any_letter_case_with_the_cure() {
        for name in ["cookie", "Cookie", "COOKIE"] {
            let error = HeaderKey::new(name, "session:{id}").expect_err(name).to_string();
            assert!(error.contains("key function") && error.contains("session"), "{error}");
        }
    }

    /// gRPC servers accept base64 with and without padding.
    #[test]
    fn binary_metadata_with_and_without_padding_gives_one_key() {
        let account = text("account-bin");
        for value in ["NA", "NA=="] {
            check(&account, &[("account-bin", value.as_bytes())], Ok(Some(b"NA")));
        }
        check(&text("account"), &[("account", b"NA==")], Ok(Some(b"NA==")));
    }

    #[test]
    fn authorization_header_is_hashed() {
        let session = text("Authorization");
        let key = LockKey::hashed("Bearer s3cret").expect("valid");
        check(&session, &[("authorization", b"Bearer s3cret")], Ok(Some(key.as_bytes())));
    }

    #[test]
    fn header_key_equals_the_key_built_from_the_parts_of_its_template() {
        let team = HeaderKey::new("x-team", "100%:team:v1-{name}.x").expect("valid").typed::<String>();
        for name in [&b"migration"[..], b"a:b", b"50%", b"{x}", b"m\xfcller", &[b':'; 300]] {
            let key = LockKey::from_parts([&b"100%"[..], b"team", &[b"v1-", name, b".x"].concat()]);
            check(&team, &[("x-team", name)], Ok(Some(key.expect("valid").as_bytes())));
        }
    }

    #[test]
    fn header_template_without_exactly_one_parameter_is_refused() {
        for (template, rule) in [
            ("team", "has no parameter"),
            ("{tenant}:team:{name}", "has several parameters"),
            ("team:{name", "has unbalanced braces"),
        ] {
            let error = HeaderKey::new("x-team", template).expect_err(template).to_string();
            assert!(error.starts_with(&format!("key template {template:?} {rule}")), "{error}");
        }
    }
}
