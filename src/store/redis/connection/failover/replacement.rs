//! Decides when the *start delay* applies: work under a newly acquired lock waits, because the
//! server may have been restarted or replaced.
//!
//! After a restart or failover, the server may have lost locks whose holders are still running, and
//! could grant them a second time. Each process therefore renews its held locks immediately, to
//! find the lost ones. It also delays work under newly granted locks, so that other processes have
//! time to do the same.
//!
//! **Only a connection that may reach a new server triggers a start delay:** either one opened
//! after a [`FailoverSign`], or any connection to a promoted replica. Other connections still reach
//! the old server.
//!
//! The delay lasts **0.5 s from the first lock command executed on such a connection.** Counting
//! from an earlier point would be unsafe, because holders cannot detect lost locks while the server
//! is still loading its data. If such a connection executes an acquire attempt during the delay,
//! work under all of the store's new locks waits until the delay ends.
//!
//! A connection can reach the new server before any sign of a failover is noticed, so its first
//! attempt to acquire a lock triggers an additional check, see
//! [`first_attempt`](super::first_attempt).
//!
//! A closed idle connection is not a sign of a failover, because many hosting providers close idle
//! connections. A standby instance, whose connection may be idle, could therefore miss a failover,
//! so it uses a separate rule: see [`standby_start_delay`].
//!
//! A new process has seen no sign, so it relies on the uptime in the `INFO` that the store reads at
//! its start: see [`Server::note_uptime`]. That cannot replace the signs, because a server may forbid
//! `INFO`, and a promoted replica has a long uptime. A marker key would not disappear either, because
//! snapshots and replicas preserve it.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::clock::{Clock, Moment};
use crate::log;
use crate::store::StoreError;
use crate::store::redis::connection::latency::Latency;

/// How long new work waits after a server may have been replaced, so that holders of lost locks can
/// stop first. A holder needs up to 250 ms to find the new master, and as long again to check its
/// lock and stop its handler.
const START_DELAY: Duration = Duration::from_millis(500);
/// Up to this `uptime_in_seconds`, a server may have started less than [`START_DELAY`] ago. Redis
/// subtracts two times in whole seconds, so it can report 1 just after its start.
const UPTIME_AFTER_RESTART: i64 = 1;
/// A cluster's master refuses locks for this many seconds after its start, so holders find their losses later.
const CLUSTER_WARM_UP: i64 = 2;
/// How many IP addresses are remembered for one host name. A load balancer rotates through several
/// addresses, and that must not be mistaken for a move to another server.
const MAX_ADDRESSES: usize = 16;
/// A time before any connection was opened. Passing it as `since` to `Server::suspect` marks all
/// connections as possibly reaching a new server.
const EVERY_CONNECTION: Moment = Moment::ORIGIN;

/// An observation which suggests that the server was restarted or replaced, so that newer
/// connections may lead to a server without our locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FailoverSign {
    /// The server closed a connection that was in use, not idle.
    Closed,
    /// A command is still unanswered on one connection, although a newer connection works. If a
    /// host dies without closing its connections, this is the only symptom. A long network stall
    /// can also trigger this sign.
    Silent,
    /// The server refused a write, because it became a replica or is loading its data. Or it was not
    /// ready for the first lock command of a connection, as a cluster's master is for 2 s after its start.
    RefusedWrite,
    RefusedConnection,
    /// After a reconnect, the server assigned a connection id no higher than the previous one. Ids
    /// start over when a server restarts, so even an idle process can detect a restart this way.
    LowerId,
    OtherAddress,
    /// The sentinels or the cluster report that this server has replaced another one as master.
    Promoted,
}

impl FailoverSign {
    fn as_str(self) -> &'static str {
        match self {
            Self::Closed => "a connection was closed",
            Self::Silent => "a connection has stopped answering",
            Self::RefusedWrite => "a write was refused",
            Self::RefusedConnection => "a connection has failed",
            Self::LowerId => "the server's client IDs were reset",
            Self::OtherAddress => "DNS returned a new address",
            Self::Promoted => "another server has become the master",
        }
    }
}

/// Tracks for each server of a store whether it may have been restarted or replaced. All
/// connections of the store share it.
#[derive(Debug, Default)]
pub(crate) struct Replacements {
    /// The state of each server, by its name. Entries are never removed, because a store uses only
    /// a few servers in its lifetime.
    servers: Mutex<HashMap<String, Arc<Server>>>,
    signals: Arc<Signals>,
}

/// The values that the lock engine reads, through a [`ServerMonitor`](crate::store::ServerMonitor),
/// to delay new work and to renew held locks after a restart or failover.
#[derive(Debug, Default)]
struct Signals {
    /// The [`Moment`] until which work under newly acquired locks must wait, so that holders of
    /// locks lost in a failover can stop first. Set only when a possibly replaced server executes
    /// an acquire attempt, or a server reports that it has just started. The wait also applies to locks
    /// passed between tasks of this process.
    work_starts_at: AtomicU64,
    /// Tells the lock engine to renew held locks, which reveals whether they still exist. The
    /// channel carries two signals. An incremented value means "renew every lock now". A
    /// notification with an unchanged value means "retry one failed renewal".
    rechecks: watch::Sender<u64>,
}

