//! Finds the lock or the job that an operator means by the text of a key, or by a digest.

use std::num::NonZeroU8;

use futures_util::{StreamExt, stream};
use tower_redis_lock::LockKey;

use crate::Result;
use crate::digest::Digest;
use crate::escapes::{from_url, readings};
use crate::job_keys::{job_named_by, keys_of_name, record_key};
use crate::length::{TOO_LONG, is_too_long};
use crate::options::refuse;
use crate::output::errln;
use crate::pasted::keys_in;
use crate::places::{first_place, held_places};
use crate::prefix::Prefix;
use crate::redis::{AT_A_TIME, Redis, is_down};
use crate::text::{key_text, name_invisible, other_key_text};

pub(crate) enum Meant {
    /// The key of the lock or job that the text names. Otherwise the text without its prefix: that
    /// key is free or could not be read, so the caller has to read it.
    Key(LockKey),
    /// No master that could be searched has a lock with this digest.
    UnknownDigest(Digest),
}

pub(crate) fn without(prefix: &Prefix, key: &LockKey) -> Option<LockKey> {
    prefix.strip(key.as_bytes()).filter(|_| !prefix.is_empty())
}

pub(crate) async fn meant(redis: &Redis, text: LockKey) -> Result<Meant> {
    let plain = without(&redis.prefix, &text).unwrap_or_else(|| text.clone());
    if !is_down(&redis.holder(&plain).await)
        && let Some(key) = find(redis, &text).await?
    {
        name_other_spelling(&redis.prefix, &text, &key);
        let mut places = held_places(redis, &key, NonZeroU8::MAX).await;
        if !places.is_empty() && redis.exists(&key).await {
            places.insert(0, key.clone());
        }
        return Ok(Meant::Key(first_place(redis, &places).unwrap_or(key)));
    }
    if let Some(digest) = readings(&text).iter().find_map(|reading| Digest::parse(reading.as_bytes())) {
        return find_digest(redis, digest).await;
    }
    match &keys_in(&text)[..] {
        [] => {}
        [only] => {
            errln!("Nothing was found under the whole text. This answer is for {}.", key_text(only));
            return Box::pin(meant(redis, only.clone())).await;
        }
        several => refuse(&format!("the text names several keys. Give one of: {}", names(several))),
    }
    if is_too_long(&plain) {
        // The message below calls the key free, which needs a successful read.
        for reading in readings(&plain) {
            redis.holder(&reading).await?;
        }
        refuse(&format!(
            "if a log or a tool added the escapes or quotes, the key is free. Otherwise, {TOO_LONG}"
        ));
    }
    Ok(Meant::Key(plain))
}

/// A digest cannot be reversed, so this compares it with each stored key. The record of a job stands
/// for the job's key, which is free between its runs.
async fn find_digest(redis: &Redis, digest: Digest) -> Result<Meant> {
    let compare = async |key: LockKey| {
        let mut keys = [job_named_by(&key), Some(key)].into_iter().flatten();
        keys.find_map(|key| Some((Digest::of(redis, &key), key)).filter(|(stored, _)| digest.covers(stored)))
    };
    let mut found = redis.scan("", compare).await.map_err(|error| {
        format!("{digest} looks like a digest, and the search for its key failed: {error}")
    })?;
    found.sort();
    found.dedup();
    let places: Vec<_> = found.into_iter().map(|(_, key)| key).collect();
    Ok(first_place(redis, &places).map_or(Meant::UnknownDigest(digest), Meant::Key))
}

fn names(keys: &[LockKey]) -> String {
    keys.iter().map(key_text).collect::<Vec<_>>().join(" ")
}

/// Warns if `key` differs from the `given` text by more than the prefix. The operator may mean a free
/// key, and would otherwise release another lock without noticing.
fn name_other_spelling(prefix: &Prefix, given: &LockKey, key: &LockKey) {
    if key == given || without(prefix, given).as_ref() == Some(key) {
        return;
    }
    let (other, given) = (other_key_text(given, key), key_text(given));
    errln!("Nothing was found under {given} as it is written. This answer is for {other}.");
}

