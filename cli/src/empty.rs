//! Says why an answer may be empty although the operator expects a lock.

use tower_redis_lock::LockKey;

use crate::output::errln;
use crate::redis::Redis;
use crate::spellings::find;
use crate::text::{key_text, name_invisible};

/// With a wrong server, database or prefix, every lock looks free. If a failure can explain the
/// answer, its warning names the server instead.
pub(crate) fn name_source(redis: &Redis) {
    if redis.is_complete() {
        errln!(
            "This answer is from {}. If the service uses another one, set --redis-url or REDIS_URL.",
            redis.location
        );
        errln!(
            "The prefix is {:?}. If the service has another one, set --prefix or LOCK_PREFIX.",
            &*redis.prefix
        );
    }
}

/// Ends the statement that a key is free. It is a part of the result, because the operator may mean
/// a key that was not read, and a script may not show stderr.
pub(crate) fn caveat(redis: &Redis) -> &'static str {
    if redis.is_complete() {
        ""
    } else {
        ", but another spelling of it, its semaphore or its job could not be read"
    }
}

pub(crate) async fn explain_free(redis: &Redis, key: &LockKey) {
    if let Some(visible) = name_invisible(key)
        && let Ok(Some(found)) = find(redis, &visible).await
        && !found.places.is_empty()
    {
        errln!("Did you mean {}? That key is held.", key_text(&found.key));
    }
    name_source(redis);
}
