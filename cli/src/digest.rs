//! `locks digest`: the digest that logs show instead of a key. It needs no Redis.

use tower_redis_lock::{LockKey, Locker};

use crate::escapes::{from_url, readings};
use crate::hint::list_command;
use crate::length::is_too_long;
use crate::output::{errln, outln};
use crate::spellings::without;
use crate::text::{key_text, name_invisible, other_key_text};

/// Prints the digest of `key` as it is given. Only Redis could show which spelling the operator
/// means, so the other spellings go to stderr.
pub(crate) fn digest(locker: &Locker, prefix: &str, key: &LockKey) {
    let digest_of =
        |other: &LockKey| format!("digest of {} is {}", other_key_text(key, other), locker.shown_key(other));
    for reading in readings(key) {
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
    name_digest(key);
    outln!("{}", locker.shown_key(key));
}

/// If `text` looks like a digest, says how to find its key, and returns `true`.
pub(crate) fn name_digest(text: &LockKey) -> bool {
    let Some(digest) = readings(text).into_iter().find(is_digest) else { return false };
    let is_place = digest.as_bytes().contains(&b'/');
    errln!(
        "{} looks like a digest from a log or /debug/locks, but this command needs the key. While the \
         lock is held, `{}` shows its key beside its digest{}.",
        key_text(&digest),
        list_command(),
        if is_place { ", if you add --inspect with the holder's address" } else { "" }
    );
    true
}

/// A digest has 16 hexadecimal digits. For an additional place of a limit, `/2` or the like follows.
fn is_digest(text: &LockKey) -> bool {
    let Ok(text) = str::from_utf8(text.as_bytes()) else { return false };
    // A log has the name of the field before the digest.
    let text = text.trim().trim_start_matches("key=");
    let (digits, place) = text.split_once('/').unwrap_or((text, "1"));
    digits.len() == 16 && digits.bytes().all(|byte| byte.is_ascii_hexdigit()) && place.parse::<u8>().is_ok()
}
