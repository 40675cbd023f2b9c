//! The public functions that build a [`LockKey`].

use super::long::{self, MAX_LEN, check_allowance, digest, shortened};
use super::{Form, KeyError, LockKey, escape_into};

/// The maximum key length for [`LockKey::exact`], in bytes. The limit is large enough for a URL,
/// but keeps clients from causing huge Redis commands.
const MAX_EXACT: usize = 4096;

/// Text that is a part of the program, and so contains no id from a request or a message.
#[diagnostic::on_unimplemented(
    message = "`LockKey::new` takes only fixed text, such as \"migration\": for ids, write `lock_key!(\"stock\", warehouse, sku)`",
    label = "`{Self}` is made at run time",
    note = "`lock_key!` escapes each part as a route does. For bytes, write `LockKey::from_parts([bytes])`",
    note = "for a whole key that an operator types, or to keep the keys of running instances, write `LockKey::without_escaping(text)`"
)]
#[allow(unreachable_pub, reason = "a public method has this bound")]
pub trait FixedText: AsRef<[u8]> {}

#[diagnostic::do_not_recommend]
impl FixedText for &'static str {}
#[diagnostic::do_not_recommend]
impl FixedText for &'static [u8] {}
#[diagnostic::do_not_recommend]
impl<const N: usize> FixedText for &'static [u8; N] {}
#[diagnostic::do_not_recommend]
impl<T: FixedText> FixedText for &T {}

impl LockKey {
    /// Builds a key from fixed text, such as `"migration"`. **For a key that contains an id, use
    /// [`lock_key!`](crate::lock_key).**
    ///
    /// The text is a `&'static str` or `&'static [u8]`, and is used as by
    /// [`without_escaping`](Self::without_escaping). Text that is made at run time, such as a
    /// `String` or a borrowed `&str`, does not compile. An id with a colon would give another key than
    /// the route's:
    ///
    /// ```compile_fail,E0277
    /// let sku = "ACME:42";
    /// let key = tower_redis_lock::LockKey::new(format!("stock:{sku}")); // write lock_key!("stock", sku)
    /// ```
    ///
    /// # Errors
    ///
    /// [`KeyError::Missing`] for an empty key.
    pub fn new(text: impl FixedText) -> Result<Self, KeyError> {
        Self::without_escaping(text)
    }

    /// Builds a key by joining `parts` with `:`. Within each part, `:`, `%`, `{`, `}` and control
    /// bytes are percent-encoded. As a result, different lists of parts never produce the same key,
    /// and braces in user input cannot act as a Redis Cluster hash tag.
    ///
    /// Prefer [`lock_key!`](crate::lock_key), unless the parts are bytes or their number varies.
    ///
    /// # Errors
    ///
    /// [`KeyError::Missing`] if there are no parts, or if any part is empty.
    pub fn from_parts<P: AsRef<[u8]>>(parts: impl IntoIterator<Item = P>) -> Result<Self, KeyError> {
        let mut escaped = Vec::with_capacity(64);
        for (index, part) in parts.into_iter().enumerate() {
            let part = part.as_ref();
            if part.is_empty() {
                return Err(KeyError::Missing);
            }
            if part.len() > MAX_LEN {
                check_allowance()?;
            }
            if index > 0 {
                escaped.push(b':');
            }
            escape_into(&mut escaped, part);
        }
        Self::from_escaped(escaped)
    }

    /// Builds a key from the hex-encoded SHA-256 digest of `secret`. The secret itself is neither
    /// stored nor logged, but a short or guessable secret can still be recovered by brute force.
    ///
    /// For a digest among other parts, write `lock_key!("session", LockKey::hashed(token)?.to_string())`.
    ///
    /// # Errors
    ///
    /// [`KeyError::Missing`] for an empty secret.
    pub fn hashed(secret: impl AsRef<[u8]>) -> Result<Self, KeyError> {
        let secret = secret.as_ref();
        if secret.is_empty() {
            return Err(KeyError::Missing);
        }
        if secret.len() > MAX_LEN {
            long::spend(secret.len())?;
        }
        Ok(Self::of(digest(secret).into_bytes().into(), Form::Plain))
    }

    /// Builds a key from its whole text, such as an `order:42` that an operator types. A key longer
    /// than 256 bytes is [shortened](Self#long-keys), and a warning is logged.
    ///
    /// **Do not put an id into the text.** A route escapes `:`, `%`, braces and control bytes in an
    /// id, and so locks another key. Use [`lock_key!`](crate::lock_key) instead:
    ///
    /// ```
    /// use tower_redis_lock::{LockKey, lock_key};
    ///
    /// let sku = "ACME:42";
    /// let of_route = lock_key!("stock", sku)?;
    /// assert_ne!(LockKey::without_escaping("stock:ACME:42")?, of_route);
    /// assert_eq!(LockKey::without_escaping("stock:ACME%3A42")?, of_route);
    /// # Ok::<_, tower_redis_lock::KeyError>(())
    /// ```
    ///
    /// The text must omit the locker's prefix, and must not come from another key: see
    /// [Passing a key on](Self#passing-a-key-on).
    ///
    /// # Errors
    ///
    /// [`KeyError::Missing`] for an empty key.
    pub fn without_escaping(text: impl AsRef<[u8]>) -> Result<Self, KeyError> {
        match text.as_ref() {
            [] => Err(KeyError::Missing),
            bytes if bytes.len() > MAX_LEN => Self::of_long(bytes),
            bytes => Ok(Self::of(bytes.into(), Form::Plain)),
        }
    }

    /// Builds a key that is neither escaped nor shortened, for sharing a lock with another program.
    /// The locker still adds its prefix, so the text [must omit it](Self#passing-a-key-on). To share
    /// a lock with a route, use [`lock_key!`](crate::lock_key).
    ///
    /// ```
    /// use tower_redis_lock::LockKey;
    ///
    /// let old = format!("lock/{}", "x".repeat(300));
    /// assert_eq!(LockKey::exact(&old)?.as_bytes(), old.as_bytes());
    /// # Ok::<_, tower_redis_lock::KeyError>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`KeyError::Missing`] for an empty key, and [`KeyError::Invalid`] for one of over 4,096 bytes.
    pub fn exact(bytes: impl AsRef<[u8]>) -> Result<Self, KeyError> {
        let bytes = bytes.as_ref();
        match bytes.len() {
            0 => return Err(KeyError::Missing),
            1..=MAX_LEN => {}
            length @ ..=MAX_EXACT => long::spend(length)?,
            length => {
                let rule =
                    format!("the key has {length} bytes, and LockKey::exact takes at most {MAX_EXACT}");
                return Err(KeyError::Invalid(rule.into()));
            }
        }
        Ok(Self::of(bytes.into(), Form::Plain))
    }

    #[cold]
    fn of_long(bytes: &[u8]) -> Result<Self, KeyError> {
        let key = shortened(bytes)?;
        long::warn_of_shortening(bytes.len());
        Ok(Self::of(key, Form::Shortened))
    }
}
