//! Defines the [`lock_key!`](crate::lock_key) macro.

use super::long::check_allowance;
use super::part_source::{is_format_with_colon, is_literal_with_colon_or_brace};
use super::part_type::{NotAKey, text_of};
use super::{KeyError, LockKey};

/// Builds a [`LockKey`](crate::LockKey) from strings, numbers, UUIDs, and other values that
/// implement [`Display`](std::fmt::Display). The parts are borrowed.
///
/// Returns the same as [`LockKey::from_parts`](crate::LockKey::from_parts): the key, or
/// [`KeyError::Missing`](crate::KeyError::Missing) if a part is empty.
///
/// ```
/// use tower_redis_lock::lock_key;
///
/// let (tenant, order) = (String::from("acme"), 42);
/// assert_eq!(lock_key!(tenant, "order", order)?.as_bytes(), b"acme:order:42");
/// # Ok::<_, tower_redis_lock::KeyError>(())
/// ```
///
/// Each part is escaped as a route escapes its parameters. The key therefore equals that of
/// `RouteKey::new("{tenant}:order:{id}")`, even for an id such as `ACME:42`, `50%` or `{x}`.
///
/// # Refused parts
///
/// Give each part separately. These parts do not compile, because their colons would be escaped, and
/// the key would differ from the route's:
///
/// | part | instead of | write |
/// |---|---|---|
/// | a string literal with `:` or `{` | `lock_key!("order:{}", id)` | `lock_key!("order", id)` |
/// | a `format!` with a colon in its text | `lock_key!(tenant, format!("order:{id}"))` | `lock_key!(tenant, "order", id)` |
/// | a `LockKey` | `lock_key!(lock_key!("tenant", 7)?, "order", id)` | `lock_key!("tenant", 7, "order", id)` |
///
/// `format!("{id:04}")` compiles. If a colon belongs to the id, put the text in a variable:
///
/// ```
/// use tower_redis_lock::lock_key;
///
/// let (room, time) = (7, "12:30");
/// assert_eq!(lock_key!(format!("{room:04}"), time)?.as_bytes(), b"0007:12%3A30");
/// # Ok::<_, tower_redis_lock::KeyError>(())
/// ```
///
/// In a generic function, the compiler cannot see that a part is a `LockKey`. The macro then returns
/// [`KeyError::Application`](crate::KeyError::Application).
///
/// A key of one part must be a literal, because `lock_key!(format!("order:{id}"))` would escape the
/// colon too. For one computed part, write `LockKey::from_parts([text])`.
///
/// A `serde_json::Value` displays a string with its quotes. Unless it is an integer, such a part gives
/// [`KeyError::Application`](crate::KeyError::Application), or `KeyError::Missing` for `null`. Convert
/// the value to the type that the route uses:
///
/// ```
/// use tower_redis_lock::lock_key;
///
/// let event = serde_json::json!({ "order": "42" });
/// assert!(lock_key!("order", event["order"]).is_err());
///
/// let id: u64 = event["order"].as_str().ok_or("the event has no order")?.parse()?;
/// assert_eq!(lock_key!("order", id)?.as_bytes(), b"order:42");
/// # Ok::<_, Box<dyn std::error::Error>>(())
/// ```
#[macro_export]
macro_rules! lock_key {
    ($first:expr, $($part:expr),+ $(,)?) => {
        $crate::__key_of_parts!($first, $($part),+)
    };
    ($only:literal $(,)?) => {
        $crate::__key_of_parts!($only)
    };
    ($only:expr $(,)?) => {
        ::std::compile_error!(
            "a key of one part must be a literal, because a colon inside a part is escaped: write \
             lock_key!(\"order\", id), with each part separately. Only if the whole text is a single id, as in \
             the route's key \"{id}\", write LockKey::from_parts([text])"
        )
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! __key_of_parts {
    ($($part:expr),+) => {
        match $crate::LockKey::__check_allowance() {
            ::std::result::Result::Err(error) => ::std::result::Result::Err(error),
            ::std::result::Result::Ok(()) => $crate::LockKey::__from_texts([$({
                const _: () = $crate::LockKey::__check_source(::std::stringify!($part));
                $crate::LockKey::__text_of(&$part, 0)
            }),+]),
        }
    };
}

/// The functions that the macro calls.
#[doc(hidden)]
impl LockKey {
    /// Fails if the request has built too many long keys. The macro calls this before it formats its
    /// parts.
    pub fn __check_allowance() -> Result<(), KeyError> {
        check_allowance()
    }

    /// Stops the compilation if the source text of a part shows that it contains several parts.
    #[track_caller]
    pub const fn __check_source(source: &str) {
        assert!(
            !is_literal_with_colon_or_brace(source.as_bytes()),
            "a literal part of lock_key! must not contain colons or braces: write lock_key!(\"order\", id). If \
             they belong to one id, such as \"ACME:42\", do not split it, but put the text in a variable"
        );
        assert!(
            !is_format_with_colon(source.as_bytes()),
            "a part of lock_key! must not be a format! with a colon in its text, because the colon would \
             be escaped: write lock_key!(tenant, \"order\", id), with each part separately. Only if the colon \
             belongs to one id, or to keep the keys of running instances, put the text in a variable"
        );
    }

    /// Formats a part. The macro passes a `0` without a type, which [`NotAKey`] needs.
    #[inline]
    pub fn __text_of<T: ToString + NotAKey<Zero> + ?Sized, Zero>(
        part: &T,
        _: Zero,
    ) -> Result<String, &'static str> {
        text_of(part)
    }

    #[inline]
    pub fn __from_texts<const N: usize>(texts: [Result<String, &'static str>; N]) -> Result<Self, KeyError> {
        if let Some(&rule) = texts.iter().find_map(|text| text.as_ref().err()) {
            return Err(KeyError::Application(rule.into()));
        }
        Self::from_parts(texts.iter().flatten())
    }
}
