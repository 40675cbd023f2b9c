//! `locks release`: releases a lock by its token.

use futures_util::future::try_join_all;
use tower_redis_lock::store::{OwnerToken, Release, StoreError};
use tower_redis_lock::{Holder, LockKey};

use crate::empty::{explain_free, print_no_lock};
use crate::escapes::unquoted;
use crate::hint::{list_command, show_command};
use crate::kind::Kind;
use crate::mark::Mark;
use crate::options::{Consent, Format, refuse};
use crate::output::outln;
use crate::pasted::QUOTES;
use crate::places::Found;
use crate::redis::Redis;
use crate::show::show_unknown;
use crate::spellings::{Meant, meant};
use crate::text::{NO_TOKEN, key_text, shown};
use crate::{Result, Status};

pub(crate) async fn release(redis: &Redis, given: LockKey, token: &str, consent: Consent) -> Result<Status> {
    let meant = meant(redis, &given).await?;
    redis.check_replica().await;
    let found = match meant {
        Meant::Key(found) => found,
        Meant::UnknownDigests(digests) => return show_unknown(redis, &digests, Format { json: false }),
    };
    let first = key_text(found.first());
    if redis.is_stale() {
        outln!("{first} may be held, and was not released: this replica cannot know");
        redis.warn_of_failures();
        return Ok(Status::Incomplete);
    }
    let selected = select(redis, &found, token).await;
    let Some((key, holder)) = selected.map_err(|error| format!("{first} was not released: {error}"))? else {
        print_no_lock(redis, found.first());
        Mark::read(redis, found.first()).await.report_kept(redis);
        explain_free(redis, found.first()).await;
        redis.warn_of_failures();
        return Ok(redis.status());
    };
    let (name, show) = (key_text(key), show_command(redis, key));
    let Some(held) = holder.token() else {
        return Err(format!(
            "{name} stays held, because another program stored a value there that is {NO_TOKEN}. To delete \
             the key, see \"Release a lock by force\" in the runbook"
        )
        .into());
    };
    // This names no other holder: after a repeated release, that would be a healthy one.
    let holds_nothing =
        format!("this token holds no lock or permit of {}, so nothing was released", key_text(&given));
    if !is_copy(token, held) {
        if is_beginning(token, held) {
            return Err(format!("this is only the beginning of the token: `{show}` prints all of it").into());
        }
        if OwnerToken::stored(token).is_none() {
            refuse(&format!("{name} is held, and a token has 1 to 128 bytes: `{show}` prints it"));
        }
        redis.warn_of_failures();
        if consent.yes {
            return Err(holds_nothing.into());
        }
        outln!("{holds_nothing}");
        return Ok(Status::Complete);
    }
    found.name_other_places(redis, key);
    let kind = Kind::of(redis, key, &holder);
    check_deletable(kind, &holder, consent)
        .map_err(|reason| format!("{name} stays held, because {reason}"))?;
    // A retry can take the mark as soon as the job's key is free, so the mark is read before that.
    let mark = Mark::read(redis, key).await;
    redis.warn_of_failures();
    let is_lock = kind == Kind::Lock;
    if !consent.yes {
        outln!(
            "{name} is held under this token. Nothing was changed: --yes deletes the key{}",
            if is_lock { "" } else { ", even if the key holds another program's data or a finished token" }
        );
        mark.announce();
        return Ok(Status::Complete);
    }
    match redis.locker.force_release(key, held).await {
        Ok(Release::Released) => {
            outln!("{name} is released{}", if is_lock { ". Its handler may still be running" } else { "" });
            let status = mark.release(redis).await;
            if is_lock {
                outln!(
                    "Any other locks of that work stay held for up to one TTL after it has stopped: `{}` \
                     shows them and their holders",
                    list_command()
                );
            }
            Ok(status)
        }
        Ok(Release::Missing) => {
            print_no_lock(redis, key);
            mark.report_kept(redis);
            Ok(Status::Complete)
        }
        Ok(_) => Err(holds_nothing.into()),
        Err(error) => Err(format!("{name} may still be held, which `{show}` tells: {error}").into()),
    }
}

/// The place that `token` holds, or else the first held one. `None` if all are free.
async fn select<'a>(
    redis: &Redis,
    found: &'a Found,
    token: &str,
) -> std::result::Result<Option<(&'a LockKey, Holder)>, StoreError> {
    let places = if found.places.is_empty() { std::slice::from_ref(&found.key) } else { &found.places };
    let holders = try_join_all(places.iter().map(|place| redis.holder(place))).await?;
    let held = places.iter().zip(holders).filter_map(|(place, holder)| Some((place, holder?)));
    Ok(held.min_by_key(|(_, holder)| match holder.token() {
        Some(held) if is_copy(token, held) => 0,
        Some(held) if is_beginning(token, held) => 1,
        _ => 2,
    }))
}

/// Fails unless the command may delete the value. The error says what the value is.
fn check_deletable(kind: Kind, holder: &Holder, consent: Consent) -> std::result::Result<(), String> {
    match kind {
        Kind::JobRecord => {
            Err("it is the record of a scheduled job, which is never deleted: without it, the \
            job could repeat a run. To release the job, give its name or its key"
                .to_owned())
        }
        Kind::Finished if !consent.force => {
            Err("it is a finished token, which records that its work is done, \
            or enforces a cooldown. To delete it, so that the work can run again, add --force"
                .to_owned())
        }
        Kind::Foreign if !consent.force => Err(format!(
            "its value, {holder}, is foreign: another program's data or lock. A lock of this library is a \
             token that expires within an hour. If no program needs that value, add --force"
        )),
        Kind::Lock | Kind::Finished | Kind::Foreign => Ok(()),
    }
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
        .any(|text| text == held || text == printed || unquoted(text.as_bytes()) == held.as_bytes())
}

/// Whether `given` was copied from `list` or a log, which show too little to release a lock.
fn is_beginning(given: &str, held: &OwnerToken) -> bool {
    let beginning = given.trim_prefix("(finished) ").split('…').next().unwrap_or_default();
    let beginning = beginning.trim_matches(|c| is_padding(c) || c == '.');
    beginning != held.as_str() && !beginning.is_empty() && held.as_str().starts_with(beginning)
}
