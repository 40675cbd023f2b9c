//! Finds the lock that an operator means by the text of a key.

use futures_util::future::join_all;
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::{LockKey, Locker};

use crate::{Result, shown};

pub(crate) fn without(prefix: &str, key: &LockKey) -> Option<LockKey> {
    LockKey::exact(key.as_bytes().strip_prefix(prefix.as_bytes()).filter(|_| !prefix.is_empty())?).ok()
}

/// The key that the operator means. A key that is copied from Redis has the prefix, and one that is
/// copied from a request lacks its escapes. Both are considered only if the key is free as it is given.
pub(crate) async fn meant(locker: &Locker, prefix: &str, key: LockKey) -> Result<LockKey> {
    let given: Vec<_> = [Some(key.clone()), without(prefix, &key)].into_iter().flatten().collect();
    for key in &given {
        if locker.holder(key).await?.is_some() {
            return Ok(key.clone());
        }
    }
    let escaped: Vec<_> = given.iter().flat_map(escaped_spellings).collect();
    let holders = join_all(escaped.iter().map(|key| locker.holder(key))).await;
    let mut held = Vec::new();
    for (key, holder) in escaped.into_iter().zip(holders) {
        match holder {
            Ok(Some(_)) => held.push(key),
            Err(error) if error.kind() != StoreErrorKind::WrongType => return Err(error.into()),
            _ => {}
        }
    }
    match &held[..] {
        [] => Ok(without(prefix, &key).unwrap_or(key)),
        [only] => Ok(only.clone()),
        several => {
            let names: Vec<_> = several.iter().map(|key| shown(key.as_bytes())).collect();
            Err(format!("{key} can mean several locks that are held. Give one of: {}", names.join(" "))
                .into())
        }
    }
}

/// Each colon doubles the number of keys to read, so further ones count as text of the last part.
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
