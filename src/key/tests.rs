use std::collections::HashSet;

use super::*;

#[test]
fn keys_built_from_different_parts_never_collide() {
    let parts: &[&[&str]] = &[
        &["a", "b"],
        &["a:b"],
        &["a%3Ab"],
        &["a", ":b"],
        &["a:", "b"],
        &["a%", "3Ab"],
        &["a\0", "b"],
        &["a", "\0b"],
        &["A", "b"],
    ];
    let keys: HashSet<_> =
        parts.iter().map(|p| LockKey::from_parts(p.iter()).expect("valid").as_bytes().to_vec()).collect();
    assert_eq!(keys.len(), parts.len());
}

#[test]
fn empty_keys_and_parts_are_refused() {
    assert_eq!(LockKey::new(""), Err(KeyError::Missing));
    assert_eq!(LockKey::hashed(""), Err(KeyError::Missing));
    assert_eq!(LockKey::from_parts(["a", ""]), Err(KeyError::Missing));
    assert_eq!(LockKey::from_parts::<&str>([]), Err(KeyError::Missing));
}

#[test]
fn long_keys_are_bounded_and_stay_distinct() {
    let long = vec![b'x'; 60 * 1024];
    let mut other = long.clone();
    *other.last_mut().expect("not empty") = b'y';
    let [first, second] = [&long, &other].map(|bytes| LockKey::without_escaping(bytes).expect("valid"));
    assert_eq!(first.as_bytes().len(), 321);
    assert_ne!(first, second);
    let copied_by_a_client = LockKey::without_escaping(first.as_bytes()).expect("valid");
    assert_ne!(first, copied_by_a_client);
    assert_eq!(LockKey::without_escaping([b'x'; MAX_LEN]).expect("valid").as_bytes().len(), MAX_LEN);
}

#[test]
fn braces_in_parts_cannot_move_the_cluster_slot() {
    let key = LockKey::from_parts(["a{b}c", "}{"]).expect("valid");
    assert_eq!(key.as_bytes(), b"a%7Bb%7Dc:%7D%7B");
}

#[test]
fn prefix_that_ends_with_a_letter_or_digit_is_followed_by_a_colon() {
    let key = LockKey::new("42").expect("valid");
    let prefixes = [("orders", "orders:42"), ("v1", "v1:42"), ("orders:", "orders:42")];
    for (prefix, stored) in prefixes.into_iter().chain([("lock_", "lock_42"), ("{a}", "{a}42"), ("", "42")]) {
        let prefixed = key.prefixed(prefix.as_bytes());
        assert_eq!(prefixed.as_bytes(), stored.as_bytes());
        assert_eq!(prefixed.without_prefix(), key, "{prefix}");
        assert_eq!(prefixed.prefixed(prefix.as_bytes()), prefixed, "the prefix is added once");
    }
}

#[test]
fn debug_escapes_non_printable_bytes() {
    let key = LockKey::new(b"a\r\n\xff").expect("valid");
    assert_eq!(format!("{key:?}"), r"LockKey(a\r\n\xff)");
}

#[test]
fn key_prefixed_by_another_locker_still_gets_the_prefix_of_this_locker() {
    let key = LockKey::new("42").expect("valid");
    let of_other = key.prefixed(b"orders-");
    assert_eq!(of_other.prefixed(b"orders").as_bytes(), b"orders:orders-42");
}

#[test]
fn exact_key_is_unchanged_up_to_4096_bytes_and_refused_beyond() {
    for length in [1, 256, 257, 321, 4096] {
        let bytes: Vec<u8> = b"a:{%}\xff".iter().copied().cycle().take(length).collect();
        assert_eq!(LockKey::exact(&bytes).expect("valid").prefixed(b"").as_bytes(), bytes);
    }
    let rule = "the key has 4097 bytes, and LockKey::exact takes at most 4096";
    assert_eq!(LockKey::exact([b'x'; 4097]), Err(KeyError::Invalid(rule.into())));
    assert_eq!(LockKey::exact(""), Err(KeyError::Missing));
}
