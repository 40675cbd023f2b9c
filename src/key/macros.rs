//! Defines the [`lock_key!`](crate::lock_key) macro.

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
/// # Two mistakes that compile
///
/// **Both mistakes build a key that differs from the route's, so the work runs alongside the
/// route's handler.** A colon in a formatted string is escaped, and a `serde_json::Value` displays
/// a string with its quotes:
///
/// ```
/// use tower_redis_lock::lock_key;
///
/// let event = serde_json::json!({ "order": "42" });
/// let id: u64 = event["order"].as_str().ok_or("the event has no order")?.parse()?;
///
/// // Wrong:
/// assert_eq!(lock_key!(format!("order:{id}"))?.as_bytes(), b"order%3A42");
/// assert_eq!(lock_key!("order", event["order"])?.as_bytes(), br#"order:"42""#);
/// // Right: separate parts, and the id in the type that the route uses.
/// assert_eq!(lock_key!("order", id)?.as_bytes(), b"order:42");
/// # Ok::<_, Box<dyn std::error::Error>>(())
/// ```
#[macro_export]
macro_rules! lock_key {
    ($($part:expr),+ $(,)?) => {
        match $crate::LockKey::__check_allowance() {
            ::std::result::Result::Err(error) => ::std::result::Result::Err(error),
            ::std::result::Result::Ok(()) => $crate::LockKey::from_parts([$({
                const _: () = if let [b'"', literal @ .., b'"'] = ::std::stringify!($part).as_bytes() {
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
                ::std::string::ToString::to_string(&$part)
            }),+]),
        }
    };
}
