//! Finds the lock or the job that an operator means by the text of a key.

use futures_util::future::try_join_all;
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::{LockKey, Locker};

use crate::Result;
use crate::digest::name_digest;
use crate::escapes::{from_url, readings};
use crate::job_keys::{keys_of_name, record_key};
use crate::length::{is_too_long, refuse_as_too_long};
use crate::output::errln;
use crate::prefix::Prefix;
use crate::text::{key_text, name_invisible, other_key_text};

pub(crate) fn without(prefix: &str, key: &LockKey) -> Option<LockKey> {
    LockKey::exact(key.as_bytes().strip_prefix(prefix.as_bytes()).filter(|_| !prefix.is_empty())?).ok()
}

/// The key that the operator means: that of the lock or job which `text` names, or else a free one.
pub(crate) async fn meant(locker: &Locker, prefix: &str, text: LockKey) -> Result<LockKey> {
    if let Some(key) = find(locker, prefix, &text).await? {
        name_other_spelling(prefix, &text, &key);
        return Ok(key);
    }
    let free = without(prefix, &text).unwrap_or(text);
    if is_too_long(&free) {
        refuse_as_too_long();
    }
    Ok(free)
}

/// Warns if `key` differs from the `given` text by more than the prefix. The operator may mean a free
/// key, and would otherwise release another lock without noticing.
fn name_other_spelling(prefix: &str, given: &LockKey, key: &LockKey) {
    if key == given || without(prefix, given).as_ref() == Some(key) {
        return;
    }
    let (other, given) = (other_key_text(given, key), key_text(given));
    errln!("Nothing was found under {given} as it is written. This answer is for {other}.");
}

/// The lock or job that `text` names. Backslashes, quotes and the escapes of a URL are removed only
/// if the text, as it is given, names none.
async fn find(locker: &Locker, prefix: &str, text: &LockKey) -> Result<Option<LockKey>> {
    for reading in readings(text).into_iter().chain(from_url(text)) {
        if let Some(key) = named_by(locker, prefix, &reading).await? {
            return Ok(Some(key));
        }
    }
    Ok(None)
}

/// The lock or job that `key` names. A key that is copied from Redis has the prefix, one that is
/// copied from a request lacks its escapes, and the name of a job stands for the key of its runs.
/// These are considered only if the key, as it is given, is free and belongs to no job.
async fn named_by(locker: &Locker, prefix: &str, key: &LockKey) -> Result<Option<LockKey>> {
    let given: Vec<_> = [Some(key.clone()), without(prefix, key)].into_iter().flatten().collect();
    for key in &given {
        if locker.holder(key).await?.is_some() || has_record(locker, key).await? {
            return Ok(Some(key.clone()));
        }
    }
    let mut others: Vec<_> = given.iter().flat_map(escaped_spellings).chain(keys_of_name(key)).collect();
    others.sort();
    others.dedup();
    let mut found = matching(&others, async |key| exists(locker, key).await).await?;
    if found.is_empty() {
        found = matching(&others, async |key| has_record(locker, key).await).await?;
    }
    match &found[..] {
        [] => Ok(None),
        [only] => Ok(Some(only.clone())),
        several => {
            let (text, names) = (key_text(key), several.iter().map(key_text).collect::<Vec<_>>().join(" "));
            Err(format!("{text} can mean several locks or jobs. Give one of: {names}").into())
        }
    }
}

/// Prints why a key may be free although the operator expects a lock.
pub(crate) async fn explain_free(locker: &Locker, prefix: &Prefix, key: &LockKey) {
    if let Some(visible) = name_invisible(key)
        && let Ok(Some(visible)) = find(locker, prefix, &visible).await
        && exists(locker, &visible).await.unwrap_or(false)
    {
        errln!("Did you mean {}? That key is held.", key_text(&visible));
    }
    let looks_like_digest = name_digest(key);
    // Only one digest in 2,000 has no letter, so such a text is more likely an id with a wrong prefix.
    if !looks_like_digest || key.as_bytes().iter().all(u8::is_ascii_digit) {
        prefix.print_if_given();
    }
}

async fn matching(keys: &[LockKey], test: impl AsyncFn(&LockKey) -> Result<bool>) -> Result<Vec<LockKey>> {
    let results = try_join_all(keys.iter().map(|key| test(key))).await?;
    Ok(keys.iter().zip(results).filter(|(_, matches)| *matches).map(|(key, _)| key.clone()).collect())
}

async fn exists(locker: &Locker, key: &LockKey) -> Result<bool> {
    match locker.holder(key).await {
        Err(error) if error.kind() == StoreErrorKind::WrongType => Ok(false),
        holder => Ok(holder?.is_some()),
    }
}

pub(crate) async fn has_record(locker: &Locker, key: &LockKey) -> Result<bool> {
    exists(locker, &record_key(key)?).await
}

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
