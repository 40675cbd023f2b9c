//! Leaves a lock to rivals that have no entry in a queue: earlier releases, hand-written locks, and
//! all processes of a store without a queue.
//!
//! Within one process, a lock is handed over without becoming free, and even a released lock is
//! taken again before another process learns that it was free. So after 0.5 s without a free moment,
//! this process releases the lock and stays away until a rival has had the time to take it. Such a
//! rival shows itself only by holding the lock, so a single client pauses too.

use std::time::Duration;

use crate::clock::Moment;
use crate::store::queue::Turn;

/// Upper limit of a round trip, so that one slow release does not delay other requests for long.
const SLOWEST: Duration = Duration::from_millis(250);
/// What a rival needs for its timers and threads.
const REACTION: Duration = Duration::from_millis(5);
/// For this time after it has got the lock, a process hands it over also if others have waited for
/// longer. Passing it to another process takes two round trips, which would dominate short work.
const BATCH: Duration = Duration::from_millis(10);
/// Longer than any `max_wait`.
const FOREVER: Duration = Duration::from_secs(8 * 24 * 3600);
/// Keys without a claim whose state is kept. It matters for a few milliseconds only.
const SLOTS: usize = 256;

/// The consecutive turns of this process with one key.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Fairness {
    /// When the lock was acquired after a free moment, or from the queue of the store.
    began: Moment,
    /// The end of the first turn. Not set if `turns` is 0.
    since: Moment,
    turns: u32,
    /// How long the last release took, in microseconds.
    round_trip: u32,
    /// If the lock stays free until then, a rival has had its chance.
    chance_until: Moment,
    pause_until: Moment,
}

impl Fairness {
    /// Until then, no claim asks the store.
    pub(super) fn pause_until(&self) -> Moment {
        self.pause_until
    }

    /// A command that was sent at `sent` has acquired the lock.
    pub(super) fn acquired(&mut self, sent: Moment) {
        if sent >= self.chance_until {
            (self.began, self.turns) = (sent, 0);
        } else if self.began == Moment(0) {
            self.began = sent;
        }
    }

    /// A release is about to be sent. Returns whether a pause follows.
    ///
    /// The pause starts now, because an attempt behind the release on the same connection would
    /// take a place before the release is answered.
    pub(super) fn releasing(
        &mut self,
        now: Moment,
        (count, span): (u32, Duration),
        uses_all_places: bool,
    ) -> bool {
        if self.turns == 0 {
            self.since = now;
        }
        self.turns = self.turns.saturating_add(1);
        self.chance_until = now + self.round_trip() + self.pause();
        let pauses = uses_all_places && (self.turns > count || now.since(self.since) >= span);
        if pauses {
            (self.turns, self.pause_until) = (0, self.chance_until);
        }
        pauses
    }

    /// The release was answered after `round_trip`.
    pub(super) fn released(&mut self, now: Moment, round_trip: Duration, pauses: bool) {
        self.round_trip = u32::try_from(round_trip.min(SLOWEST).as_micros()).unwrap_or(u32::MAX);
        self.chance_until = now + self.pause();
        if pauses {
            self.pause_until = self.chance_until;
        }
    }

    /// The queue of the store has passed the lock on, or enforces the pause itself.
    pub(super) fn passed_on(&mut self) {
        (self.began, self.pause_until) = (Moment(0), Moment(0));
    }

    /// What a queue needs to apply the same rule to all its processes. `next` is when the request
    /// arrived to which the lock would be handed over.
    pub(super) fn turn(&self, now: Moment, pause_after: Duration, next: Option<Moment>) -> Turn {
        let next_waited = match next {
            Some(_) if now.since(self.began) < BATCH => FOREVER,
            Some(since) => now.since(since),
            None => Duration::ZERO,
        };
        Turn { pause_after, pause: self.pause(), next_waited }
    }

    fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip.into())
    }

    /// A rival is told of the release, reads the key, and sends its attempt.
    fn pause(&self) -> Duration {
        self.round_trip() * 2 + REACTION
    }
}

/// The state of keys whose last claim has just ended, by their hashes.
pub(super) struct Recent(Box<[(u64, Fairness); SLOTS]>);

impl Default for Recent {
    fn default() -> Self {
        Self(Box::new([(0, Fairness::default()); SLOTS]))
    }
}

impl Recent {
    pub(super) fn get(&self, hash: u64) -> Fairness {
        let (known, fairness) = self.0[hash as usize % SLOTS];
        if known == hash { fairness } else { Fairness::default() }
    }

    /// Of two keys in one slot, the one with the older turns stays. So keys that are locked only
    /// once do not displace a key that is locked again and again.
    pub(super) fn keep(&mut self, hash: u64, fairness: Fairness, now: Moment) {
        let (known, kept) = &mut self.0[hash as usize % SLOTS];
        if *known == hash
            || kept.chance_until <= now
            || now < fairness.chance_until && fairness.began < kept.began
        {
            (*known, *kept) = (hash, fairness);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: (u32, Duration) = (u32::MAX, Duration::from_millis(500));

    fn at(millis: u64) -> Moment {
        Moment(0) + Duration::from_millis(millis)
    }

    /// The pauses within 3 s of a client whose turns take 1 ms, with `gap` ms between them.
    fn pauses(gap: u64, between_turns: impl Fn(&mut Recent, Moment)) -> usize {
        let (mut recent, mut now, mut pauses) = (Recent::default(), at(1), 0);
        while now < at(3000) {
            let mut fairness = recent.get(7);
            now = now.max(fairness.pause_until());
            fairness.acquired(now);
            now = now + Duration::from_millis(1);
            let is_due = fairness.releasing(now, LIMIT, true);
            fairness.released(now, Duration::ZERO, is_due);
            recent.keep(7, fairness, now);
            pauses += usize::from(is_due);
            between_turns(&mut recent, now);
            now = now + Duration::from_millis(gap);
        }
        pauses
    }

    #[test]
    fn client_pauses_twice_a_second_unless_it_leaves_the_lock_free_by_itself() {
        assert_eq!((pauses(1, |_, _| {}), pauses(5, |_, _| {})), (5, 0));
    }

    #[test]
    fn key_that_is_locked_once_does_not_displace_the_turns_of_another() {
        let lock_once = |recent: &mut Recent, now| {
            let mut other = Fairness::default();
            other.acquired(now);
            other.releasing(now, LIMIT, true);
            recent.keep(7 + SLOTS as u64, other, now);
        };
        assert_eq!(pauses(1, lock_once), 5);
    }

    #[test]
    fn pause_is_two_round_trips_and_5_ms_but_bounded() {
        for (round_trip, pause) in [(4, 13), (5000, 505)] {
            let mut fairness = Fairness::default();
            fairness.released(at(100), Duration::from_millis(round_trip), true);
            assert_eq!(fairness.pause_until(), at(100 + pause));
        }
    }
}
