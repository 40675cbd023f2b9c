//! When new work is delayed, because the server may have been restarted or replaced.
//!
//! After a restart or fail-over, the server may lack locks whose work still runs. Each process then
//! renews its held locks at once, and delays new work until the other processes have done the same.
//!
//! **The delay belongs to the connection that grants a lock.** A connection that was open before the
//! event still leads to the same server, so its grants are never delayed. A newer one may lead to a
//! successor. Its grants are delayed if there was [`Evidence`] before it was opened, **from the first
//! lock command that such a connection has executed, for 0.5 s.** Before that command, the server may
//! still load its data, and holders cannot notice their loss.
//!
//! The close of an idle connection is no evidence, because many providers close idle ones. The
//! documented permissions allow no `INFO`, and a marker key would survive in snapshots and replicas.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::clock::{Clock, Moment};
use crate::log;

/// A holder needs up to 250 ms to find the new master, and as long again to check its lock and stop
/// its handler.
const START_DELAY: Duration = Duration::from_millis(500);
/// How many addresses of one name are remembered. A load balancer has a few, and returns them by turns.
const MAX_ADDRESSES: usize = 16;

/// What suggests that newer connections may lead to another server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Evidence {
    /// The other end has closed a connection that was in use.
    Closed,
    /// A connection has left a command unanswered until its successor was open. That is all that a
    /// host shows which dies without closing anything. A long stall looks the same.
    Silent,
    /// The server is a replica now, or loads its data.
    RefusedWrite,
    RefusedConnection,
    /// A connection was closed, and its successor has no higher id. A server counts its connections
    /// from its start, so this shows a restart to a process that was idle.
    LowerId,
    OtherAddress,
    /// The sentinels or the cluster name this server instead of another one.
    Promoted,
}

impl Evidence {
    fn as_str(self) -> &'static str {
        match self {
            Self::Closed => "a connection was closed",
            Self::Silent => "a connection has stopped answering",
            Self::RefusedWrite => "a write was refused",
            Self::RefusedConnection => "a connection has failed",
            Self::LowerId => "its connection ids have started again",
            Self::OtherAddress => "its name has another address",
            Self::Promoted => "another server has become the master",
        }
    }
}

/// What the connections of one store know about its servers.
#[derive(Debug, Default)]
pub(crate) struct Replacements {
    /// The servers by their names. A store meets few in its life, so none is removed.
    servers: Mutex<HashMap<String, Arc<Server>>>,
    signals: Arc<Signals>,
}

/// What the engine reads, through a [`ServerMonitor`](crate::store::ServerMonitor).
#[derive(Debug, Default)]
struct Signals {
    /// The [`Moment`] from which work may start. Only an attempt on a delayed connection sets it, and
    /// each grant reads it. So a lock that is handed over within the process inherits the delay.
    work_starts_at: AtomicU64,
    /// Counts how often all held locks have to be renewed at once.
    rechecks: watch::Sender<u64>,
}

#[derive(Debug)]
pub(crate) struct Server {
    name: String,
    signals: Arc<Signals>,
    /// Whether `state` has a suspicion or a delay. Each reply reads this instead of locking the mutex.
    is_in_doubt: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Evidence after which no newer connection has executed a lock command yet.
    suspicion: Option<Suspicion>,
    delay: Option<Delay>,
    addresses: Vec<SocketAddr>,
    has_connected: bool,
    /// The server has refused a command because it was not ready, and no renewal has tried it since.
    was_not_ready: bool,
}

#[derive(Clone, Copy, Debug)]
struct Suspicion {
    /// Connections that were opened from this time on may lead to a successor.
    since: Moment,
    evidence: Evidence,
}

/// Locks from connections that were opened `since` then may be used from `until` on.
#[derive(Clone, Copy, Debug)]
struct Delay {
    since: Moment,
    until: Moment,
}

/// What a lock command can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Executed {
    /// The command may have granted a lock.
    Attempt,
    Other,
}

impl Replacements {
    pub(super) fn server(&self, name: String) -> Arc<Server> {
        let new = |name: &String| {
            let signals = Arc::clone(&self.signals);
            Arc::new(Server {
                name: name.clone(),
                signals,
                is_in_doubt: false.into(),
                state: Mutex::default(),
            })
        };
        Arc::clone(self.servers.lock().entry(name).or_insert_with_key(new))
    }

