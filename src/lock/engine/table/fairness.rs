//! Keeps this process from starving other clients of a lock. The store's wait queue normally
//! ensures fairness, but hand-written locks do not join that queue. Some stores have no queue at
//! all.
//!
//! A busy process can monopolize a lock: local handovers never free it, and even a released lock is
//! reacquired before other processes notice. After 0.5 s of continuous use, this process therefore
//! releases the lock and backs off long enough for another client to acquire it. Clients outside
//! the queue cannot be detected, so this *fairness pause* happens even if none is waiting.
//!
//! In a store without the queue, the pause is the only chance of other processes, and their waiters only poll.
//! **The pause then outlasts the poll of a waiter that is being overtaken.**

use std::ops::Range;
use std::time::Duration;

use crate::clock::Moment;
use crate::store::queue::PassOn;

/// The cap on the measured round-trip time to the store. When this process pauses to let others
/// acquire a lock, the pause lasts about two round trips. Without the cap, a slow network would
/// leave the lock idle for longer than it is in use.
const MAX_ROUND_TRIP: Duration = Duration::from_millis(250);
/// An allowance for timer and scheduling latency when another process reacts to a release. A
/// fairness pause lasts this long plus two round trips.
const RIVAL_REACTION_TIME: Duration = Duration::from_millis(5);
/// The polling interval of a waiter that is being overtaken in a store without the queue. A faster poll would cost
/// more commands, and a slower one would need a longer pause, in which the key is idle.
pub(crate) const POLL_WHEN_OVERTAKEN: Range<Duration> = Duration::from_millis(8)..Duration::from_millis(22);
/// Replaces [`RIVAL_REACTION_TIME`] without the queue: the longest such poll, and an allowance for its timer.
const POLLING_RIVAL_REACTION_TIME: Duration =
    POLL_WHEN_OVERTAKEN.end.saturating_add(Duration::from_millis(3));
/// Without the queue, a process that had to wait for a key keeps it only for this long. Other processes evidently
/// want the key too, and with a few of them, turns of 0.5 s each would outlast the default `max_wait`.
const STREAK_AFTER_WAIT: Duration = Duration::from_millis(50);
/// How long after acquiring a lock a process prefers its own waiters, even if other processes have
/// waited longer. Passing the lock to another process takes two round trips, which would dominate
/// short critical sections.
const PREFER_LOCAL_FOR: Duration = Duration::from_millis(10);
/// A fake waiting time that keeps the lock in this process. The store gives a released lock to the
/// longest waiter, so reporting this value makes the next local request win. A real wait is always
/// shorter, because `max_wait` is at most 7 days.
const UNBEATABLE_WAIT: Duration = Duration::from_hours(8 * 24);
/// The size of the cache that keeps usage history for recently released keys. Without the cache, a
/// key's history would be lost between back-to-back requests, and this process would never pause to
/// let other processes acquire the lock.
const SLOTS: usize = 256;

/// How many times in a row, and for how long, this process may hold a lock before it gives other
/// processes a chance.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreakLimit {
    pub(crate) holds: u32,
    pub(crate) time: Duration,
    /// Whether the waiters of other processes only poll.
    pub(crate) is_queue_off: bool,
}

impl StreakLimit {
    /// Returns how long the lock may stay in continuous use before the store must leave it free
    /// briefly, for clients that are not in its wait queue. Returns zero if that pause is needed
    /// now (`is_due`). See [`PassOn::pause_after`].
    pub(super) fn pause_after(self, is_due: bool) -> Duration {
        if is_due { Duration::ZERO } else { self.time }
    }
}

/// The outcome of the initial release command, sent when a lock's work ends. Background retries are
/// not reported with this type.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReleaseAnswer {
    pub(crate) round_trip: Duration,
    /// True if the store has already given other processes their chance, by passing the lock to one
    /// of them or by leaving it free briefly. This process then skips its own fairness pause.
    pub(crate) was_passed_on: bool,
}

