//! Fuzzes the parser for Redis replies. The result must not depend on how the input is split into
//! reads, and must match the result of the `redis` crate.

#![no_main]

use bytes::BytesMut;
use libfuzzer_sys::fuzz_target;
use redis::{RedisResult, Value, parse_redis_value};

#[path = "../../src/store/redis/protocol/parser.rs"]
mod reply;

/// Returns the replies parsed before the first error, that error if any, and the number of unparsed
/// bytes.
fn parse<'a>(pieces: impl Iterator<Item = &'a [u8]>) -> (Vec<Value>, RedisResult<()>, usize) {
    let (mut parser, mut input, mut replies) = (reply::Parser::default(), BytesMut::new(), Vec::new());
    for piece in pieces {
        input.extend_from_slice(piece);
        loop {
            match parser.next(&mut input) {
                Ok(Some(reply)) => replies.push(reply),
                Ok(None) => break,
                Err(error) => return (replies, Err(error), 0),
            }
        }
    }
    (replies, Ok(()), input.len())
}

fuzz_target!(|input: (u8, &[u8])| {
    let (size, bytes) = input;
    let whole = parse([bytes].into_iter());
    assert_eq!(parse(bytes.chunks(usize::from(size) + 1)), whole);
    assert_eq!(parse(bytes.chunks(1)), whole);
    // Skip the comparison for sets, verbatim strings and push messages, which our parser reads as
    // simpler values than the `redis` crate does.
    if let Some(first) = whole.0.first()
        && !bytes.iter().any(|byte| b"~=>".contains(byte))
        && let Ok(expected) = parse_redis_value(bytes)
    {
        assert_eq!(*first, expected);
    }
});
