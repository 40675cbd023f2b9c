//! Suspends the queue while Redis is overloaded.
//!
//! A turn through the queue costs Redis about ten scripts, and lasts several round trips. After a
//! stall or a burst, waiters for many keys can send enough scripts to make Redis slow. Turns then
//! take longer, so the queues never become empty, although Redis could easily serve the traffic.
//! Without the queue, each process passes a lock among its own waiters with one script per turn.
//!
//! **The store counts as overloaded while most refused attempts are slow, and many of them are in
//! flight, for many different keys.** No single sign is enough: the cost of one busy key is limited
//! however slow Redis is, and many busy keys are harmless while Redis keeps up. Timeouts extend such
//! a suspension, because too few replies arrive in a severe overload.
//!
//! **A jam needs less proof:** most refused attempts are slow, and those for several keys come from waiters
//! that have used up half of their time. A busy machine gets there at a low rate, because a key is idle
//! until the process with the offer is scheduled. After one hiccup, all waiters are then too old to
//! [poll](super::slowness), and the queue serves fewer requests than arrive. Their order is worth little by
//! then, since they are about to be refused.
//!
//! **Timeouts alone show only a stall, and suspend the queue until the first fast reply.** A busy
//! service needs that suspension, so that Redis finds cheap scripts when it continues. A service
//! with spare capacity gets a fast reply immediately, and a longer suspension would only let later
//! requests overtake its waiters until they are refused.

#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::slowness::{POLL_FOR, Timing};
use crate::clock::Moment;
use crate::key::LockKey;
use crate::log;
use crate::store::queue::QueueEntry;

/// A reply is slow if it takes this much longer than 1.5 times the network's latency. The factor
/// allows for the jitter of a distant network, and this margin for ordinary scheduling delays.
const SLOW_MARGIN: Duration = Duration::from_millis(10);
/// Attempts are judged in intervals of this length, and an overload needs two slow intervals in a
/// row. A short pause of Redis or of this process delays many replies too, but they arrive together.
const INTERVAL: Duration = Duration::from_millis(100);
/// Only a failed attempt starts an interval. Intervals that end further apart are not in a row.
const LONGEST_GAP: Duration = Duration::from_secs(1);
/// How many different keys need a slow attempt in an interval.
const MANY_KEYS: usize = 8;
/// How many different keys need a slow attempt of an [old waiter](is_old) in an interval. With
/// fewer, a quiet process could leave the queue that protects it from busy ones.
const JAMMED_KEYS: usize = 4;
/// How many attempts must be delayed concurrently, on average over an interval. With fewer, the cause
/// is another client or an unsteady network. A suspension would not cure that, and its loss of order
/// would make more requests wait until they are refused.
const MANY_ATTEMPTS: u32 = 15;
/// How long the queue stays suspended after the last slow interval. The waiters that an overload
/// leaves behind need this time to finish, or they would cause the next one.
const SUSPEND_FOR: Duration = Duration::from_secs(2);
const LOG_EVERY: Duration = Duration::from_mins(1);

#[derive(Default)]
pub(super) struct Overload {
    /// The [`Moment`] until which an overload suspends the queue. Zero before the first overload.
    until: AtomicU64,
    /// The [`Moment`] until which a stall suspends the queue. A fast reply resets it to zero.
    stalled_until: AtomicU64,
    /// Whether an attempt has timed out since the last fast reply. With this flag, the replies of a
    /// healthy store do not need the mutex.
    has_timeouts: AtomicBool,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The refusals, and the timeouts during an overload.
    overload: Detector,
    /// The timeouts since the last fast reply. They have intervals of their own, or the late replies
    /// of every stall would be the second slow interval of an overload.
    stall: Detector,
    /// The earliest time for the next log line.
    log_from: Moment,
}

/// Looks for two slow intervals in a row.
#[derive(Default)]
struct Detector {
    interval: Interval,
    /// When the interval before `interval` ended, if it was slow.
    was_slow_until: Option<Moment>,
}

/// The failed attempts of one [`INTERVAL`].
#[derive(Default)]
struct Interval {
    ends: Moment,
    fast: u32,
    slow: u32,
    /// The total time of the slow attempts that the network does not explain.
    delay: Duration,
    slow_keys: Keys<MANY_KEYS>,
    /// The keys of the slow attempts of old waiters.
    jammed_keys: Keys<JAMMED_KEYS>,
}

/// Finds out whether there are `N` different keys.
#[derive(Default)]
struct Keys<const N: usize>(Vec<LockKey>);

impl<const N: usize> Keys<N> {
    fn add(&mut self, key: &LockKey) {
        if !self.are_enough() && !self.0.contains(key) {
            self.0.push(key.clone());
        }
    }

