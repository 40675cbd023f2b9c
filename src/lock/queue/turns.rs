//! How long one process may keep a lock from others.
//!
//! Within one process, a lock is handed over without becoming free, and even a released lock is taken again before another
//! process learns that it was free. So after a number of turns the lock is released, and this process pauses until a waiter
//! elsewhere had the time to take it. A waiter shows itself only by holding the lock. So a single client
//! that meets no rival still pauses, but only after the longest time.

use std::time::Duration;

use crate::clock::Moment;

/// Within this time, a lock that was handed over to a request that has left is released.
const ABANDONED: Duration = Duration::from_millis(20);

/// Upper limit for two round trips, so that a single slow release does not delay other requests for long.
const LONGEST: Duration = Duration::from_millis(500);

/// Upper limit for the pause of a request that comes when a waiter in another process could already have taken the lock. On a busy
/// machine, that waiter may have missed it.
const SECOND_CHANCE: Duration = Duration::from_millis(80);

/// Consecutive turns of this process with one lock.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Turns {
    /// End of the first turn.
    since: Option<Moment>,
    /// Number of turns after the first.
    count: u32,
    /// How long the slowest release of these turns took, in microseconds. It shows how busy the machine is.
    slowest: u32,
    /// The same for the last one.
    last: u32,
    /// Before this time, a waiter in another process may not have noticed that the lock was free.
    others_first_until: Moment,
    /// Until then, each request of this process pauses, so that a waiter elsewhere can take the lock.
    yields_until: Moment,
    /// The number of turns is limited only if this is set.
    is_contended: bool,
}

impl Turns {
    /// Whether one more turn is allowed at `now`, which is counted then.
    fn one_more(&mut self, now: Moment, (count, span): (u32, Duration)) -> bool {
        let since = *self.since.get_or_insert(now);
        let is_allowed = now.since(since) < span && (self.count < count || count > 0 && !self.is_contended);
        self.count = self.count.saturating_add(is_allowed.into());
        is_allowed
    }

    /// A request starts to compete for the lock, after the pause that this returns.
    pub(super) fn compete(&mut self, now: Moment, limit: (u32, Duration)) -> Duration {
        // A request that paused before this one may have been cancelled.
        let left = self.pause(now);
        if !left.is_zero() {
            return left;
        }
        let is_same_series = self.since.is_some() && self.matter(now);
        if is_same_series && self.one_more(now, limit) {
            return Duration::ZERO;
        }
        let pause = self.slowest_reaction().min(SECOND_CHANCE);
        // Without hand-overs, each release gives other processes their turn.
        let yields = limit.0 > 0 && is_same_series;
        let yields_until = if yields { self.others_first_until.max(now + pause) } else { Moment(0) };
        *self = Self { yields_until, ..Self::default() };
        self.pause(now)
    }

    /// The store has refused the lock, or a request has waited for the work of another one.
    pub(super) fn contended(&mut self) {
        self.is_contended = true;
    }

    fn slowest_reaction(&self) -> Duration {
        reaction(Duration::from_micros(self.slowest.into()))
    }

    /// How long any request has to leave the lock to other processes.
    pub(super) fn pause(&self, now: Moment) -> Duration {
        self.yields_until.since(now)
    }

    /// Whether the lock may be handed over within this process.
    pub(super) fn hand_over(&mut self, now: Moment, limit: (u32, Duration)) -> bool {
        let is_allowed = self.one_more(now, limit);
        if is_allowed {
            // If the next request has left, its lock is released in the background, and the one after it competes.
            self.others_first_until = self.others_first_until.max(now + ABANDONED);
        }
        is_allowed
    }

    /// The release of a place is about to be sent. If a pause is due, it starts now, because an
    /// attempt that follows the release would take the place before the release is answered.
    pub(super) fn releasing(&mut self, now: Moment, (count, span): (u32, Duration)) {
        if count > 0 && self.since.is_some_and(|since| now.since(since) >= span) {
            let round_trip = Duration::from_micros(self.last.into()).min(LONGEST / 2);
            let pause = reaction(round_trip).max(self.slowest_reaction().min(SECOND_CHANCE));
            *self = Self { yields_until: now + round_trip + pause, ..Self::default() };
        }
    }

