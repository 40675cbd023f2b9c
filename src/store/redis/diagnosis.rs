//! The findings of the startup check about a server.

use std::collections::BTreeSet;
use std::fmt;

use parking_lot::Mutex;
use redis::ConnectionAddr;

use super::connection::open::connector::{Connector, ON_REPLICA};
use super::connection::open::stage::MAY_BE_DOWN;
use super::protocol::classify::out_of_files;
use super::routing::router::Router;
use crate::log;
use crate::store::{ErrorReply, Step, StoreError, prefix_problem};

pub(super) const WATCH: &str = "watch";

/// The result of [`RedisStore::diagnose`](crate::RedisStore::diagnose). `Display` prints a report.
#[derive(Clone, Debug)]
pub struct Diagnosis {
    pub(super) findings: Vec<Finding>,
    pub(super) error: Option<StoreError>,
}

impl Diagnosis {
    /// Returns the error that prevents locking or allows two holders, or `None` if locks work.
    pub fn error(&self) -> Option<&StoreError> {
        self.error.as_ref()
    }

    /// The findings of the check. If an error ended the check early, only the findings up to that
    /// point.
    pub fn findings(&self) -> &[Finding] {
        &self.findings
    }
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Finding { topic, state, advice } in &self.findings {
            writeln!(f, "{topic:16}{state}")?;
            if let Some(advice) = advice {
                writeln!(f, "{:16}-> {advice}", "")?;
            }
        }
        match &self.error {
            None if self.findings.iter().any(|finding| finding.advice.is_some()) => {
                write!(f, "{:16}work, but see the advice above", "locks")
            }
            None => write!(f, "{:16}work", "locks"),
            Some(error) => write!(f, "{:16}cannot work: {error}\n{:16}-> {}", "locks", "", advice(error)),
        }
    }
}

/// The general advice for an error, where no test has a more specific explanation.
pub(super) fn advice(error: &StoreError) -> &'static str {
    use crate::store::StoreErrorKind::*;
    match (error.kind(), error.reply(), error.step()) {
        (_, Some(ErrorReply::ConnectionLimit), _) => "Increase maxclients, or close other connections.",
        (_, _, Some(Step::TestingExclusion)) => {
            "Check the load balancer or proxy: it must send a key to the same master on every connection."
        }
        _ if error.allows_two_holders() => {
            "Change the server's setting: guide/redis.md lists what locks need."
        }
        (_, Some(ErrorReply::SplitKeys), _) => "Repeat the check when the slot migration has finished.",
        _ if out_of_files(error).is_some() => "Raise this process's limit of open files.",
        (_, Some(ErrorReply::UnknownCommand), None | Some(Step::FindingMaster)) => {
            "Check the scheme: redis+sentinel:// is required for sentinels, and does not work for other \
             servers."
        }
        (NoReplicas, Some(ErrorReply::CannotPersist), _) => {
            "Redis cannot write to its disk: its log says why."
        }
        (NoReplicas, ..) => {
            "The master has too few replicas to accept writes, which can happen after a failover. Start \
             the replicas, or lower min-replicas-to-write."
        }
        (ReadOnly, _, Some(Step::FindingMaster)) => {
            "Wait for the failover, or start one with SENTINEL FAILOVER."
        }
        (Server, _, Some(Step::SelectingDatabase | Step::FindingMaster)) => {
            "Check the scheme, the database and the master name of the URL."
        }
        (Connect | Timeout, ..) if error.to_string().contains(MAY_BE_DOWN) => {
            "Repeat the check after the failover. If none takes place, check the master and the network."
        }
        (Connect | Timeout | Protocol, ..) => {
            "Check the scheme, host and port of the URL, the network, and the servers behind a proxy."
        }
        (Auth, ..) => "Check the user and the password; special characters must be percent-encoded.",
        (Tls, ..) => "Check the certificates: guide/redis.md lists the settings for TLS.",
        (NoPermission, ..) => "Give the user the permissions that reference/operations.md lists.",
        (ReadOnly, ..) => "Use the address of the master instead of a replica.",
        (OutOfMemory, ..) => "Redis is out of memory: raise maxmemory, or give the server more memory.",
        _ => "Look up the kind of error in reference/troubleshooting.md.",
    }
}

