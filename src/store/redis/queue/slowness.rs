//! Lets the waiters of a slow process poll before they queue.
//!
//! A turn through the queue costs about ten scripts and several wakeups, and the lock is idle until the
//! process with the offer is scheduled. If CPU time is short, turns therefore take longer, more requests
//! wait, and those need more CPU time. Polls end that jam: they are cheap, and a free lock goes to a
//! process that is running.
//!
//! **Late replies show the lack of CPU time,** in Redis as well as here, because a process that was not
//! scheduled reads its replies late. One delay is not enough. A short pause happens on a healthy machine
//! too, and a process that is almost idle rarely meets two.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::clock::Moment;
use crate::store::queue::QueueEntry;

/// A reply is late if it takes this much longer than 1.5 times the network's latency.
const LATE_MARGIN: Duration = Duration::from_millis(15);
/// A process is slow for this long after a delay that followed another one within this time.
const SLOW_FOR: Duration = Duration::from_secs(2);
/// After this wait, a request joins the queue with its time of arrival, so that it cannot starve. It
/// also joins if it has less than this time left. With 100 ms, the waiters in the queue still jam it.
pub(super) const POLL_FOR: Duration = Duration::from_millis(250);

/// How long an attempt took, and how much of that time the network explains.
#[derive(Clone, Copy)]
pub(super) struct Timing {
    pub(super) took: Duration,
    pub(super) network: Duration,
}

impl Timing {
    pub(super) fn exceeds_network_by(self, margin: Duration) -> bool {
        self.took > self.network * 3 / 2 + margin
    }
}

/// A race between two replies can lose one of them, which the next late reply repairs.
#[derive(Default)]
pub(super) struct Slowness {
    /// The [`Moment`] until which another delay makes the process slow.
    suspected_until: AtomicU64,
    /// The [`Moment`] until which the process is slow.
    slow_until: AtomicU64,
}

impl Slowness {
    /// Records the reply to an attempt, which has arrived at `now`.
    pub(super) fn note_reply(&self, timing: Timing, now: Moment) {
        if !timing.exceeds_network_by(LATE_MARGIN) {
            return;
        }
        let (suspected_until, until) = (Moment(self.suspected_until.load(Ordering::Relaxed)), now + SLOW_FOR);
        // One pause delays all commands in flight, so those count once.
        let was_sent_before_last_delay = until.since(suspected_until) < timing.took;
        if was_sent_before_last_delay {
            return;
        }
        self.suspected_until.store(until.0, Ordering::Relaxed);
        if now < suspected_until {
            self.slow_until.store(until.0, Ordering::Relaxed);
        }
    }

    /// Whether `waiter` polls instead of joining the queue.
    ///
    /// A waiter that holds a lock never does. A poll hardly ever wins a key that another process hands over
    /// among its own requests, so that waiter would keep its lock for [`POLL_FOR`] longer.
    pub(super) fn polls(&self, waiter: &QueueEntry, now: Moment) -> bool {
        let is_slow = now < Moment(self.slow_until.load(Ordering::Relaxed));
        let has_time = waiter.waited < POLL_FOR && waiter.left >= POLL_FOR;
        is_slow && has_time && !waiter.holds_a_lock
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn at(millis: u64) -> Moment {
        Moment::ORIGIN + ms(millis)
    }

    const NEW: QueueEntry = QueueEntry {
        waited: Duration::ZERO,
        left: ms(1000),
        interval: Duration::ZERO,
        is_queued: false,
        is_unknown_to_store: true,
        holds_a_lock: false,
    };

    /// Each reply is its time of arrival, and how long it took.
    fn after(network: u64, replies: &[(u64, u64)]) -> Slowness {
        let slowness = Slowness::default();
        for &(arrived, took) in replies {
            slowness.note_reply(Timing { took: ms(took), network: ms(network) }, at(arrived));
        }
        slowness
    }

    #[test]
    fn process_is_slow_only_after_two_separate_delays_within_2_s() {
        for (network, replies, is_slow) in [
            (0, &[(1000, 16), (1100, 16)][..], true),
            (0, &[(1000, 15), (1100, 15)], false),
            (0, &[(1000, 900)], false),
            (0, &[(1000, 900), (1001, 500), (1002, 20)], false),
            (0, &[(1000, 16), (3001, 16)], false),
            // Some late reply is always in flight.
            (0, &[(1000, 40), (1020, 40), (1040, 40)], true),
            (20, &[(1000, 45), (1100, 45)], false),
            (20, &[(1000, 46), (1100, 46)], true),
        ] {
            let (slowness, last) = (after(network, replies), replies[replies.len() - 1].0);
            assert_eq!(slowness.polls(&NEW, at(last + 1999)), is_slow, "{network} {replies:?}");
            assert!(!slowness.polls(&NEW, at(last + 2000)));
        }
    }

    #[test]
    fn waiter_of_a_slow_process_queues_after_250_ms_before_its_last_250_ms_or_under_a_lock() {
        let slowness = after(0, &[(1000, 16), (1100, 16)]);
        for (waiter, polls) in [
            (QueueEntry { waited: ms(249), left: ms(250), ..NEW }, true),
            (QueueEntry { waited: ms(250), ..NEW }, false),
            (QueueEntry { left: ms(249), ..NEW }, false),
            (QueueEntry { holds_a_lock: true, ..NEW }, false),
        ] {
            assert_eq!(slowness.polls(&waiter, at(1100)), polls, "{waiter:?}");
        }
    }
}
