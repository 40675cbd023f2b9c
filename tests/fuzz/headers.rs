//! Fuzzes the parsing of header values into gRPC timeouts, lock keys and owner labels.

#![no_main]

use std::time::Duration;

use http::{HeaderValue, Request};
use libfuzzer_sys::fuzz_target;
use tower_redis_lock::{HeaderKey, KeyExtractor, Keys, LockKey, OwnerLabel};

#[allow(dead_code)]
#[path = "../../src/http/options/client_timeout.rs"]
mod client_timeout;

fuzz_target!(|input: (&[u8], u32)| {
    let (value, amount) = input;

    let label = OwnerLabel::from_untrusted(value);
    assert_eq!(label.is_some(), value.iter().any(u8::is_ascii_graphic));
    if let Some(label) = label {
        assert_eq!(OwnerLabel::new(label.as_str()).unwrap(), label);
        assert_eq!(OwnerLabel::from_untrusted(label.as_str()), Some(label));
    }

    let wait = |value: HeaderValue| {
        let head = Request::builder().header("grpc-timeout", value).body(()).unwrap().into_parts().0;
        client_timeout::of_grpc(&head).unwrap_or(Duration::MAX)
    };
    let nanoseconds = [
        ('n', 1),
        ('u', 1_000),
        ('m', 1_000_000),
        ('S', 1_000_000_000),
        ('M', 60_000_000_000),
        ('H', 3_600_000_000_000),
    ];
    for (unit, length) in nanoseconds {
        let expected = if amount < 100_000_000 {
            Duration::from_nanos_u128(u128::from(amount) * length)
        } else {
            Duration::MAX
        };
        assert_eq!(wait(format!("{amount}{unit}").parse().unwrap()), expected);
    }

    let Ok(value) = HeaderValue::from_bytes(value) else { return };
    assert!(wait(value.clone()) == Duration::MAX || value.len() <= 9);
    let mut head = Request::builder().header("x-order", &value).body(()).unwrap().into_parts().0;
    let expected = LockKey::from_parts([b"order", value.as_bytes().trim_ascii()]);
    let key = HeaderKey::new("x-order", "order:{id}").unwrap().typed::<String>().extract(&mut head);
    assert_eq!(key.and_then(Keys::into_key).ok(), expected.ok().map(Some));
});