/// Tracks how many times in a row, and for how long, this process has held one key without leaving
/// it free long enough for another process to take it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Fairness {
    /// The start of this process's current period of continuous use: when it acquired the free lock
    /// or received it from another process.
    began: Option<Moment>,
    /// When the current series of back-to-back acquisitions had its first release. `holds` counts
    /// the releases in the series. This value is meaningless while `holds` is 0.
    since: Moment,
    holds: u32,
    /// The shortest round trip to the store while this process has held the lock, in microseconds.
    /// Used to estimate how quickly another process can react. The minimum filters out temporary
    /// stalls.
    round_trip: u32,
    /// The time by which other processes can have reacted to our last release. If this process
    /// reacquires the lock earlier, it counts as having used the lock continuously.
    chance_until: Moment,
    pause_until: Moment,
    /// Whether the store has refused this process before or during the current series.
    had_to_wait: bool,
    /// A copy of [`StreakLimit::is_queue_off`], from the latest release.
    is_queue_off: bool,
}

impl Fairness {
    /// The end of the fairness pause. Until then, local requests do not try to acquire the lock, so
    /// that other processes can.
    pub(super) fn pause_until(&self) -> Moment {
        self.pause_until
    }

    /// Records an acquisition by this process. Resets the count of consecutive acquisitions if the
    /// lock was free long enough for another process to take it.
    pub(super) fn acquired(&mut self, sent: Moment, answered: Moment, was_refused: bool) {
        if sent >= self.chance_until {
            self.began = None;
            self.holds = 0;
            self.round_trip = u32::MAX;
            self.had_to_wait = false;
        }
        self.had_to_wait |= was_refused;
        self.began.get_or_insert(sent);
        self.measured(answered.since(sent));
    }

    /// Call this before sending a release. Returns whether this process must now pause, so that
    /// other processes can acquire the lock.
    ///
    /// The pause starts now instead of when the store replies. While the release is in flight,
    /// another local request could otherwise send an acquire command and get the lock first.
    pub(super) fn releasing(&mut self, now: Moment, limit: StreakLimit, uses_all_places: bool) -> bool {
        if self.holds == 0 {
            self.since = now;
        }
        self.holds = self.holds.saturating_add(1);
        self.is_queue_off = limit.is_queue_off;
        self.chance_until = now + self.round_trip() + self.pause();
        let time = if self.is_queue_off && self.had_to_wait {
            STREAK_AFTER_WAIT.min(limit.time)
        } else {
            limit.time
        };
        let pauses = uses_all_places && (self.holds > limit.holds || now.since(self.since) >= time);
        if pauses {
            self.holds = 0;
            self.pause_until = self.chance_until;
        }
        pauses
    }

    pub(super) fn released(&mut self, now: Moment, answer: ReleaseAnswer, pauses: bool) {
        self.measured(answer.round_trip);
        self.chance_until = now + self.pause();
        if answer.was_passed_on {
            self.began = None;
            self.pause_until = now;
        } else if pauses {
            self.pause_until = self.chance_until;
        }
    }

    /// Builds the release parameters that the store uses to decide whether another process gets the
    /// lock next, and when to insert a fairness pause. `next` is the arrival time of the first
    /// local waiter, if any.
    pub(super) fn pass_on(&self, now: Moment, pause_after: Duration, next: Option<Moment>) -> PassOn {
        let next_waited = match next {
            Some(_) if self.began.is_some_and(|began| now.since(began) < PREFER_LOCAL_FOR) => UNBEATABLE_WAIT,
            Some(since) => now.since(since),
            None => Duration::ZERO,
        };
        PassOn { pause_after, pause: self.pause(), next_waited, is_queued: false }
    }

    fn measured(&mut self, took: Duration) {
        self.round_trip =
            self.round_trip.min(u32::try_from(took.min(MAX_ROUND_TRIP).as_micros()).unwrap_or(u32::MAX));
    }

    fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip.into())
    }

    /// The length of a fairness pause: long enough for another process to receive the release
    /// notification, read the key, and send an acquire attempt. Without the queue, long enough for its next poll.
    fn pause(&self) -> Duration {
        self.round_trip() * 2
            + if self.is_queue_off { POLLING_RIVAL_REACTION_TIME } else { RIVAL_REACTION_TIME }
    }
}

/// A fixed-size cache, indexed by key hash, that remembers how long this process had been holding
/// each recently released key.
pub(super) struct Recent(Box<[Slot; SLOTS]>);

#[derive(Clone, Copy, Default)]
struct Slot {
    hash: u64,
    fairness: Fairness,
}

