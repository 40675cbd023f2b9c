//! `locks release`: releases a lock by its token.

use tower_redis_lock::store::{OwnerToken, Release};
use tower_redis_lock::{Holder, LockKey};

use crate::hint::show_command;
use crate::options::Format;
use crate::output::outln;
use crate::redis::Redis;
use crate::show::show_unknown;
use crate::spellings::{Meant, caveat, explain_free, meant};
use crate::text::{key_text, shown};
use crate::{Result, Status};

pub(crate) async fn release(redis: &Redis, given: LockKey, token: &str, yes: bool) -> Result<Status> {
    let key = match meant(redis, given).await? {
        Meant::Key(key) => key,
        Meant::UnknownDigest(digest) => return show_unknown(redis, &digest, Format { json: false }),
    };
    let (name, show) = (key_text(&key), show_command(redis, &key));
    let holder = redis.holder(&key).await.map_err(|error| format!("{name} was not released: {error}"))?;
    let held = holder.as_ref().and_then(Holder::token);
    let token = match held {
        // `show` escapes the control characters in another program's token.
        Some(held) if shown(held.as_str().as_bytes()) == token => held.clone(),
        Some(held) if is_beginning(token, held) => {
            return Err(format!("this is only the beginning of the token: `{show}` prints all of it").into());
        }
        _ => OwnerToken::stored(token).ok_or("a token has 1 to 128 bytes")?,
    };
    let (status, caveat) =
        if holder.is_some() { (Status::Complete, "") } else { (redis.status(), caveat(redis)) };
    if holder.is_none() {
        explain_free(redis, &key).await;
    }
    redis.warn_of_failures();
    if !yes {
        outln!(
            "{name} is {}held under this token{caveat}. Nothing was changed: --yes deletes the key if the \
             token matches, even if the key holds another program's data",
            if held == Some(&token) { "" } else { "not " }
        );
        return Ok(status);
    }
    match redis.locker.force_release(&key, &token).await {
        Ok(Release::Released) => outln!("{name} is released. Its handler may still be running"),
        Ok(Release::Missing) => outln!("{name} was free already{caveat}"),
        Ok(_) => {
            return Err(
                format!("{name} is held under another token, and stays held: `{show}` prints it").into()
            );
        }
        Err(error) => return Err(format!("{name} may still be held, which `{show}` tells: {error}").into()),
    }
    Ok(status)
}

/// Whether `given` was copied from `list` or a log, which show too little to release a lock.
fn is_beginning(given: &str, held: &OwnerToken) -> bool {
    let beginning = given.trim_start_matches("(finished) ").split('…').next().unwrap_or_default();
    let beginning = beginning.trim_matches(['"', '.']);
    given != held.as_str() && !beginning.is_empty() && held.as_str().starts_with(beginning)
}
