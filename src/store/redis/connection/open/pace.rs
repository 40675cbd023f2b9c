//! Decides when a store's reconnects to one server start extra handshakes, and how long each is kept.
//!
//! A handshake costs a TLS server CPU time even if the client has given it up. If each reconnect
//! had a timer of its own, a fleet could keep a server that is back from a stall too busy to reply
//! in time, which starts more reconnects. The reconnects therefore share *rounds*: in each, one of
//! them looks for a new master. The others follow when a handshake has succeeded.
//!
//! No reconnect waits for another one to act, because the other one's runtime may be blocked.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::sleep;

use crate::clock::{Clock, Moment};

/// The interval between rounds.
///
/// If the store has never connected, the interval doubles twice, to 1 s. Once it has connected, the
/// interval is at least twice the duration of its fastest handshake.
const INTERVAL: Duration = Duration::from_millis(250);
/// The longest wait before a reconnect follows the success of another one. If a store starts while its
/// server is silent, that whole silence counts as its fastest handshake until a faster one succeeds
/// (see `timing.rs`). The interval is then many seconds long, and requests would have to borrow a
/// connection for that time.
const MAX_FOLLOW_UP_WAIT: Duration = Duration::from_secs(1);
/// How long the other reconnects leave a round to the one that is first in line.
const HEAD_START: Duration = Duration::from_millis(100);
/// A server that answers late is overloaded, not silent, and more handshakes would keep it so. For
/// this long after a late reply, rounds are this far apart. A longer time would delay holders if that
/// server goes silent and is replaced.
const WHEN_SLOW: Duration = Duration::from_secs(1);
/// How many handshakes that were started in a round run at a time. `MAX_SPARE` has the resulting
/// number of connections.
const SLOTS: usize = 5;
const SHORT_SLOT: usize = 0;
/// How long there is no round after a server reported its connection limit. A round could cancel the
/// handshake that has the last free connection, so this is as long as any slot keeps one.
const PAUSE_WHEN_FULL: Duration = Duration::from_secs(2);

/// The slot for the handshake of this `round`. The handshake that is in that slot is cancelled.
///
/// Odd rounds share `SHORT_SLOT`, so their handshakes are kept for 0.5 s. Even rounds rotate through
/// the other slots, so theirs are kept for 2 s. If a new master needs less than 2 s, a handshake that
/// is kept long enough starts within 0.5 s, which is how long other processes delay their work.
fn slot(round: usize) -> usize {
    if round % 2 == 1 { SHORT_SLOT } else { 1 + round / 2 % (SLOTS - 1) }
}

/// What a reconnect knows about its server and its own purpose. These can change while it waits.
#[derive(Clone, Copy, Debug)]
pub(super) struct Conditions {
    /// The result of `Connector::usual_handshake`.
    pub(super) usual_handshake: Duration,
    /// The latest `Link::late_reply_at` of the open connections to the server.
    pub(super) late_reply_at: Option<Moment>,
    /// Whether held locks are checked on the new connection. Such a reconnect is first in line, so
    /// that a holder needs one handshake to find a new master, like any other process, and not two.
    pub(super) checks_held_locks: bool,
}

/// The state that all of a store's reconnects to one server share.
pub(super) struct Pace {
    clock: Clock,
    state: Mutex<State>,
    /// Of the handshakes that have succeeded, the one that began last.
    success: watch::Sender<Success>,
}

#[derive(Default)]
struct State {
    /// The running reconnects. The one that has waited longest for a round comes first.
    line: Vec<InLine>,
    joined: u64,
    rounds: usize,
    last_round_at: Moment,
    paused_until: Moment,
    late_tls_reply_at: Option<Moment>,
    slots: [Slot; SLOTS],
}

struct InLine {
    id: u64,
    checks_held_locks: bool,
}

#[derive(Clone, Copy, Default)]
struct Success {
    began: Moment,
    ended: Moment,
}

/// Room for one extra handshake.
#[derive(Default)]
struct Slot(Option<oneshot::Sender<()>>);

impl Slot {
    /// Cancels the handshake in this slot. Returns [`Start::cancelled`] for the next one.
    fn take_over(&mut self) -> oneshot::Receiver<()> {
        let (keep, cancelled) = oneshot::channel();
        self.0 = Some(keep);
        cancelled
    }

    fn is_in_use(&self) -> bool {
        self.0.as_ref().is_some_and(|keep| !keep.is_closed())
    }
}

/// The permission to start an extra handshake now.
pub(super) struct Start {
    /// How many rounds the store has had since this reconnect began.
    pub(super) rounds: usize,
    pub(super) began: Moment,
    /// Resolves when a newer handshake has taken the slot.
    pub(super) cancelled: oneshot::Receiver<()>,
}

/// One reconnect's share in a [`Pace`]. Dropping the value leaves the line.
pub(super) struct Reconnect {
    pace: Arc<Pace>,
    id: u64,
    rounds_before: usize,
    /// When this reconnect's newest handshake began.
    pub(super) newest: Moment,
    /// Like `newest`, but without the handshakes in `SHORT_SLOT`, which a slow master cannot complete.
    newest_kept: Moment,
    success: watch::Receiver<Success>,
    /// The slot for the handshake that follows the success of another reconnect.
    follow_up: Slot,
}

