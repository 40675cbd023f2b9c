//! Fuzzes key templates. A template must either be rejected, or give the same key as
//! `LockKey::from_parts` does for its filled-in parts.

#![no_main]

use libfuzzer_sys::fuzz_target;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tower_redis_lock::{LockKey, PathKey};

fuzz_target!(|input: (Vec<u8>, &str, &str)| {
    let (pieces, text, value) = input;
    let piece = |number: u8| ["{a}", "{b}", ":", "{", "}", "*", text][usize::from(number) % 7];
    let template: String = pieces.into_iter().map(piece).collect();
    let Ok(key) = PathKey::new("/{a}/{b}", &template) else { return };
    // The template has one of the parameters, or both.
    let key = key.clone().typed::<String>("a").or_else(|_| key.typed::<String>("b")).unwrap();
    let key = key.clone().typed::<String>("b").unwrap_or(key);
    if value.is_empty() {
        return;
    }
    // Each part of a valid template contains at most one parameter.
    let fill = |part: &str| match part.split_once("{a}") {
        Some((before, after)) => [before, value, after].concat(),
        None => part.replace("{b}", "second"),
    };
    let path = format!("/{}/second", utf8_percent_encode(value, NON_ALPHANUMERIC));
    assert_eq!(key.key(&path), LockKey::from_parts(template.split(':').map(fill)), "{template:?}");
});
