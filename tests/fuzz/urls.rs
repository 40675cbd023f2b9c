//! Fuzzes store URLs. No part of a URL may appear in an error or the log, and any percent-encoded
//! password must be accepted.

#![no_main]

use libfuzzer_sys::fuzz_target;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tower_redis_lock::RedisStore;

const SECRET: &str = "5ecret";

const SCHEMES: [&str; 5] = ["redis://", "redis-cluster://", "redis+sentinel://", "unix://", ""];

fuzz_target!(|input: (u8, u8, &str)| {
    let (scheme, at, text) = input;
    let scheme = SCHEMES[usize::from(scheme) % SCHEMES.len()];
    let at = text.floor_char_boundary(at.into());
    let shown = format!("{:?}", RedisStore::new(&[scheme, &text[..at], SECRET, &text[at..]].concat()));
    assert!(!shown.contains(SECRET), "{shown}");

    let password = utf8_percent_encode(text, NON_ALPHANUMERIC);
    for url in
        ["redis://:*@h", "redis://u:*@h:1/2", "redis-cluster://:*@h,i:1", "redis+sentinel://:*@h,i:1/m"]
    {
        let store = RedisStore::new(&url.replace('*', &format!("x{password}")));
        assert!(store.is_ok(), "{url}: {store:?}");
    }
});