    /// For how long the work of a lock that was just granted has to wait. Usually zero.
    pub(crate) fn start_delay(&self) -> Duration {
        let until = Moment(self.signals.work_starts_at.load(Ordering::Acquire));
        // Most processes never have a delay, and need not read the clock.
        if until == Moment(0) { Duration::ZERO } else { until.since(Clock::system().now()) }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.signals.rechecks.subscribe()
    }
}

impl Server {
    /// Whether there is evidence, and no newer connection has executed a lock command yet.
    pub(crate) fn is_suspected(&self) -> bool {
        self.state.lock().suspicion.is_some()
    }

    /// Whether any part of the store has had a connection to this server.
    pub(crate) fn has_connected(&self) -> bool {
        self.state.lock().has_connected
    }

    pub(super) fn connected(&self) {
        self.state.lock().has_connected = true;
    }

    /// Notes evidence that concerns the connections which are opened from `since` on.
    pub(super) fn suspect(&self, since: Moment, evidence: Evidence) {
        let mut state = self.state.lock();
        if state.suspicion.is_none_or(|earlier| since < earlier.since) {
            state.suspicion = Some(Suspicion { since, evidence });
        }
        self.is_in_doubt.store(true, Ordering::Release);
    }

    /// Notes evidence that concerns all connections which are not open yet.
    pub(super) fn suspect_from_now(&self, evidence: Evidence) {
        self.suspect(Clock::system().now(), evidence);
    }

    /// The server's name has been resolved to these addresses.
    pub(super) fn resolved(&self, addresses: &[SocketAddr]) {
        let mut state = self.state.lock();
        let known = &mut state.addresses;
        let has_moved = !known.is_empty() && !addresses.iter().any(|address| known.contains(address));
        known.retain(|known| !addresses.contains(known));
        known.splice(..0, addresses.iter().copied());
        known.truncate(MAX_ADDRESSES);
        drop(state);
        if has_moved {
            self.suspect_from_now(Evidence::OtherAddress);
        }
    }

    /// The sentinels or the cluster name this server instead of another one.
    pub(crate) fn promoted(&self) {
        // All connections count, because one may have been opened while the server was a replica.
        self.suspect(Moment(0), Evidence::Promoted);
        self.request_recheck();
    }

    /// The server has executed a lock command on a connection that was opened at `opened_at`.
    #[inline]
    pub(super) fn executed(&self, opened_at: Moment, command: Executed) {
        if self.is_in_doubt.load(Ordering::Acquire) {
            self.apply_rule(opened_at, command);
        }
    }

    /// The rule of this module.
    #[cold]
    fn apply_rule(&self, opened_at: Moment, command: Executed) {
        let now = Clock::system().now();
        let mut state = self.state.lock();
        let running = state.delay.filter(|delay| now < delay.until);
        let confirmed = state.suspicion.take_if(|suspicion| opened_at >= suspicion.since);
        state.delay = match confirmed {
            Some(Suspicion { since, .. }) => {
                let since = running.map_or(since, |running| running.since.min(since));
                Some(Delay { since, until: now + START_DELAY })
            }
            None => running,
        };
        if let Some(delay) =
            state.delay.filter(|delay| opened_at >= delay.since && command == Executed::Attempt)
        {
            self.signals.work_starts_at.fetch_max(delay.until.0, Ordering::AcqRel);
        }
        self.is_in_doubt.store(state.suspicion.is_some() || state.delay.is_some(), Ordering::Release);
        drop(state);
        let Some(Suspicion { evidence, .. }) = confirmed else { return };
        self.request_recheck();
        // One replacement leaves evidence on each connection, and is logged once.
        if running.is_none() {
            let server = self.name.clone();
            log::write(move || {
                tracing::warn!(
                    server,
                    reason = evidence.as_str(),
                    delay = ?START_DELAY,
                    "lock store may have been replaced: held locks are checked, and new work waits"
                )
            });
        }
    }

    /// Makes the engine renew all its held locks at once. That alone delays no work, so it needs no evidence.
    pub(crate) fn request_recheck(&self) {
        self.signals.rechecks.send_modify(|count| *count += 1);
    }

    /// The server has refused a command, because it loads its data or has not taken over its role yet.
    pub(super) fn note_not_ready(&self) {
        let mut state = self.state.lock();
        state.was_not_ready |= state.suspicion.is_some();
    }

    /// If a suspected server was not ready, makes the engine repeat one failed renewal now. Its success
    /// starts the delay and renews all other locks. Their own retries could come after the delay has ended.
    pub(crate) fn retry_if_not_ready(&self) {
        if std::mem::take(&mut self.state.lock().was_not_ready) {
            self.signals.rechecks.send_modify(|_| ());
        }
    }
}