#[derive(Debug)]
pub(crate) struct Server {
    name: String,
    pub(crate) latency: Latency,
    signals: Arc<Signals>,
    /// Whether `state.suspicion` or `state.delay` is set. `executed` reads this flag after each
    /// lock command, so that it need not lock `state` in the usual case, in which neither is set.
    is_in_doubt: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// Set while the store suspects a restart or failover, but has not used the new server yet.
    /// Once a lock command succeeds on a connection that may reach the new server, this field is
    /// cleared and `delay` is set.
    suspicion: Option<Suspicion>,
    delay: Option<Delay>,
    addresses: Vec<SocketAddr>,
    has_connected: bool,
    /// The error of the latest attempt to connect. A command that borrows a connection instead
    /// succeeds, and never sees this error.
    connect_error: Option<StoreError>,
    /// Set if the server rejects a command as not ready (for example, while loading its data)
    /// during a suspected failover. `retry_if_not_ready` clears the flag and makes the engine retry
    /// one failed renewal to probe the server.
    was_not_ready: bool,
}

#[derive(Clone, Copy, Debug)]
struct Suspicion {
    /// Connections that were opened at or after this time may lead to a new server.
    since: Moment,
    evidence: FailoverSign,
}

/// The period after a suspected failover in which holders of lost locks may still be running.
///
/// Connections opened at or after `since` may reach the new server. If one of them executes an
/// acquire attempt before `until`, work under all newly acquired locks is postponed to `until`.
#[derive(Clone, Copy, Debug)]
struct Delay {
    since: Moment,
    until: Moment,
}

/// The kind of lock command that a server executed. Only an acquire attempt can lead to new work,
/// which may have to be delayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Executed {
    /// An acquire attempt, which may have granted a lock.
    Attempt,
    Other,
}

/// Returns how long a standby must wait before it starts work. A standby is a caller that first
/// found the lock held (at `found_held_at`), and has now acquired it.
///
/// If the store reconnected in between, the lock may have been lost in a failover instead of
/// released, and its previous holder may still be running. `first_attempt_at` is when the current
/// connection completed its first acquire attempt, so a value after `found_held_at` indicates such
/// a reconnect.
pub(crate) fn standby_start_delay(found_held_at: Moment, first_attempt_at: Moment) -> Duration {
    if first_attempt_at > found_held_at {
        (first_attempt_at + START_DELAY).since(Clock::system().now())
    } else {
        Duration::ZERO
    }
}

impl Replacements {
    pub(crate) fn server(&self, name: String) -> Arc<Server> {
        let new = |name: &String| {
            let signals = Arc::clone(&self.signals);
            Arc::new(Server {
                name: name.clone(),
                latency: Latency::default(),
                signals,
                is_in_doubt: false.into(),
                state: Mutex::default(),
            })
        };
        Arc::clone(self.servers.lock().entry(name).or_insert_with_key(new))
    }

    /// How long work under a lock that was just granted has to wait, so that earlier holders can
    /// notice a loss. Zero unless a server may just have been replaced.
    pub(crate) fn start_delay(&self) -> Duration {
        let until = Moment(self.signals.work_starts_at.load(Ordering::Acquire));
        // Fast path: skip reading the clock if no start delay was ever set, as in most processes.
        if until == Moment::ORIGIN { Duration::ZERO } else { until.since(Clock::system().now()) }
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.signals.rechecks.subscribe()
    }
}

impl Server {
    /// Whether the store suspects a restart or failover. The suspicion ends once a lock command
    /// succeeds on a connection that may reach the new server.
    pub(crate) fn is_suspected(&self) -> bool {
        self.state.lock().suspicion.is_some()
    }

    /// Whether the store has ever connected to this server, for any purpose.
    pub(crate) fn has_connected(&self) -> bool {
        self.state.lock().has_connected
    }

    pub(crate) fn connected(&self) {
        let mut state = self.state.lock();
        (state.has_connected, state.connect_error) = (true, None);
    }

    pub(crate) fn failed_to_connect(&self, error: &StoreError) {
        self.state.lock().connect_error = Some(error.clone());
    }

    pub(crate) fn connect_error(&self) -> Option<StoreError> {
        self.state.lock().connect_error.clone()
    }

    /// Records a sign that the server was replaced, so that connections opened at or after `since`
    /// may reach a new server. If a sign is already recorded, the one with the earlier `since`
    /// wins.
    pub(crate) fn suspect(&self, since: Moment, evidence: FailoverSign) {
        let mut state = self.state.lock();
        if state.suspicion.is_none_or(|earlier| since < earlier.since) {
            state.suspicion = Some(Suspicion { since, evidence });
        }
        self.is_in_doubt.store(true, Ordering::Release);
    }

