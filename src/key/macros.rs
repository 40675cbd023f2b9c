//! Defines the [`lock_key!`](crate::lock_key) macro.

use std::any::type_name;

use super::long::check_allowance;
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
/// Parts are not format strings: write `lock_key!("order", 42)`. A string literal containing `:` or
/// `{` is a compile error. The macro would escape these characters, so the key would silently
/// differ from the one that `RouteKey::new("order:{id}")` builds:
///
/// ```compile_fail,E0080
/// let key = tower_redis_lock::lock_key!("order:{}", 42);
/// ```
///
/// A `LockKey` that is passed as a part is one part, so its colons are escaped. It is also formatted
/// [as for a log](crate::LockKey#passing-a-key-on). List its parts instead:
///
/// ```
/// use tower_redis_lock::lock_key;
///
/// let customers = lock_key!("billing", "customer")?;
/// assert_eq!(lock_key!(customers, 7)?.as_bytes(), b"billing%3Acustomer:7");
/// assert_eq!(lock_key!("billing", "customer", 7)?.as_bytes(), b"billing:customer:7");
/// assert_ne!(lock_key!(lock_key!("müller")?, 7)?, lock_key!("müller", 7)?);
/// # Ok::<_, tower_redis_lock::KeyError>(())
/// ```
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
             lock_key!(\"order\", id). If the whole text is one part, write LockKey::from_parts([text])"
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
                const _: () = if let [b'"', literal @ .., b'"'] | [b'r', b'"' | b'#', literal @ .., b'"' | b'#'] =
                    ::std::stringify!($part).as_bytes()
                {
                    let mut unread = literal;
                    while let [byte, rest @ ..] = unread {
                        ::std::assert!(
                            !::std::matches!(byte, b':' | b'{'),
                            "the parts of lock_key! must not contain colons or braces: write \
                             lock_key!(\"order\", id)"
                        );
                        unread = rest;
                    }
                };
                $crate::LockKey::__text_of(&$part)
            }),+]),
        }
    };
}

const JSON_PART: &str = "a part of lock_key! is a serde_json::Value, whose quotes would become a part of the \
    key: convert the value to the route's type, as in lock_key!(\"order\", value.as_str().ok_or(KeyError::Missing)?)";

/// The functions that the macro calls.
#[doc(hidden)]
impl LockKey {
    /// Fails if the request has built too many long keys. The macro calls this before it formats its
    /// parts.
    pub fn __check_allowance() -> Result<(), KeyError> {
        check_allowance()
    }

    /// Formats a part. Returns `None` for JSON whose text differs from that of its plain value.
    #[inline]
    pub fn __text_of<T: ToString + ?Sized>(part: &T) -> Option<String> {
        let text = part.to_string();
        // A trait could refuse the type at compile time, but not inside a generic function, and only
        // with a dependency on serde_json. The name also shows a value in a reference or a `Box`.
        let name = type_name::<T>().trim_end_matches('>');
        let is_json =
            name.ends_with("serde_json::value::Value") || name.ends_with("serde_json::raw::RawValue");
        if is_json && text == "null" {
            return Some(String::new()); // a client has left out the field, so the key is missing
        }
        (!is_json || text.parse::<i128>().is_ok()).then_some(text)
    }

    #[inline]
    pub fn __from_texts<const N: usize>(texts: [Option<String>; N]) -> Result<Self, KeyError> {
        if texts.iter().any(Option::is_none) {
            return Err(KeyError::Application(JSON_PART.into()));
        }
        Self::from_parts(texts.iter().flatten())
    }
}