    fn are_enough(&self) -> bool {
        self.0.len() == N
    }
}

fn is_slow(timing: Timing) -> bool {
    timing.exceeds_network_by(SLOW_MARGIN)
}

/// Whether `waiter` has used up half of its time. A caller with a very short `max_wait` gets there without
/// any jam.
fn is_old(waiter: &QueueEntry) -> bool {
    waiter.waited >= waiter.left.max(POLL_FOR)
}

impl Interval {
    fn add_slow(&mut self, key: &LockKey, delay: Duration) {
        self.slow += 1;
        self.delay = self.delay.saturating_add(delay);
        self.slow_keys.add(key);
    }

    fn is_slow(&self) -> bool {
        let is_flooded = self.delay >= INTERVAL * MANY_ATTEMPTS && self.slow_keys.are_enough();
        self.slow > self.fast && (is_flooded || self.jammed_keys.are_enough())
    }
}

impl Detector {
    /// If the current interval has ended, judges it and starts the next one. Sets `until` to the end
    /// of the suspension if that interval was the second slow one in a row.
    fn advance(&mut self, now: Moment, until: &AtomicU64) {
        if now < self.interval.ends {
            return;
        }
        let next = Interval { ends: now + INTERVAL, ..Interval::default() };
        let ended = std::mem::replace(&mut self.interval, next);
        let follows_slow = self.was_slow_until.is_some_and(|at| ended.ends.since(at) <= LONGEST_GAP);
        if ended.is_slow() && follows_slow {
            until.store((ended.ends + SUSPEND_FOR).0, Ordering::Relaxed);
        }
        self.was_slow_until = ended.is_slow().then_some(ended.ends);
    }

    fn has_slow_interval(&self) -> bool {
        self.was_slow_until.is_some() || self.interval.is_slow()
    }
}

impl Overload {
    /// Whether an overload or a stall suspends the queue. Calls `now` only during a stall or after a
    /// first overload, so that a healthy store reads no clock.
    pub(super) fn is_active(&self, now: impl FnOnce() -> Moment) -> bool {
        let until = self.until.load(Ordering::Relaxed).max(self.stalled_until.load(Ordering::Relaxed));
        until != 0 && now() < Moment(until)
    }

    /// Whether slow refusals have suspended the queue, and not only timeouts.
    pub(super) fn is_confirmed(&self, now: Moment) -> bool {
        now < Moment(self.until.load(Ordering::Relaxed))
    }

    /// Whether the latest attempts were slow for many keys, even if not yet for long enough to
    /// suspend the queue.
    pub(super) fn is_suspected(&self) -> bool {
        let state = self.state.lock();
        state.overload.has_slow_interval() || state.stall.has_slow_interval()
    }

    /// Records the reply to an attempt, whatever its result. A fast reply ends a stall.
    pub(super) fn note_reply(&self, timing: Timing) {
        if self.has_timeouts.load(Ordering::Relaxed) && !is_slow(timing) {
            let mut state = self.state.lock();
            state.stall = Detector::default();
            self.stalled_until.store(0, Ordering::Relaxed);
            self.has_timeouts.store(false, Ordering::Relaxed);
        }
    }

    /// Records an attempt that found `key` held, with or without the queue. Slow refusals without
    /// the queue extend the suspension, so a lasting overload is not made worse every few seconds.
    pub(super) fn note_refusal(&self, key: &LockKey, waiter: &QueueEntry, timing: Timing, now: Moment) {
        self.note_reply(timing);
        let mut state = self.state.lock();
        state.overload.advance(now, &self.until);
        if is_slow(timing) {
            state.overload.interval.add_slow(key, timing.took - timing.network);
            if is_old(waiter) {
                state.overload.interval.jammed_keys.add(key);
            }
        } else {
            state.overload.interval.fast += 1;
        }
        // Only a refusal writes the line, because the suspension changes nothing for free keys.
        if now >= state.log_from && self.is_confirmed(now) {
            state.log_from = now + LOG_EVERY;
            drop(state);
            log::write(move || {
                tracing::warn!(
                    "lock queue suspended, because Redis, the network or this process is overloaded: locks \
                     still work, but waiters may run out of order until replies are fast again"
                )
            });
        }
    }

    /// Records an attempt that got no reply within `timeout`.
    pub(super) fn note_timeout(&self, key: &LockKey, timeout: Duration, now: Moment) {
        let mut state = self.state.lock();
        self.has_timeouts.store(true, Ordering::Relaxed);
        state.stall.advance(now, &self.stalled_until);
        state.stall.interval.add_slow(key, timeout);
        if self.is_confirmed(now) {
            state.overload.advance(now, &self.until);
            state.overload.interval.add_slow(key, timeout);
        }
    }
}