    /// Extends a known failover to a connection that was opened at `opened_at`, and to all newer
    /// ones, so that work under their locks is delayed too. Returns `true` if a failover is
    /// suspected or its start delay is still running. Otherwise, does nothing and returns `false`.
    ///
    /// Call this on a connection's first acquire attempt, because the connection may have reached
    /// the new server before the store noticed the failover.
    pub(crate) fn extend_suspicion(&self, opened_at: Moment) -> bool {
        let now = Clock::system().now();
        let State { suspicion, delay, .. } = &mut *self.state.lock();
        let since = match (suspicion, delay) {
            (Some(suspicion), _) => &mut suspicion.since,
            (None, Some(delay)) if now < delay.until => &mut delay.since,
            _ => return false,
        };
        *since = opened_at.min(*since);
        true
    }

    /// Records a sign that the server was replaced. It affects only connections that are opened
    /// from now on, because open ones still lead to the old server.
    pub(crate) fn suspect_from_now(&self, evidence: FailoverSign) {
        self.suspect(Clock::system().now(), evidence);
    }

    /// Records the addresses that DNS returned for the server's name. If none of them was seen
    /// before, the name may lead to another server now, and the server is marked as possibly
    /// replaced.
    pub(crate) fn resolved(&self, addresses: &[SocketAddr]) {
        let mut state = self.state.lock();
        let known = &mut state.addresses;
        let has_moved = !known.is_empty() && !addresses.iter().any(|address| known.contains(address));
        known.retain(|known| !addresses.contains(known));
        known.splice(..0, addresses.iter().copied());
        known.truncate(MAX_ADDRESSES);
        drop(state);
        if has_moved {
            self.suspect_from_now(FailoverSign::OtherAddress);
        }
    }

    /// Records that Sentinel or the cluster promoted this server to master. Some locks may not have
    /// been replicated to it, so new work is delayed and all held locks are renewed immediately.
    pub(crate) fn promoted(&self) {
        // Connections opened while the server was still a replica now reach the new master too.
        self.suspect(EVERY_CONNECTION, FailoverSign::Promoted);
        self.request_recheck();
    }

    /// Delays new work if the server has just started, because another process may still be running
    /// under a lock of its predecessor. This logs no warning, because a first start looks the same.
    pub(crate) fn note_uptime(&self, seconds: i64, is_in_cluster: bool) {
        if seconds <= UPTIME_AFTER_RESTART + if is_in_cluster { CLUSTER_WARM_UP } else { 0 } {
            let until = Clock::system().now() + START_DELAY;
            self.signals.work_starts_at.fetch_max(until.0, Ordering::AcqRel);
        }
    }

    /// Called after each lock command that the server executed, on a connection that was opened at
    /// `opened_at`. Does nothing in the usual case. If the server may have been replaced,
    /// `update_start_delay` decides whether new work has to wait.
    #[inline]
    pub(crate) fn executed(&self, opened_at: Moment, command: Executed) {
        if self.is_in_doubt.load(Ordering::Acquire) {
            self.update_start_delay(opened_at, command);
        }
    }

    /// Decides whether new work has to wait after a suspected failover. Only commands on
    /// connections that may reach the new server count.
    ///
    /// The first such command triggers a renewal of all held locks, and opens a window of
    /// `START_DELAY`. An acquire attempt within that window makes new work wait until the window
    /// ends. For example, after a renewal at 0 ms and an acquire at 200 ms, work starts at 500 ms.
    #[cold]
    fn update_start_delay(&self, opened_at: Moment, command: Executed) {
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
        // Warn only if no start delay was running yet. One restart is noticed on each connection of
        // the store, and would otherwise be logged several times.
        if running.is_none() {
            let server = self.name.clone();
            log::write(move || {
                tracing::warn!(
                    server,
                    reason = evidence.as_str(),
                    delay = ?START_DELAY,
                    "lock store may have been replaced by a restart or failover: verifying held locks, and \
                     briefly delaying new ones"
                )
            });
        }
    }

    /// Makes the engine renew all its held locks immediately, to find out whether they still exist.
    /// This delays no work, so callers may use it without any sign of a failover.
    pub(crate) fn request_recheck(&self) {
        self.signals.rechecks.send_modify(|count| *count += 1);
    }

    /// Records that the server rejected a command as not ready, so that `retry_if_not_ready` will
    /// retry a renewal. Has no effect unless a failover is suspected. A server is not ready if it
    /// is loading data, lacks replicas or cannot save to disk, or if its cluster is down.
    pub(crate) fn note_not_ready(&self) {
        let mut state = self.state.lock();
        state.was_not_ready |= state.suspicion.is_some();
    }

    /// Probes a server that was not ready after a suspected failover, by making the engine retry
    /// one failed renewal. Does nothing unless `note_not_ready` has recorded a rejection since the
    /// last call.
    ///
    /// Once the server executes the renewal, the engine renews all other locks and finds the lost
    /// ones. The next scheduled renewal could be too late for that: another process may already be
    /// working under a lost lock by then.
    pub(crate) fn retry_if_not_ready(&self) {
        if std::mem::take(&mut self.state.lock().was_not_ready) {
            self.signals.rechecks.send_modify(|_| ());
        }
    }
}