impl Pace {
    pub(super) fn new(clock: Clock) -> Arc<Self> {
        Arc::new(Self { clock, state: Mutex::default(), success: watch::Sender::default() })
    }

    /// Records that the server needed `took` for the TLS part of a handshake. Redis can accept new
    /// connections for seconds before it answers a command, so this shows an overload first.
    #[cfg(any(feature = "tls-rustls-ring", feature = "tls-rustls-aws-lc"))]
    pub(super) fn tls_finished(&self, took: Duration, usual_handshake: Duration) {
        if took > INTERVAL.max(usual_handshake) {
            self.state.lock().late_tls_reply_at = Some(self.clock.now());
        }
    }

    /// Adds a reconnect that starts its first handshake now. That handshake needs no round.
    pub(super) fn join(self: &Arc<Self>) -> Reconnect {
        let mut state = self.state.lock();
        state.joined += 1;
        let (id, now) = (state.joined, self.clock.now());
        state.line.push(InLine { id, checks_held_locks: false });
        Reconnect {
            pace: Arc::clone(self),
            id,
            rounds_before: state.rounds,
            newest: now,
            newest_kept: now,
            success: self.success.subscribe(),
            follow_up: Slot::default(),
        }
    }
}

impl Reconnect {
    /// Waits until this reconnect may start another handshake. Cancel safe.
    pub(super) async fn next_start(&mut self, conditions: impl Fn() -> Conditions) -> Start {
        loop {
            match self.try_start(conditions()) {
                Ok(start) => return start,
                Err(wait) => tokio::select! {
                    () = sleep(wait) => {}
                    _ = self.success.changed() => {}
                },
            }
        }
    }

    /// Returns the permission to start a handshake, or the time after which to ask again.
    fn try_start(&mut self, conditions: Conditions) -> Result<Start, Duration> {
        let success = *self.success.borrow_and_update();
        let mut state = self.pace.state.lock();
        let now = self.pace.clock.now();
        for own in state.line.iter_mut().filter(|other| other.id == self.id) {
            own.checks_held_locks = conditions.checks_held_locks;
        }
        let rounds = state.rounds - self.rounds_before;
        let interval = match conditions.usual_handshake {
            Duration::ZERO => INTERVAL * (1 << rounds.min(2)),
            usual => INTERVAL.max(usual),
        };

        // A newer handshake than any of ours has succeeded, so ours may hang on the old master.
        // If open connections get late replies, that master is alive, and ours only wait in its queue.
        let is_alive = conditions.late_reply_at.is_some_and(|at| now < at + WHEN_SLOW);
        if self.newest_kept < success.began && !is_alive {
            wait_until(self.newest + interval.min(MAX_FOLLOW_UP_WAIT), now)?;
            // All reconnects that follow this success count as having started together. Otherwise the
            // fastest of them would make the others cancel handshakes that are about to succeed.
            (self.newest, self.newest_kept) = (now, success.ended);
            return Ok(Start { rounds, began: success.ended, cancelled: self.follow_up.take_over() });
        }

        let previous = state.last_round_at.max(self.newest);
        let mut due = state.paused_until.max(previous + interval);
        if let Some(late_reply_at) = conditions.late_reply_at.max(state.late_tls_reply_at) {
            due = due.max(previous.min(late_reply_at) + WHEN_SLOW);
        }
        let first = state.line.iter().find(|other| other.checks_held_locks).or(state.line.first());
        let is_first = first.is_some_and(|first| first.id == self.id);
        wait_until(if is_first { due } else { due + HEAD_START }, now)?;

        state.line.sort_by_key(|other| other.id == self.id);
        state.rounds += 1;
        (state.last_round_at, self.newest) = (now, now);
        let slot = slot(state.rounds);
        if slot != SHORT_SLOT {
            self.newest_kept = now;
        }
        Ok(Start { rounds: rounds + 1, began: now, cancelled: state.slots[slot].take_over() })
    }

    /// Makes the other reconnects follow a handshake that `began` later than all of theirs.
    pub(super) fn succeeded(&self, began: Moment) {
        let ended = self.pace.clock.now();
        self.pace.success.send_modify(|newest| {
            if newest.began < began {
                *newest = Success { began, ended };
            }
        });
    }

    /// Pauses the rounds of all reconnects, because the server has reported its connection limit.
    pub(super) fn server_is_full(&self, usual_handshake: Duration) {
        self.pace.state.lock().paused_until = self.pace.clock.now() + PAUSE_WHEN_FULL.max(usual_handshake);
    }

    /// Whether an extra handshake of this reconnect is running, or one from any round.
    pub(super) fn sees_extra_handshakes(&self) -> bool {
        self.follow_up.is_in_use() || self.pace.state.lock().slots.iter().any(Slot::is_in_use)
    }
}

impl Drop for Reconnect {
    fn drop(&mut self) {
        self.pace.state.lock().line.retain(|other| other.id != self.id);
    }
}

/// Fails with the remaining time if `due` is still ahead.
fn wait_until(due: Moment, now: Moment) -> Result<(), Duration> {
    if now < due { Err(due.since(now)) } else { Ok(()) }
}
