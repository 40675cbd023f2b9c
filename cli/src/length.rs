//! A service shortens a key of over 256 bytes, so this tool cannot rely on finding it under its text.

use clap::CommandFactory;
use clap::error::ErrorKind;
use tower_redis_lock::LockKey;

use crate::Options;

pub(crate) const TOO_LONG: &str = "this tool cannot look up a key of over 256 bytes: use redis-cli with the \
    prefix and the key that `locks list` prints, because a service shortens such a key";

pub(crate) fn is_too_long(key: &LockKey) -> bool {
    key.as_bytes().len() > 256
}

/// Refuses a long text whose shorter readings name no lock, with the status of an invalid argument.
pub(crate) fn refuse_as_too_long() -> ! {
    let message =
        format!("if a log or a tool added the escapes or quotes, the key is free. Otherwise, {TOO_LONG}");
    Options::command().error(ErrorKind::ValueValidation, message).exit()
}
