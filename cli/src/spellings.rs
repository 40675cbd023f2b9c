//! Finds the lock or the job that an operator means by the text of a key, or by a digest.

use std::collections::BTreeSet;
use std::num::NonZeroU8;

use futures_util::{StreamExt, stream};
use tower_redis_lock::LockKey;

use crate::Result;
use crate::digest::Digest;
use crate::escapes::{from_url, readings};
use crate::job_keys::{job_named_by, keys_of_name};
use crate::length::{TOO_LONG, is_too_long};
use crate::options::refuse;
use crate::output::errln;
use crate::pasted::keys_in;
use crate::places::Found;
use crate::redis::{AT_A_TIME, Redis, is_down};
use crate::text::{key_text, other_key_text};

pub(crate) enum Meant {
    /// The lock or job that the text names. Otherwise the text without its prefix: that key is free
    /// or could not be read, so the caller has to read it.
    Key(Found),
    /// No master that could be searched has a lock with one of these digests. There is at least one.
    UnknownDigests(Vec<Digest>),
}

/// Tries the whole text, then the key in it, and then each word that can be a digest.
pub(crate) async fn meant(redis: &Redis, given: &LockKey) -> Result<Meant> {
    let (mut text, mut found) = (given.clone(), None);
    // A row of `list` stands for its digest, because its key can look like a log line.
    let is_row = given.to_string().split_once("  ").is_some_and(|(first, _)| Digest::parse(first).is_some());
    while !is_down(&redis.holder(&redis.prefix.removed_from(&text)).await) {
        found = find(redis, &text).await?;
        match &keys_in(&text, &redis.prefix)[..] {
            keys if keys.is_empty() || is_row || found.is_some() => break,
            [only] => text = only.clone(),
            several => refuse_several(several),
        }
    }
    let plain = redis.prefix.removed_from(&text);
    // A key in the form in which the service logs it is the line's subject, whatever else is a digest.
    let is_logged = plain != text || Digest::parse(&text.to_string()).is_some();
    let digests = Digest::all_in(if is_logged { &text } else { given });
    if found.is_none() && !digests.is_empty() {
        found = find_digest(redis, &digests).await?;
        if found.is_none() && !Digest::all_in(&text).is_empty() {
            return Ok(Meant::UnknownDigests(Vec::from_iter(digests)));
        }
    }
    if found.is_none() && is_too_long(&plain) {
        // The message below says that no lock has the key, which needs a successful read.
        for reading in readings(&plain) {
            redis.holder(&reading).await?;
        }
        refuse(&format!(
            "{TOO_LONG}. If a log or a tool added the escapes or quotes, no lock has that exact key"
        ));
    }
    let found = found.unwrap_or(Found { key: plain, places: Vec::new() });
    // The operator may mean a free key, and would otherwise release another lock without noticing.
    let is_as_written = found.key == *given || found.key == redis.prefix.removed_from(given);
    if !is_as_written && Digest::parse(&given.to_string()).is_none() {
        let (other, given) = (other_key_text(given, &found.key), key_text(given));
        errln!("Nothing was found under {given} as it is written. This answer is for {other}.");
    }
    Ok(Meant::Key(found))
}

/// A digest cannot be reversed, so this compares it with each stored key. The record of a job stands
/// for the job's key, which is free between its runs.
async fn find_digest(redis: &Redis, digests: &BTreeSet<Digest>) -> Result<Option<Found>> {
    let compare = async |key: LockKey| {
        let keys = [job_named_by(&key), Some(key)].into_iter().flatten();
        let mut keys = keys.map(|key| (Digest::of(redis, &key), key));
        keys.find(|(stored, _)| digests.iter().any(|digest| digest.covers(stored)))
    };
    let found = redis.scan("", compare).await;
    let found = found.map_err(|error| {
        format!("the text looks like a digest or contains one, and the search for its key failed: {error}")
    })?;
    let (stored, places): (Vec<_>, Vec<_>) = BTreeSet::from_iter(found).into_iter().unzip();
    if !stored.iter().all(|other| other.digits == stored[0].digits) {
        refuse_several(&places);
    }
    Ok(places.first().cloned().map(|key| Found { key, places }))
}

fn refuse_several(keys: &[LockKey]) -> ! {
    refuse(&format!("the text names several keys. Give one of: {}", names(keys.iter())))
}

fn names<'a>(keys: impl Iterator<Item = &'a LockKey>) -> String {
    Vec::from_iter(keys.map(key_text).collect::<BTreeSet<_>>()).join(" ")
}

/// The lock or job that `text` names. Backslashes, quotes and the escapes of a URL are removed only
/// if the text, as it is given, names none.
pub(crate) async fn find(redis: &Redis, text: &LockKey) -> Result<Option<Found>> {
    for reading in readings(text).into_iter().chain(from_url(text)) {
        if let Some(found) = named_by(redis, &reading).await? {
            return Ok(Some(found));
        }
    }
    Ok(None)
}

/// The lock or job that `key` names. A key that is copied from Redis has the prefix, one that is
/// copied from a request lacks its escapes, and the name of a job stands for the key of its runs.
/// These are considered only if the key, as it is given, is free and belongs to no job.
async fn named_by(redis: &Redis, key: &LockKey) -> Result<Option<Found>> {
    let mut given = vec![key.clone(), redis.prefix.removed_from(key)];
    given.dedup();
    if let Some(found) = read_all(redis, &given, NonZeroU8::MAX).await.into_iter().next() {
        return Ok(Some(found));
    }
    let others: BTreeSet<_> = given.iter().flat_map(escaped_spellings).chain(keys_of_name(key)).collect();
    let others: Vec<_> = others.into_iter().filter(|other| !given.contains(other)).collect();
    let last = u8::try_from(1 + PLACES_OF_SPELLINGS / others.len().max(1)).ok().and_then(NonZeroU8::new);
    let mut found = read_all(redis, &others, last.unwrap_or(NonZeroU8::MAX)).await;
    // A held lock comes before a job that is not running.
    if found.iter().any(|found| !found.places.is_empty()) {
        found.retain(|found| !found.places.is_empty());
    }
    if let [_, _, ..] = found[..] {
        let names = names(found.iter().map(|found| &found.key));
        return Err(format!("{} can mean several locks or jobs. Give one of: {names}", key_text(key)).into());
    }
    let Some(only) = found.pop() else { return Ok(None) };
    Ok(Found::read(redis, &only.key, NonZeroU8::MAX).await.or(Some(only)))
}

async fn read_all(redis: &Redis, keys: &[LockKey], last: NonZeroU8) -> Vec<Found> {
    let reads = stream::iter(keys).map(|key| Found::read(redis, key, last)).buffered(AT_A_TIME);
    reads.filter_map(async |found| found).collect().await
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
