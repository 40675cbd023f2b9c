//! `locks release`: releases a lock by its token.

use tower_redis_lock::LockKey;
use tower_redis_lock::store::{OwnerToken, Release};

use crate::escapes::unescaped;
use crate::hint::show_command;
use crate::options::{Format, refuse};
use crate::output::outln;
use crate::pasted::QUOTES;
use crate::redis::Redis;
use crate::show::show_unknown;
use crate::spellings::{Meant, caveat, explain_free, meant};
use crate::text::{NO_TOKEN, key_text, shown};
use crate::{Result, Status};

pub(crate) async fn release(redis: &Redis, given: LockKey, token: &str, yes: bool) -> Result<Status> {
    let key = match meant(redis, given).await? {
        Meant::Key(key) => key,
        Meant::UnknownDigest(digest) => return show_unknown(redis, &digest, Format { json: false }),
    };
    let (name, show) = (key_text(&key), show_command(redis, &key));
    let holder = redis.holder(&key).await.map_err(|error| format!("{name} was not released: {error}"))?;
    let Some(holder) = holder else {
        outln!("{name} was free already{}", caveat(redis));
        explain_free(redis, &key).await;
        redis.warn_of_failures();
        return Ok(redis.status());
    };
    let Some(held) = holder.token() else {
        return Err(format!(
            "{name} stays held, because another program stored a value there that is {NO_TOKEN}. To delete \
             the key, see \"Release a lock by force\" in the runbook"
        )
        .into());
    };
    let token = if is_copy(token, held) {
        held.clone()
    } else if is_beginning(token, held) {
        return Err(format!("this is only the beginning of the token: `{show}` prints all of it").into());
    } else {
        OwnerToken::stored(token).unwrap_or_else(|| {
            refuse(&format!("{name} is held, and a token has 1 to 128 bytes: `{show}` prints it"))
        })
    };
    redis.warn_of_failures();
    if !yes {
        outln!(
            "{name} is {}held under this token. Nothing was changed: --yes deletes the key if the token \
             matches, even if the key holds another program's data",
            if *held == token { "" } else { "not " }
        );
        return Ok(Status::Complete);
    }
    match redis.locker.force_release(&key, &token).await {
        Ok(Release::Released) => outln!("{name} is released. Its handler may still be running"),
        Ok(Release::Missing) => outln!("{name} was free already"),
        Ok(_) => {
            return Err(
                format!("{name} is held under another token, and stays held: `{show}` prints it").into()
            );
        }
        Err(error) => return Err(format!("{name} may still be held, which `{show}` tells: {error}").into()),
    }
    Ok(Status::Complete)
}

fn is_padding(c: char) -> bool {
    c.is_whitespace() || QUOTES.contains(&c)
}

/// Whether `given` is the whole token, with any quotes, escapes or whitespace that copying has added.
fn is_copy(given: &str, held: &OwnerToken) -> bool {
    let held = held.as_str();
    // `show` escapes the control characters in another program's token.
    let printed = shown(held.as_bytes());
    [given, given.trim(), given.trim_matches(is_padding)]
        .into_iter()
        .any(|text| text == held || text == printed || unescaped(text.as_bytes()) == held.as_bytes())
}

/// Whether `given` was copied from `list` or a log, which show too little to release a lock.
fn is_beginning(given: &str, held: &OwnerToken) -> bool {
    let beginning = given.trim_start_matches("(finished) ").split('…').next().unwrap_or_default();
    let beginning = beginning.trim_matches(|c| is_padding(c) || c == '.');
    beginning != held.as_str() && !beginning.is_empty() && held.as_str().starts_with(beginning)
}