/// One line of a [`Diagnosis`]. The wording is meant for human readers and may change between
/// versions.
#[derive(Clone, Debug)]
pub struct Finding {
    topic: &'static str,
    state: String,
    advice: Option<&'static str>,
}

impl Finding {
    pub(super) fn good(topic: &'static str, state: impl Into<String>) -> Self {
        Self { topic, state: state.into(), advice: None }
    }

    pub(super) fn weak(topic: &'static str, state: impl Into<String>, advice: &'static str) -> Self {
        Self { topic, state: state.into(), advice: Some(advice) }
    }

    /// What was examined, such as `watch` or `eviction`.
    pub fn topic(&self) -> &str {
        self.topic
    }

    /// The result for this topic, as text.
    pub fn state(&self) -> &str {
        &self.state
    }

    /// How to fix the problem, or `None` if there is no problem.
    pub fn advice(&self) -> Option<&str> {
        self.advice
    }
}

pub(super) fn tls(connector: &Connector) -> Finding {
    match connector.settings().map(|settings| settings.info.addr()) {
        Some(ConnectionAddr::TcpTls { insecure: true, .. }) => Finding::weak(
            "TLS",
            "on, but certificates are not verified (#insecure)",
            "An attacker on the network could read the password: remove #insecure, and set \
             `ca_certificates` if the server uses a private CA.",
        ),
        Some(ConnectionAddr::TcpTls { .. }) => Finding::good("TLS", "on"),
        Some(_) => Finding::good("TLS", "off"),
        None => Finding::good("TLS", "as in the pool"),
    }
}

/// Warns if the URL lists only one sentinel. The store follows the majority of the listed
/// sentinels. With only one address there is no cross-check, so a stale sentinel can direct some
/// processes to the wrong master.
pub(super) fn sentinels(router: &Router) -> Option<Finding> {
    let Router::Master(sentinels) = router else { return None };
    let names: BTreeSet<_> = sentinels.names().map(|name| name.to_ascii_lowercase()).collect();
    let advice = "If one sentinel names an outdated master, a lock can have two holders: \
        list each sentinel by its own address, as in redis+sentinel://host1,host2,host3/mymaster.";
    (names.len() == 1).then(|| Finding::weak("sentinels", "the URL names a single sentinel", advice))
}

pub(super) fn prefix(prefix: &[u8]) -> Option<Finding> {
    let advice = "Check the prefix for mistakes: instances share locks only if their prefixes are identical, \
         such as \"shop:prod:\".";
    Some(Finding::weak("prefix", prefix_problem(prefix)?, advice))
}

/// The topics of the startup check for which the store has logged a warning, so that each is logged
/// only once.
#[derive(Default)]
pub(super) struct Warned(Mutex<Vec<&'static str>>);

impl Warned {
    pub(super) fn has(&self, topic: &'static str) -> bool {
        self.0.lock().contains(&topic)
    }

    /// Logs a warning if `finding` describes a problem, at most once per topic. Does not warn that
    /// the server is a replica, because the connection handshake has already done so.
    pub(super) fn log(&self, finding: &Finding) {
        let Finding { topic, state, advice: Some(advice) } = finding.clone() else { return };
        let mut topics = self.0.lock();
        if advice != ON_REPLICA && !topics.contains(&topic) {
            topics.push(topic);
            drop(topics);
            log::write(move || {
                tracing::warn!(
                    topic,
                    state,
                    advice,
                    "Redis configuration problem (lock store has a weakness)"
                )
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::store::StoreErrorKind;

    #[test]
    fn troubleshooting_guide_lists_each_kind_of_store_error() {
        let rows = include_str!("../../../reference/troubleshooting.md").lines();
        let kinds: String = rows.filter_map(|row| row.strip_prefix('|')?.split('|').next()).collect();
        for kind in StoreErrorKind::ALL {
            assert!(kinds.contains(&format!("`{}`", kind.as_str())), "{kind:?}");
        }
    }
}
