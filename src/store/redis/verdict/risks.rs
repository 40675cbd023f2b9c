//! Finds server settings under which a lock can have two holders: eviction, and a replica that accepts
//! writes. Every command succeeds on such a server.

use super::info::{Answer, Info, NoAnswer};
use crate::store::StoreError;
use crate::store::redis::connection::open::connector::ON_REPLICA;
use crate::store::redis::diagnosis::Finding;
use crate::store::redis::routing::router::Router;

const ROLE: &str = "role";
const EVICTION: &str = "eviction";
const SETTINGS: &str = "settings";
const NO_EVICTION: &str = "locks need noeviction, on a server of their own if other data needs eviction";
const ON_EVICTION: &str = "When Redis runs out of memory, it can evict held locks. If other data on this \
    server needs eviction, as a cache does, give the locks a server of their own. Otherwise set \
    maxmemory-policy to noeviction.";
const ON_HIDDEN_POLICY: &str = "Verify that maxmemory-policy is noeviction, or a full server can evict held \
    locks. If other data needs eviction, give the locks a server of their own. To remove this warning, \
    add +info to the Redis user's ACL, or call RedisStore::allow_eviction if the server hides its policy.";
const ON_FAILED_INFO: &str = "Verify that maxmemory-policy is noeviction, or a full server can evict held \
    locks. The store asks again, and refuses a server that evicts. To remove this warning, let the proxy \
    forward INFO to the locks' server, or call RedisStore::allow_eviction.";
const READING_INFO: &str = "reading the server's settings with INFO";
const ON_ACTIVE_REPLICA: &str = "Each active replica grants a lock without asking the others: use a server \
    without active replication.";
const PROVIDERS: &str = "https://docs.rs/tower-redis-lock/latest/tower_redis_lock/guide/providers/index.html";

/// The risks that the application has accepted. They are logged, and do not refuse the server.
#[derive(Clone, Copy, Default)]
pub(crate) struct Accepted {
    pub(crate) eviction: bool,
    pub(crate) writable_replica: bool,
}

/// What is known about servers on which locks work, and which were not refused.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Judged {
    Passed,
    /// A server has answered `INFO` with an error, so there is no verdict.
    Undecided,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Master,
    WritableReplica,
    /// One of KeyDB's masters that replicate each other.
    ActiveReplica,
}

impl Role {
    fn of(info: &Info) -> Option<Self> {
        Some(match info.field("role")? {
            "active-replica" => Self::ActiveReplica,
            // A proxy may send `INFO` to a read-only replica, and the locks to the master, so the role
            // alone proves nothing.
            "slave" | "replica" if info.field("slave_read_only") != Some("1") => Self::WritableReplica,
            _ => Self::Master,
        })
    }
}

/// A server's eviction policy, from the safest to the worst.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Policy {
    NoEviction,
    WithoutLimit(String),
    Hidden,
    Evicts(String),
}

impl Policy {
    fn of(info: &Info) -> Self {
        match info.field("maxmemory_policy").map(|policy| policy.escape_debug().to_string()) {
            None => Self::Hidden,
            Some(policy) if policy == "noeviction" => Self::NoEviction,
            Some(policy) if info.field("maxmemory") == Some("0") => Self::WithoutLimit(policy),
            Some(policy) => Self::Evicts(policy),
        }
    }

    fn finding(&self, accepted: Accepted) -> Finding {
        match self {
            Self::NoEviction => Finding::good(EVICTION, "noeviction"),
            Self::WithoutLimit(policy) => {
                Finding::good(EVICTION, format!("{policy}, without a memory limit; with one, {NO_EVICTION}"))
            }
            Self::Hidden if accepted.eviction => Finding::good(EVICTION, "not revealed"),
            Self::Hidden => Finding::weak(EVICTION, "not revealed", ON_HIDDEN_POLICY),
            Self::Evicts(policy) => Finding::weak(EVICTION, policy, ON_EVICTION),
        }
    }
}

/// Adds the findings about the servers of a store that has just been granted a lock.
///
/// A risk that is not `accepted` gives an error that [allows two holders](StoreError::allows_two_holders).
/// Any other error means that a server has not answered, and is no verdict.
pub(crate) fn judge(
    router: &Router,
    answers: &[Answer],
    accepted: Accepted,
    findings: &mut Vec<Finding>,
) -> Result<Judged, StoreError> {
    let servers = || answers.iter().flatten();
    let role = match servers().find_map(Role::of) {
        // A replica in a cluster redirects all writes.
        _ if router.cluster().is_some() => Role::Master,
        Some(role) => role,
        // Without `INFO`, the role is that of the last handshake.
        None if router.connector().is_replica() => Role::WritableReplica,
        None => Role::Master,
    };
    findings.extend(match role {
        Role::Master => None,
        Role::WritableReplica => Some(Finding::weak(ROLE, "a replica that accepts writes", ON_REPLICA)),
        Role::ActiveReplica => Some(Finding::weak(ROLE, "an active replica", ON_ACTIVE_REPLICA)),
    });
    let policy = servers().map(Policy::of).max();
    findings.extend(policy.as_ref().map(|policy| policy.finding(accepted)));

    let refusal = |cause: &str, remedy: &str, method: &str| {
        Err(StoreError::two_holders(format!(
            "the server {cause}, so a lock can have two holders: {remedy}. To accept the risk, call \
             RedisStore::{method}. For a managed service, see reference/providers.md in the crate, or \
             {PROVIDERS}"
        )))
    };
    match (role, policy) {
        (Role::WritableReplica, _) if !accepted.writable_replica => refusal(
            "is a replica that accepts writes",
            "use the master's address, and set replica-read-only yes",
            "allow_writable_replica",
        ),
        (Role::ActiveReplica, _) if !accepted.writable_replica => refusal(
            "is an active replica, which accepts writes",
            "use a server without active replication",
            "allow_writable_replica",
        ),
        (_, Some(Policy::Evicts(policy))) if !accepted.eviction => refusal(
            &format!("evicts keys at its memory limit ({policy})"),
            "set maxmemory-policy to noeviction, or give the locks a server of their own if other data \
             needs eviction",
            "allow_eviction",
        ),
        // No answer could refuse this server.
        _ if accepted.eviction && accepted.writable_replica => Ok(Judged::Passed),
        _ => judge_missing_answers(answers, accepted, findings),
    }
}

fn judge_missing_answers(
    answers: &[Answer],
    accepted: Accepted,
    findings: &mut Vec<Finding>,
) -> Result<Judged, StoreError> {
    let mut error_reply = None;
    for answer in answers {
        match answer {
            Ok(_) => {}
            Err(NoAnswer::ErrorReply(error)) => error_reply = Some(error),
            Err(NoAnswer::Unreachable(error)) => return Err(error.clone().in_step(READING_INFO)),
        }
    }
    let Some(error) = error_reply else { return Ok(Judged::Passed) };
    let state = error.clone().in_step(READING_INFO).to_string();
    findings.push(match accepted.eviction {
        true => Finding::good(SETTINGS, state),
        false => Finding::weak(SETTINGS, state, ON_FAILED_INFO),
    });
    Ok(Judged::Undecided)
}