    /// The lock was released, by a command that took `round_trip`.
    pub(super) fn released(&mut self, now: Moment, round_trip: Duration) {
        self.since.get_or_insert(now);
        self.last = u32::try_from(round_trip.as_micros()).unwrap_or(u32::MAX);
        self.slowest = self.slowest.max(self.last);
        self.others_first_until = now + reaction(round_trip);
    }

    /// Whether a request at `now` continues them, because a waiter elsewhere may have missed the lock since its release.
    pub(super) fn matter(&self, now: Moment) -> bool {
        let missed = (self.slowest_reaction() * 3).min(SECOND_CHANCE * 2);
        now < (self.others_first_until + missed).max(self.yields_until)
    }
}

/// How long a waiter elsewhere needs to take a lock that was released by a command that took `round_trip`.
///
/// It is told of the release, looks at the key, and sends its own command: two round trips, and some time for timers and threads.
fn reaction(round_trip: Duration) -> Duration {
    (round_trip * 2).min(LONGEST) + Duration::from_millis(3)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: (u32, Duration) = (2, Duration::from_secs(1));

    fn at(millis: u64) -> Moment {
        Moment(0) + Duration::from_millis(millis)
    }

    #[test]
    fn after_the_last_turn_other_processes_get_two_round_trips() {
        let mut turns = Turns::default();
        assert_eq!(turns.compete(at(0), LIMIT), Duration::ZERO);
        turns.released(at(1), Duration::from_millis(4));
        assert_eq!(turns.compete(at(2), LIMIT), Duration::ZERO);
        turns.contended();
        assert!(turns.hand_over(at(3), LIMIT));
        assert!(!turns.hand_over(at(4), LIMIT));
        turns.released(at(5), Duration::from_millis(4));
        assert_eq!(turns.compete(at(6), LIMIT), Duration::from_millis(11));
        assert_eq!(turns.compete(at(7), LIMIT), Duration::from_millis(10), "the first one was cancelled");
        assert!(turns.hand_over(at(16), LIMIT), "the first of the next turns");
    }

    #[test]
    fn pauses_are_rare_unless_another_process_uses_them() {
        for (has_rival, expected) in [(false, 2..3), (true, 400..600)] {
            let (mut turns, mut now, mut pauses) = (Turns::default(), at(0), 0);
            while now < at(3000) {
                let pause = turns.compete(now, LIMIT);
                pauses += u32::from(!pause.is_zero());
                if has_rival {
                    turns.contended();
                }
                now = now + pause + Duration::from_millis(1);
                turns.released(now, Duration::ZERO);
            }
            assert!(expected.contains(&pauses), "{pauses}");
        }
    }

    #[test]
    fn one_slow_release_does_not_lengthen_the_next_pauses() {
        let mut turns = Turns::default();
        for (end, round_trip) in [(250, 250), (252, 1), (254, 1)] {
            assert_eq!(turns.compete(at(end - 1), LIMIT), Duration::ZERO);
            turns.contended();
            turns.released(at(end), Duration::from_millis(round_trip));
        }
        assert_eq!(turns.compete(at(255), LIMIT), SECOND_CHANCE);
    }

    #[test]
    fn turns_end_after_a_second_however_few_they_were() {
        let mut turns = Turns::default();
        turns.compete(at(0), LIMIT);
        assert!(turns.hand_over(at(5000), LIMIT));
        assert!(!turns.hand_over(at(6000), LIMIT));
    }

    #[test]
    fn lock_that_was_free_for_long_needs_no_pause() {
        let mut turns = Turns::default();
        for start in [0, 100, 200, 300, 400] {
            assert_eq!(turns.compete(at(start), LIMIT), Duration::ZERO);
            turns.released(at(start + 1), Duration::from_millis(1));
        }
    }
}
