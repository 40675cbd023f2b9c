//! The digest that logs show instead of a key, and the command `locks digest`.

use std::fmt;

use tower_redis_lock::{LockKey, MemoryStore};

use crate::escapes::{from_url, readings};
use crate::length::is_too_long;
use crate::output::{errln, outln};
use crate::pasted::keys_in;
use crate::prefix::Prefix;
use crate::redis::Redis;
use crate::spellings::without;
use crate::text::{key_text, name_invisible, other_key_text};
use crate::{Result, Status};

/// Such as `ab632bf33712a4a8`, or `ab632bf33712a4a8/2` for the second place of a semaphore.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Digest {
    /// 16 hexadecimal digits. All places of a semaphore have the same.
    digits: String,
    place: Option<u8>,
}

impl Digest {
    /// The length of 16 digits and `/255`.
    pub(crate) const LONGEST: usize = 20;

    /// The digest of a key that Redis has below the prefix.
    pub(crate) fn of(redis: &Redis, key: &LockKey) -> Self {
        let stored = [redis.prefix.as_bytes(), key.as_bytes()].concat();
        let place = as_place(&stored).and_then(|(whole, number)| Some((redis.prefix.strip(whole)?, number)));
        let (whole, place) = place.map_or((key.clone(), None), |(whole, number)| (whole, Some(number)));
        Self { digits: redis.locker.shown_key(&whole), place }
    }

    /// Reads a digest, which may be copied from a log together with the name of its field.
    pub(crate) fn parse(text: &[u8]) -> Option<Self> {
        let is_padding = |c: char| c.is_whitespace() || "\"'=:,".contains(c);
        let text = str::from_utf8(text).ok()?.trim_matches(is_padding);
        let text = text.trim_start_matches("key").trim_start_matches(is_padding);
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
    let inner = keys_in(key);
    let inner_keys = inner.iter().filter(|inner| Digest::parse(inner.as_bytes()).is_none()).cloned();
    for reading in readings(key).into_iter().chain(inner_keys) {
        let bare = without(prefix, &reading).unwrap_or_else(|| reading.clone());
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
        errln!(
            "If the id is copied from a URL, the {}",
            digest_of(&without(prefix, &decoded).unwrap_or(decoded))
        );
    }
    if key.as_bytes().iter().filter(|byte| **byte == b':').count() > 1 {
        errln!("If a part of the key contains a colon, write it as %3A, or use `locks show`.");
    }
    if is_too_long(without(prefix, key).as_ref().unwrap_or(key)) {
        errln!(
            "As it is written, the key has over 256 bytes. A service shortens it, and logs another digest."
        );
    }
    name_invisible(key);
    if let Some(digest) = inner.iter().chain([key]).find_map(|text| Digest::parse(text.as_bytes())) {
        errln!("{digest} looks like a digest from a log or /debug/locks. `locks show` finds its lock.");
    }
    outln!("{}", locker.shown_key(key));
    Ok(Status::Complete)
}
