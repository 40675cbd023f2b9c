//! A service shortens a key of over 256 bytes, so this tool cannot rely on finding it under its text.

use tower_redis_lock::LockKey;

pub(crate) const TOO_LONG: &str = "this tool cannot look up a key of over 256 bytes, because a service \
    shortens such a key: give its digest, which `locks list` prints";

pub(crate) fn is_too_long(key: &LockKey) -> bool {
    key.as_bytes().len() > 256
}
