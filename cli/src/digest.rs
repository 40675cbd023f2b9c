//! The digest that logs show instead of a key, and the command `locks digest`.

use std::collections::BTreeSet;
use std::fmt;

use tower_redis_lock::{LockKey, MemoryStore};

use crate::escapes::{from_url, readings};
use crate::length::{TOO_LONG, is_too_long};
use crate::options::refuse;
use crate::output::{errln, outln};
use crate::pasted::{keys_in, words_in};
use crate::prefix::Prefix;
use crate::redis::Redis;
use crate::text::{key_text, name_invisible, other_key_text};
use crate::{Result, Status};

/// Such as `ab632bf33712a4a8`, or `ab632bf33712a4a8/2` for the second place of a semaphore.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Digest {
    /// 16 hexadecimal digits. All places of a semaphore have the same.
    pub(crate) digits: String,
    place: Option<u8>,
}

impl Digest {
    /// The length of 16 digits and `/255`.
    pub(crate) const LONGEST: usize = 20;

    /// The digest of a key that Redis has below the prefix.
    pub(crate) fn of(redis: &Redis, key: &LockKey) -> Self {
        let stored = redis.prefix.stored(key);
        let place = as_place(&stored).and_then(|(whole, number)| Some((redis.prefix.strip(whole)?, number)));
        let (whole, place) = place.map_or((key.clone(), None), |(whole, number)| (whole, Some(number)));
        Self { digits: redis.locker.shown_key(&whole), place }
    }

    /// Each word of `text` that has the form of a digest.
    pub(crate) fn all_in(text: &LockKey) -> BTreeSet<Self> {
        words_in(text).iter().filter_map(|word| Self::parse(word)).collect()
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let (digits, place) = match text.split_once('/') {
            Some((digits, number)) => (digits, Some(number.parse().ok()?)),
            None => (text, None),
        };
        let is_digest = digits.len() == 16 && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_digest.then(|| Self { digits: digits.to_ascii_lowercase(), place })
    }

    /// Whether a log line with this digest can mean the `stored` lock. Without a number, it can mean
    /// each place. The first place is stored like an ordinary lock.
    pub(crate) fn covers(&self, stored: &Self) -> bool {
        self.digits == stored.digits && self.place.is_none_or(|place| place == stored.place.unwrap_or(1))
    }
}

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.place {
            Some(place) => write!(f, "{}/{place}", self.digits),
            None => f.write_str(&self.digits),
        }
    }
}

/// If `stored` is an additional place, returns the stored key of its semaphore, and its number.
///
/// After `PREFIXplace:NUMBER:`, such a name has one of three forms, which put it into the cluster slot
/// of the semaphore's key: `KEY:`, `{KEY}` or `{DIGITS}KEY}`. `KEY` has the prefix too.
fn as_place(stored: &[u8]) -> Option<(&[u8], u8)> {
    fn split(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
        let at = text.iter().position(|&byte| byte == separator)?;
        Some((&text[..at], &text[at + 1..]))
    }
    // The service's prefix may be longer than the one that the operator gave.
    (0..stored.len()).find_map(|length| {
        let (prefix, rest) = stored.split_at(length);
        let (number, rest) = split(rest.strip_prefix(b"place:")?, b':')?;
        let whole = match rest {
            [key @ .., b':'] => key,
            [b'{', inner @ .., b'}'] => split(inner, b'}').map_or(inner, |(_digits, key)| key),
            _ => return None,
        };
        whole.starts_with(prefix).then_some((whole, str::from_utf8(number).ok()?.parse().ok()?))
    })
}

/// Prints the digest of `key` as it is given. Only Redis could show which spelling the operator
/// means, so the other spellings go to stderr.
pub(crate) fn digest(prefix: &Prefix, key: &LockKey) -> Result<Status> {
    let locker = prefix.locker(MemoryStore::new()).build()?;
    let digest_of =
        |other: &LockKey| format!("digest of {} is {}", other_key_text(key, other), locker.shown_key(other));
    let (digests, inner) = (Digest::all_in(key), keys_in(key, prefix));
    let texts = [readings(key), inner].concat();
    if digests.is_empty() && texts.iter().all(|text| is_too_long(&prefix.removed_from(text))) {
        refuse(TOO_LONG);
    }
    for reading in texts.into_iter().filter(|text| Digest::parse(&text.to_string()).is_none()) {
        let bare = prefix.removed_from(&reading);
        if reading != *key {
            errln!("If a log or redis-cli added the escapes or quotes, the {}", digest_of(&bare));
        } else if bare != *key {
            errln!("{} starts with the prefix. The {}", key_text(key), digest_of(&bare));
        }
        if let Ok(built) = LockKey::from_parts(bare.as_bytes().split(|byte| *byte == b':'))
            && built != bare
        {
            errln!("If the id is not escaped yet, the {}", digest_of(&built));
        }
    }
    if let Some(decoded) = from_url(key) {
        errln!("If the id is copied from a URL, the {}", digest_of(&prefix.removed_from(&decoded)));
    }
    if key.as_bytes().iter().filter(|byte| **byte == b':').count() > 1 {
        errln!("If a part of the key contains a colon, write it as %3A, or use `locks show`.");
    }
    if is_too_long(&prefix.removed_from(key)) {
        errln!(
            "As it is written, the key has over 256 bytes. A service shortens it, and logs another digest."
        );
    }
    name_invisible(key);
    for digest in digests {
        errln!("{digest} looks like a digest from a log or /debug/locks. `locks show` finds its lock.");
    }
    outln!("{}", locker.shown_key(key));
    Ok(Status::Complete)
}
