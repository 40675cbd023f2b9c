//! Says why an answer may be empty although the operator expects a lock.

use tower_redis_lock::LockKey;

use crate::output::{errln, outln};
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

/// Says only what was looked up, because the operator may have meant another key, as with `order:*`.
/// A failed read is a part of the result, because a script may not show stderr.
pub(crate) fn print_no_lock(redis: &Redis, key: &LockKey) {
    let caveat = if redis.is_complete() {
        ""
    } else {
        ", but another spelling of it, its semaphore or its job could not be read"
    };
    outln!("no lock has the exact key {}{caveat}", key_text(key));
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
