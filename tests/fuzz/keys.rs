//! Fuzzes lock keys. The parts must be recoverable from the key, which shows that different parts
//! never give the same key.

#![no_main]

use libfuzzer_sys::fuzz_target;
use percent_encoding::percent_decode;
use tower_redis_lock::LockKey;

fuzz_target!(|parts: Vec<Vec<u8>>| {
    let key = LockKey::from_parts(&parts);
    assert_eq!(key.is_ok(), !parts.is_empty() && parts.iter().all(|part| !part.is_empty()));
    let Ok(key) = key else { return };
    if key.as_bytes().len() <= 256 {
        let read =
            key.as_bytes().split(|&byte| byte == b':').map(|part| percent_decode(part).collect::<Vec<_>>());
        assert!(read.eq(parts), "{key}");
        assert!(!key.as_bytes().iter().any(|byte| byte.is_ascii_control() || b"{}".contains(byte)), "{key}");
    }
});
