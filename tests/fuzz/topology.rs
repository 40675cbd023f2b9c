//! Fuzzes the parsing of cluster and Sentinel replies. The parsed servers must match the reply, and
//! slots that do not exist must be rejected.

#![no_main]

use libfuzzer_sys::fuzz_target;
use redis::{Value, parse_redis_value};

#[path = "../../src/store/redis/protocol/topology.rs"]
mod topology;

fn bytes(text: &str) -> Value {
    Value::BulkString(text.as_bytes().to_vec())
}

fuzz_target!(|input: (i64, i64, Vec<(&str, u16, &str)>, &[u8])| {
    let (first, last, nodes, reply) = input;
    let node = |(host, port, id): &(&str, u16, &str)| {
        Value::Array(vec![bytes(host), Value::Int((*port).into()), bytes(id)])
    };
    let parts = [Value::Int(first), Value::Int(last)].into_iter().chain(nodes.iter().map(node));
    let is_valid = 0 <= first && first <= last && last < 16_384 && !nodes.is_empty();
    let expected = is_valid.then(|| {
        let nodes =
            nodes.iter().map(|(host, port, id)| (((*host).to_owned(), *port), id.as_bytes().to_vec()));
        (first as usize..=last as usize, nodes.collect())
    });
    assert_eq!(topology::shard(Value::Array(parts.collect())), expected);

    for (host, port, _) in nodes {
        let address = (host.to_owned(), port);
        let answer = Value::Array(vec![bytes(host), bytes(&port.to_string())]);
        assert_eq!(topology::master(&answer), Some(address.clone()));
        if host.contains(|c: char| c.is_whitespace() || c.is_control()) {
            continue;
        }
        for (code, has_moved) in [("MOVED", true), ("ASK", false)] {
            let error = parse_redis_value(format!("-{code} 7 {host}:{port}\r\n").as_bytes());
            let Ok(Value::ServerError(error)) = error else { panic!("{error:?}") };
            assert_eq!(topology::redirect(&error.into()), Some((address.clone(), has_moved)));
        }
    }

    match parse_redis_value(reply) {
        Ok(Value::ServerError(error)) => drop(topology::redirect(&error.into())),
        Ok(reply) => drop((topology::master(&reply), topology::shard(reply))),
        Err(_) => {}
    }
});