impl Default for Recent {
    fn default() -> Self {
        Self(Box::new([Slot::default(); SLOTS]))
    }
}

impl Recent {
    pub(super) fn get(&self, hash: u64) -> Fairness {
        let slot = &self.0[hash as usize % SLOTS];
        if slot.hash == hash { slot.fairness } else { Fairness::default() }
    }

    /// Caches a key's usage history. On a slot collision, the existing entry is evicted only if it
    /// is stale (`chance_until` has passed) or the new key has been in use for longer. This stops
    /// one-off keys from evicting a busy key.
    pub(super) fn remember(&mut self, hash: u64, fairness: Fairness, now: Moment) {
        let slot = &mut self.0[hash as usize % SLOTS];
        if slot.hash == hash
            || slot.fairness.chance_until <= now
            || now < fairness.chance_until && fairness.began < slot.fairness.began
        {
            *slot = Slot { hash, fairness };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: StreakLimit =
        StreakLimit { holds: u32::MAX, time: Duration::from_millis(500), is_queue_off: false };

    fn answer(millis: u64) -> ReleaseAnswer {
        ReleaseAnswer { round_trip: Duration::from_millis(millis), was_passed_on: false }
    }

    fn at(millis: u64) -> Moment {
        Moment::ORIGIN + Duration::from_millis(millis)
    }

    /// Counts how many times a client pauses within 3 s, if it holds the lock for 1 ms at a time
    /// with `gap` ms in between.
    fn pauses(gap: u64, between_holds: impl Fn(&mut Recent, Moment)) -> usize {
        let (mut recent, mut now, mut pauses) = (Recent::default(), at(1), 0);
        while now < at(3000) {
            let mut fairness = recent.get(7);
            now = now.max(fairness.pause_until());
            fairness.acquired(now, now, false);
            now = now + Duration::from_millis(1);
            let is_due = fairness.releasing(now, LIMIT, true);
            fairness.released(now, answer(0), is_due);
            recent.remember(7, fairness, now);
            pauses += usize::from(is_due);
            between_holds(&mut recent, now);
            now = now + Duration::from_millis(gap);
        }
        pauses
    }

    #[test]
    fn client_that_relocks_nonstop_pauses_for_fairness_but_one_that_leaves_gaps_does_not() {
        assert_eq!((pauses(1, |_, _| {}), pauses(5, |_, _| {})), (5, 0));
    }

    #[test]
    fn only_a_process_without_the_queue_that_had_to_wait_pauses_after_50_ms() {
        for (is_queue_off, was_refused, streak, pause) in
            [(false, false, 500, 5), (false, true, 500, 5), (true, false, 500, 25), (true, true, 50, 25)]
        {
            let (mut fairness, limit) = (Fairness::default(), StreakLimit { is_queue_off, ..LIMIT });
            let mut until_pause = |start: u64, was_refused| {
                (start..).find_map(|now| {
                    fairness.acquired(at(now), at(now), was_refused && now == start);
                    fairness.releasing(at(now), limit, true).then(|| (now - start, fairness.pause_until()))
                })
            };
            assert_eq!(until_pause(1, was_refused), Some((streak, at(1 + streak + pause))));
            // No other process took the key in that pause.
            assert_eq!(until_pause(1 + streak + pause, false).map(|(streak, _)| streak), Some(500));
        }
    }

    #[test]
    fn key_locked_once_does_not_evict_the_fairness_state_of_a_busy_key() {
        let lock_once = |recent: &mut Recent, now| {
            let mut other = Fairness::default();
            other.acquired(now, now, false);
            other.releasing(now, LIMIT, true);
            recent.remember(7 + SLOTS as u64, other, now);
        };
        assert_eq!(pauses(1, lock_once), 5);
    }

    #[test]
    fn fairness_pause_is_twice_the_fastest_round_trip_plus_5_ms_and_at_most_505_ms() {
        for (attempt, release, pause) in [(4, 300, 13), (90, 4, 13), (5000, 5000, 505)] {
            let mut fairness = Fairness::default();
            fairness.acquired(at(0), at(attempt), false);
            fairness.released(at(20_000), answer(release), true);
            assert_eq!(fairness.pause_until(), at(20_000 + pause));
        }
    }
}
