//! Reads `INFO` from each master that can store a lock, and passes its uptime on to the start delay.
//!
//! Each read has a connection of its own, because a proxy that does not support `INFO` may close the
//! connection. The reads also bypass the router, which would take such a failure for a sign of a
//! failover.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures_util::future::join_all;
use redis::{Value, from_redis_value};
use tokio::time::timeout;

use crate::key::LockKey;
use crate::store::redis::commands;
use crate::store::redis::connection::open::connector::Connector;
use crate::store::redis::connection::open::stage::Progress;
use crate::store::redis::protocol::classify::is_declined;
use crate::store::redis::protocol::request::{Command, Request};
use crate::store::redis::routing::router::Router;
use crate::store::{ErrorReply, OwnerToken, StoreError, StoreErrorKind};

/// The number of random keys used to detect whether keys are sharded across several servers. With
/// two equal shards, the chance that none of the keys lands on the second is 1 in 16 million.
pub(crate) const SAMPLES: usize = 24;

/// The fields of one server's `INFO` that it has revealed.
#[derive(Default)]
pub(crate) struct Info(String);

impl Info {
    fn of(reply: Value) -> Self {
        Self(match reply {
            // A path, such as that of the configuration, can contain any bytes.
            Value::BulkString(bytes) => String::from_utf8_lossy_owned(bytes),
            other => from_redis_value(other).unwrap_or_default(),
        })
    }

    fn is_in_cluster(&self) -> bool {
        self.field("cluster_enabled") == Some("1")
    }

    /// The value of a field, unless that is missing or empty.
    pub(super) fn field(&self, name: &str) -> Option<&str> {
        let value = self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
        Some(value.trim()).filter(|value| !value.is_empty())
    }
}

/// One server's answer. A server that forbids or lacks `INFO` gives an empty one.
pub(crate) type Answer = Result<Info, NoAnswer>;

/// Why a server has neither revealed its settings nor refused to.
pub(crate) enum NoAnswer {
    /// `INFO` got an error reply. That can pass, but some proxies give it forever.
    ErrorReply(StoreError),
    /// `INFO` got no connection or no reply.
    Unreachable(StoreError),
}

impl From<StoreError> for NoAnswer {
    fn from(error: StoreError) -> Self {
        Self::Unreachable(error)
    }
}

/// Asks the servers of `keys`.
pub(crate) async fn read(router: &Router, keys: &[LockKey], limit: Duration) -> Vec<Answer> {
    let ask = |server: Connector| async move {
        let timed_out = || StoreError::new(StoreErrorKind::Timeout, format!("no answer within {limit:?}"));
        timeout(limit, ask(&server, limit)).await.unwrap_or_else(|_| Err(timed_out().into()))
    };
    let servers = router.servers_of(keys);
    if servers.is_empty() {
        return vec![Err(StoreError::new(StoreErrorKind::Connect, "the store knows no master").into())];
    }
    join_all(servers.into_iter().map(ask)).await
}

/// Asks all masters, for a store that may know only the one that has granted `granted`.
pub(super) async fn read_all(router: &Router, granted: &LockKey, limit: Duration) -> Vec<Answer> {
    let sample = || key_like(granted);
    let mut keys = vec![granted.clone()];
    if router.cluster().is_none() {
        let answers = read(router, &keys, limit).await;
        if !answers.iter().flatten().any(Info::is_in_cluster) {
            return answers;
        }
        // The URL names a cluster node, or a proxy in front of one. Only the node redirects the keys
        // that it does not own, and the router then switches to cluster mode.
        let probe = |key| async move { drop(router.run(&key, limit, &commands::holder(&key)).await) };
        join_all((0..SAMPLES).filter_map(|_| sample()).map(probe)).await;
    }
    let mut failure = None;
    if let Some(cluster) = router.cluster() {
        match cluster.learn(limit).await {
            Ok(()) => keys.extend(cluster.key_of_each_master(sample)),
            Err(error) if is_declined(&error, "cluster") => {}
            Err(error) => failure = Some(error.into()),
        }
    }
    // Without the other masters, the store cannot pass, but the one that it knows can still be refused.
    let mut answers = read(router, &keys, limit).await;
    answers.extend(failure.map(Err));
    answers
}

/// A random key with the prefix of `key`, so that the Redis user's ACL covers it. A hash tag in the
/// prefix keeps all locks on one master, and stays. The tag at the end of a semaphore's place does not.
fn key_like(key: &LockKey) -> Option<LockKey> {
    let mut start = key.as_bytes();
    if start.ends_with(b"}") {
        start = start.split(|byte| *byte == b'{').next()?;
    }
    LockKey::stored([start, b":probe:", OwnerToken::random().as_str().as_bytes()].concat())
}

async fn ask(server: &Connector, limit: Duration) -> Answer {
    // All default sections, because Redis 6.2 accepts only one name of a section.
    let request = Request::new(Command::Queries(&[&["INFO"]]));
    // A restart closes a connection too, so only the second close shows that `INFO` is the cause.
    for _ in 0..2 {
        let link = server.apart().open(limit, &Progress::default(), &AtomicBool::new(false)).await?;
        match link.request(&request, limit).await {
            Ok(reply) => {
                let info = Info::of(reply.value);
                if let Some(uptime) = info.field("uptime_in_seconds").and_then(|uptime| uptime.parse().ok()) {
                    server.server().note_uptime(uptime, info.is_in_cluster());
                }
                return Ok(info);
            }
            Err(error) if is_declined(&error, "info") => break,
            Err(error) => match (error.kind(), error.reply()) {
                (_, Some(ErrorReply::ConnectionLimit)) => return Err(NoAnswer::Unreachable(error)),
                (StoreErrorKind::Connect, _) => {}
                (_, Some(_)) => return Err(NoAnswer::ErrorReply(error)),
                (_, None) => return Err(NoAnswer::Unreachable(error)),
            },
        }
    }
    Ok(Info::default())
}
