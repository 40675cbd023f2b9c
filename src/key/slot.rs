//! Builds names for a lock's auxiliary keys so that they hash to the lock's cluster slot. Redis
//! Cluster requires all keys in a script to be in the same slot.
//!
//! Redis hashes only a key's hash tag: the text between the first `{` and the next `}`. If the tag
//! is missing or empty, Redis hashes the whole key.

use std::iter::once;
use std::sync::LazyLock;

use crc16::{State, XMODEM};

/// The number of hash slots in every Redis Cluster.
const SLOTS: u16 = 16_384;

/// Returns a name that starts with `head` and hashes to the same cluster slot as `key`. Different
/// keys produce different names.
pub(crate) fn companion_key(head: &[u8], key: &[u8]) -> Vec<u8> {
    let has_braces = key.iter().any(|byte| matches!(byte, b'{' | b'}'));
    let name = if has_braces { [head, key, b":"].concat() } else { [head, b"{", key, b"}"].concat() };
    if tag(&name) == Some(tag(key).unwrap_or(key)) {
        return name;
    }
    let wanted = slot(key);
    // Braces in `head` or `key` gave `name` the wrong hash tag. Build `head{N}key}` instead, where
    // the number N is chosen to put the name in `key`'s slot. N normally comes from a table, but
    // has to be searched for if `head` contains a brace. The trailing `}` prevents collisions with
    // the two name formats above.
    let numbered = |number: u32| [head, format!("{{{number}}}").as_bytes(), key, b"}"].concat();
    let known = number_in(usize::from(wanted));
    once(known).chain(0..).map(numbered).find(|name| slot(name) == wanted).unwrap_or_default()
}

/// Returns a number whose decimal text Redis hashes to `slot`, for use as a hash tag.
pub(super) fn number_in(slot: usize) -> u32 {
    NUMBERS[slot]
}

/// For each slot, the lowest number that Redis hashes to it. The table is built once, because
/// searching on demand takes milliseconds per key, and clients could trigger such searches at will.
static NUMBERS: LazyLock<Vec<u32>> = LazyLock::new(|| {
    let mut numbers = vec![None; usize::from(SLOTS)];
    let mut missing = numbers.len();
    for number in 0.. {
        let first = &mut numbers[usize::from(slot(number.to_string().as_bytes()))];
        if first.is_none() {
            *first = Some(number);
            missing -= 1;
        }
        if missing == 0 {
            break;
        }
    }
    numbers.into_iter().flatten().collect()
});

/// The hash tag of `key`: the text between the first `{` and the next `}`, unless that is empty.
fn tag(key: &[u8]) -> Option<&[u8]> {
    let open = key.iter().position(|&byte| byte == b'{')?;
    let tail = &key[open + 1..];
    let close = tail.iter().position(|&byte| byte == b'}')?;
    (close > 0).then(|| &tail[..close])
}

/// The slot of a key in a Redis Cluster.
pub(crate) fn slot(key: &[u8]) -> u16 {
    State::<XMODEM>::calculate(tag(key).unwrap_or(key)) % SLOTS
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn crc16_matches_the_cluster_specification() {
        assert_eq!(slot(b"123456789"), 0x31C3);
    }

    #[test]
    fn companion_key_is_in_the_same_cluster_slot_as_its_lock_key_for_any_braces() {
        let keys = ["a", "{a}", "a{b}c", "{{}}", "o:{eu}:{1}", "x}y", "{}", "}{"];
        for (prefix, keys) in [("", &keys[..]), ("{shop}:", &keys), ("shop{", &["a", "b}"])] {
            let names = keys.iter().map(|key| {
                let (head, key) = (format!("{prefix}place:2:"), format!("{prefix}{key}"));
                let name = companion_key(head.as_bytes(), key.as_bytes());
                assert_eq!(slot(&name), slot(key.as_bytes()), "{key}");
                assert!(name.starts_with(head.as_bytes()), "{key}");
                name
            });
            assert_eq!(names.collect::<HashSet<_>>().len(), keys.len(), "{prefix}");
        }
    }

    /// `companion_key` may try thousands of names before one is in the right slot. Each try must
    /// hash only a short number, because a client can make the key itself very long.
    #[test]
    fn companion_of_a_key_with_unmatched_or_empty_braces_gets_a_numeric_hash_tag() {
        for key in ["x{y", "x}y", "{}"] {
            let name = companion_key(b"fence:", key.as_bytes());
            let hashed = tag(&name).expect("has braces");
            assert!(hashed.iter().all(u8::is_ascii_digit), "{}", name.escape_ascii());
        }
    }

    /// `companion_key` must be fast even for keys that contain a brace. Clients can choose such
    /// keys, and a semaphore needs a name for each of its up to 255 places.
    #[test]
    #[ignore = "needs an idle machine: ./tests/run.sh timing"]
    #[expect(clippy::disallowed_methods, reason = "modules of one level do not import each other")]
    fn thousand_companion_keys_for_keys_with_one_brace_are_computed_within_2_s() {
        let start = Instant::now();
        for number in 0..1000 {
            companion_key(b"shop:place:2:", format!("shop:{number}}}").as_bytes());
        }
        let taken = Instant::now() - start;
        assert!(taken < Duration::from_secs(2), "{taken:?}");
    }

    #[test]
    fn key_without_braces_becomes_the_hash_tag_of_its_companion_key() {
        assert_eq!(companion_key(b"fence:", b"orders:order:42"), b"fence:{orders:order:42}");
    }
}