/// The lock or job that `text` names. Backslashes, quotes and the escapes of a URL are removed only
/// if the text, as it is given, names none.
async fn find(redis: &Redis, text: &LockKey) -> Result<Option<LockKey>> {
    for reading in readings(text).into_iter().chain(from_url(text)) {
        if let Some(key) = named_by(redis, &reading).await? {
            return Ok(Some(key));
        }
    }
    Ok(None)
}

/// The lock or job that `key` names. A key that is copied from Redis has the prefix, one that is
/// copied from a request lacks its escapes, and the name of a job stands for the key of its runs.
/// These are considered only if the key, as it is given, is free and belongs to no job.
async fn named_by(redis: &Redis, key: &LockKey) -> Result<Option<LockKey>> {
    let given: Vec<_> = [Some(key.clone()), without(&redis.prefix, key)].into_iter().flatten().collect();
    let has_place = async |key: &LockKey, last| !held_places(redis, key, last).await.is_empty();
    for key in &given {
        if redis.exists(key).await || has_record(redis, key).await || has_place(key, NonZeroU8::MAX).await {
            return Ok(Some(key.clone()));
        }
    }
    let mut others: Vec<_> = given.iter().flat_map(escaped_spellings).chain(keys_of_name(key)).collect();
    others.sort();
    others.dedup();
    others.retain(|other| !given.contains(other));
    let mut found = matching(&others, async |key| redis.exists(key).await).await;
    if found.is_empty() {
        found = matching(&others, async |key| has_record(redis, key).await).await;
    }
    if found.is_empty() {
        let last = u8::try_from(1 + PLACES_OF_SPELLINGS / others.len().max(1)).ok().and_then(NonZeroU8::new);
        found = matching(&others, async |key| has_place(key, last.unwrap_or(NonZeroU8::MAX)).await).await;
    }
    match &found[..] {
        [] => Ok(None),
        [only] => Ok(Some(only.clone())),
        several => {
            Err(format!("{} can mean several locks or jobs. Give one of: {}", key_text(key), names(several))
                .into())
        }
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

/// Prints why a key may be free although the operator expects a lock.
pub(crate) async fn explain_free(redis: &Redis, key: &LockKey) {
    if let Some(visible) = name_invisible(key)
        && let Ok(Some(visible)) = find(redis, &visible).await
        && (redis.exists(&visible).await || !held_places(redis, &visible, NonZeroU8::MAX).await.is_empty())
    {
        errln!("Did you mean {}? That key is held.", key_text(&visible));
    }
    redis.suspect_prefix();
}

async fn matching(keys: &[LockKey], test: impl AsyncFn(&LockKey) -> bool) -> Vec<LockKey> {
    let results: Vec<_> = stream::iter(keys).map(|key| test(key)).buffered(AT_A_TIME).collect().await;
    keys.iter().zip(results).filter(|(_, matches)| *matches).map(|(key, _)| key.clone()).collect()
}

pub(crate) async fn has_record(redis: &Redis, key: &LockKey) -> bool {
    let Ok(record) = record_key(key) else { return false };
    matches!(redis.holder(&record).await, Ok(Some(_)))
}

/// How many places are read for all other spellings of a key together. That is each possible place
/// if the key has up to three colons. A semaphore fills its lowest free place first.
const PLACES_OF_SPELLINGS: usize = 2048;

/// Each colon doubles the number of keys to read, so later ones count as text of the last part.
const MOST_COLONS: usize = 10;

/// The keys that a service can build from this text: each colon either separates two parts, or
/// belongs to one. `order:urn:x:1` can be the order `urn:x:1`, whose key is `order:urn%3Ax%3A1`.
fn escaped_spellings(key: &LockKey) -> Vec<LockKey> {
    let pieces: Vec<_> = key.as_bytes().splitn(MOST_COLONS + 1, |byte| *byte == b':').collect();
    let spelling = |separators: u32| {
        let mut parts = Vec::new();
        let mut start = 0;
        for end in 1..=pieces.len() {
            if end == pieces.len() || separators & (1 << (end - 1)) != 0 {
                parts.push(pieces[start..end].join(&b':'));
                start = end;
            }
        }
        LockKey::from_parts(parts).ok()
    };
    (0..1 << (pieces.len() - 1)).filter_map(spelling).collect()
}
