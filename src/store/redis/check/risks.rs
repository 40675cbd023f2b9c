//! The step of the startup check that finds server settings under which a lock can have two holders:
//! eviction, and a replica that accepts writes. Every command succeeds on such a server.

use std::time::Duration;

use futures_util::future::join_all;
use redis::from_redis_value;

use crate::key::LockKey;
use crate::store::StoreError;
use crate::store::redis::connection::open::connector::{Connector, ON_REPLICA};
use crate::store::redis::diagnosis::{Finding, ROLE, TWO_HOLDERS};
use crate::store::redis::protocol::request::{Command, Request};
use crate::store::redis::routing::router::Router;

const EVICTION: &str = "eviction";
const NO_EVICTION: &str = "locks need noeviction, on a server of their own if other data needs eviction";
const ON_EVICTION: &str = "When Redis runs out of memory, it can evict held locks. If other data on this \
    server needs eviction, as a cache does, give the locks a server of their own. Otherwise set \
    maxmemory-policy to noeviction.";

/// The risks that the application has accepted. They are logged, and do not fail the check.
#[derive(Clone, Copy, Default)]
pub(crate) struct Accepted {
    pub(crate) eviction: bool,
    pub(crate) writable_replica: bool,
}

/// The fields of one server's `INFO` that it has revealed.
pub(super) struct Info(String);

impl Info {
    fn field(&self, name: &str) -> Option<&str> {
        self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
    }

    /// A proxy may send `INFO` to a read-only replica, and the locks to the master, so the role
    /// alone proves nothing.
    fn is_writable_replica(&self) -> Option<bool> {
        Some(matches!(self.field("role")?, "slave" | "replica") && self.field("slave_read_only") != Some("1"))
    }

    fn eviction(&self) -> Option<Finding> {
        let policy = self.field("maxmemory_policy")?.escape_debug().to_string();
        Some(match self.field("maxmemory") {
            _ if policy == "noeviction" => Finding::good(EVICTION, policy),
            Some("0") => {
                Finding::good(EVICTION, format!("{policy}, without a memory limit; with one, {NO_EVICTION}"))
            }
            _ => Finding::weak(EVICTION, policy, ON_EVICTION),
        })
    }
}

/// Asks the server of each of `keys`. This uses separate connections, because a proxy that does not
/// support `INFO` may close the connection.
pub(super) async fn read(router: &Router, keys: &[LockKey], limit: Duration) -> Vec<Info> {
    let apart = match router.cluster() {
        // Even with a `redis://` URL. No node redirects `INFO`, so the slots must be known.
        Some(cluster) => Router::Cluster(cluster.isolated(Connector::apart)),
        None => router.isolated(Connector::apart),
    };
    // All default sections, because Redis 6.2 accepts only one name of a section.
    let request = Request::new(Command::Queries(&[&["INFO"]]));
    let replies = join_all(keys.iter().map(|key| apart.run(key, limit, &request))).await;
    replies.into_iter().filter_map(|reply| from_redis_value(reply.ok()?.value).ok()).map(Info).collect()
}

/// Adds the findings about `servers`, which have all granted a test lock. Fails at a risk that is
/// not `accepted`. A server that reveals nothing passes.
pub(super) fn judge(
    router: &Router,
    servers: &[Info],
    accepted: Accepted,
    findings: &mut Vec<Finding>,
) -> Result<(), StoreError> {
    // A replica in a cluster redirects all writes. Without `INFO`, the role is that of the last
    // handshake, which this check has just made.
    let by_info = servers.iter().find_map(Info::is_writable_replica);
    let is_replica = router.cluster().is_none() && by_info.unwrap_or(router.connector().is_replica());
    if is_replica {
        findings.push(Finding::weak(ROLE, "a replica that accepts writes", ON_REPLICA));
    }
    let eviction = servers.iter().filter_map(Info::eviction).max_by_key(|found| found.advice().is_some());
    let eviction =
        eviction.unwrap_or_else(|| Finding::good(EVICTION, format!("not revealed: {NO_EVICTION}")));
    let policy = eviction.advice().map(|_| eviction.state().to_owned());
    findings.push(eviction);

    let refusal = |message| Err(StoreError::two_holders(message));
    match policy {
        _ if is_replica && !accepted.writable_replica => refusal(format!(
            "the server is a replica that accepts writes, so {TWO_HOLDERS}: use the master's address, and \
             set replica-read-only yes. To accept the risk, call RedisStore::allow_writable_replica"
        )),
        Some(policy) if !accepted.eviction => refusal(format!(
            "the server evicts keys at its memory limit ({policy}), so {TWO_HOLDERS}: set maxmemory-policy to \
             noeviction, or give the locks a server of their own if other data needs eviction. To accept \
             the risk, call RedisStore::allow_eviction"
        )),
        _ => Ok(()),
    }
}
