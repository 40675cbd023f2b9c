//! A service shortens a key of over 256 bytes, so this tool cannot rely on finding it under its text.

use clap::CommandFactory;
use clap::error::ErrorKind;
use tower_redis_lock::LockKey;

use crate::Options;

pub(crate) const TOO_LONG: &str = "this tool cannot look up a key of over 256 bytes: use redis-cli with the \
    full Redis key, including its prefix";

pub(crate) fn is_too_long(key: &LockKey) -> bool {
    key.as_bytes().len() > 256
}

/// Ends the process with the status of an invalid argument.
pub(crate) fn refuse_as_too_long() -> ! {
    Options::command().error(ErrorKind::ValueValidation, TOO_LONG).exit()
}
