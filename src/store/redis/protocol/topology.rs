//! Parses the replies that name servers: the owners of a cluster's slots, the target of a redirect,
//! and the master of a Sentinel group.

use std::ops::RangeInclusive;

use redis::{RedisError, Value, from_redis_value};

/// The number of hash slots, which is the same in every Redis Cluster.
pub(crate) const SLOTS: usize = 16_384;

/// The host and the port of a server.
pub(crate) type Address = (String, u16);
/// A range of cluster slots, and the nodes that serve it: first the master, then its replicas. Each
/// node has an address and a node id.
pub(crate) type Shard = (RangeInclusive<usize>, Vec<(Address, Vec<u8>)>);

/// Parses one item of the reply to `CLUSTER SLOTS`: `[first, last, [host, port, id, …], …]`, with
/// the master before its replicas. `None` if the item is malformed.
pub(crate) fn shard(value: Value) -> Option<Shard> {
    let Value::Array(parts) = value else { return None };
    let [Value::Int(first), Value::Int(last), nodes @ ..] = &parts[..] else { return None };
    let node = |node: &Value| match node {
        Value::Array(node) => match &node[..] {
            // A missing host becomes an empty string, which means the host of the node that sent
            // this reply.
            [host, Value::Int(port), rest @ ..] => {
                let host = from_redis_value(host.clone()).unwrap_or_default();
                let id = from_redis_value(rest.first().cloned().unwrap_or_default()).unwrap_or_default();
                Some(((host, u16::try_from(*port).ok()?), id))
            }
            _ => None,
        },
        _ => None,
    };
    let nodes: Vec<_> = nodes.iter().map_while(node).collect();
    let slots = usize::try_from(*first).ok()?..=usize::try_from(*last).ok()?;
    (!nodes.is_empty() && slots.start() <= slots.end() && *slots.end() < SLOTS).then_some((slots, nodes))
}

/// If `error` is a cluster redirect, returns the node that it names, and `true` if the slot has
/// moved there permanently (`MOVED`) instead of for this command only (`ASK`).
pub(crate) fn redirect(error: &RedisError) -> Option<(Address, bool)> {
    let (host, port) = error.redirect_node()?.0.rsplit_once(':')?;
    Some(((host.to_owned(), port.parse().ok()?), error.code() == Some("MOVED")))
}

/// Parses the master's address from the reply to `SENTINEL GET-MASTER-ADDR-BY-NAME`.
pub(crate) fn master(value: &Value) -> Option<Address> {
    let Value::Array(parts) = value else { return None };
    let [Value::BulkString(host), Value::BulkString(port)] = &parts[..] else { return None };
    let port = str::from_utf8(port).ok()?.parse().ok()?;
    Some((String::from_utf8_lossy(host).into_owned(), port))
}
