//! Prevents starvation of clients that do not use the store's queue of waiters: older versions of
//! this crate, hand-written locks, and all processes if the store has no queue.
//!
//! Within one process, a lock is handed over without becoming free, and even a released lock is
//! taken again before another process learns that it was free. So after 0.5 s without a free
//! moment, this process releases the lock and does not ask for it until another client has had time
//! to take it. This process cannot see whether such a client is waiting, so it also pauses if it is
//! the only client.

use std::time::Duration;

use crate::clock::Moment;
use crate::store::queue::PassOn;

/// A measured round trip to the store counts as at most this long. This process leaves a lock to
/// others for two round trips plus `REACTION`, so on a slow link, without this limit, the lock
/// would be free for longer than it is used.
const SLOWEST: Duration = Duration::from_millis(250);
/// The time that another process needs to react to a release, for its timers and threads. When this
/// process pauses to let others take a lock, it waits this long plus two round trips.
const REACTION: Duration = Duration::from_millis(5);
/// For this time after it has acquired the lock, a process serves its own waiting requests, even if
/// other processes have waited for longer. Passing the lock to another process takes two round
/// trips, which would dominate short work.
const BATCH: Duration = Duration::from_millis(10);
/// Reported to the store as the waiting time of this process's next request, when that request is
/// to get the lock ahead of all other processes. No entry in the queue can have waited this long,
/// because `max_wait` is at most 7 days.
const FOREVER: Duration = Duration::from_secs(8 * 24 * 3600);
/// The number of currently unlocked keys for which the table remembers how long this process has
/// been using them. Without that history, a client that sends requests back to back would never
/// pause for other processes.
const SLOTS: usize = 256;

/// How many times in a row, and for how long, this process may hold a lock before it gives other
/// processes a chance.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TurnLimit {
    pub(crate) turns: u32,
    pub(crate) time: Duration,
}

impl TurnLimit {
    /// For how long the queue may pass the lock from waiter to waiter before a release leaves it
    /// free, see [`PassOn::pause_after`].
    pub(super) fn pause_after(self, is_due: bool) -> Duration {
        if is_due { Duration::ZERO } else { self.time }
    }
}

/// The outcome of the release that a hold sends when its work ends. Later retries by a cleanup are
/// not reported with this type.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReleaseAnswer {
    pub(crate) round_trip: Duration,
    /// The store gave the lock to another process, or itself keeps the lock free briefly. So this
    /// process need not pause for others.
    pub(crate) was_passed_on: bool,
}

/// Tracks how many times in a row, and for how long, this process has held one key without leaving
/// it free long enough for another process to take it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Fairness {
    /// Since when this process has had the lock without a break: the time at which it found the
    /// lock free, or got it from another process.
    began: Option<Moment>,
    /// When this process first released the lock in its current series of holds. The value has no
    /// meaning while `turns` is 0.
    since: Moment,
    turns: u32,
    /// The shortest round trip to the store while this process has had the lock, in microseconds.
    /// It estimates how quickly another process can react. Slower commands only show stalls.
    round_trip: u32,
    /// If this process does not take the lock again before this time, other processes have had a
    /// fair chance to take it. The time for which it has kept the lock to itself then starts from
    /// zero.
    chance_until: Moment,
    pause_until: Moment,
}

impl Fairness {
    /// Until when this process leaves the lock free, so that other processes can take it. No local
    /// request contacts the store before that.
    pub(super) fn pause_until(&self) -> Moment {
        self.pause_until
    }

    /// Notes that this process has acquired the lock again. If other processes have had enough time
    /// to take it since the last release, the count of consecutive turns starts again.
    pub(super) fn acquired(&mut self, sent: Moment, answered: Moment) {
        if sent >= self.chance_until {
            self.began = None;
            self.turns = 0;
            self.round_trip = u32::MAX;
        }
        self.began.get_or_insert(sent);
        self.measured(answered.since(sent));
    }

    /// Called before a release is sent. Returns whether this process has to pause afterwards, so
    /// that other processes can take the lock. The pause starts now, and not when the store
    /// answers: otherwise another request of this process could send an attempt right behind the
    /// release, on the same connection, and take the lock again immediately.
    pub(super) fn releasing(&mut self, now: Moment, limit: TurnLimit, uses_all_places: bool) -> bool {
        if self.turns == 0 {
            self.since = now;
        }
        self.turns = self.turns.saturating_add(1);
        self.chance_until = now + self.round_trip() + self.pause();
        let pauses = uses_all_places && (self.turns > limit.turns || now.since(self.since) >= limit.time);
        if pauses {
            self.turns = 0;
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

    /// Returns the parameters of a release, from which the store decides whether another process
    /// gets the lock next, and when to leave the lock free briefly. `next` is the arrival time of
    /// the first request of this process that waits for the lock, if there is one.
    pub(super) fn pass_on(&self, now: Moment, pause_after: Duration, next: Option<Moment>) -> PassOn {
        let next_waited = match next {
            Some(_) if self.began.is_some_and(|began| now.since(began) < BATCH) => FOREVER,
            Some(since) => now.since(since),
            None => Duration::ZERO,
        };
        PassOn { pause_after, pause: self.pause(), next_waited }
    }

    fn measured(&mut self, took: Duration) {
        self.round_trip =
            self.round_trip.min(u32::try_from(took.min(SLOWEST).as_micros()).unwrap_or(u32::MAX));
    }

    fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip.into())
    }

    /// How long the lock is left free: long enough for another process to be told of the release,
    /// to read the key, and to send its attempt.
    fn pause(&self) -> Duration {
        self.round_trip() * 2 + REACTION
    }
}

/// Remembers for keys that have just become unused how long this process has held them. It has a
/// fixed number of slots, which the hash of a key selects.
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

    /// Remembers how long this process has been using a key. If another key has the same slot, that
    /// entry is replaced only if it is out of date (`chance_until` has passed), or if the new key
    /// has been in use for longer. So keys that are locked only once do not displace a busy one.
    pub(super) fn keep(&mut self, hash: u64, fairness: Fairness, now: Moment) {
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

    const LIMIT: TurnLimit = TurnLimit { turns: u32::MAX, time: Duration::from_millis(500) };

    fn answer(millis: u64) -> ReleaseAnswer {
        ReleaseAnswer { round_trip: Duration::from_millis(millis), was_passed_on: false }
    }

    fn at(millis: u64) -> Moment {
        Moment::ORIGIN + Duration::from_millis(millis)
    }

    /// Counts how many times a client pauses within 3 s, if it holds the lock for 1 ms at a time
    /// with `gap` ms in between.
    fn pauses(gap: u64, between_turns: impl Fn(&mut Recent, Moment)) -> usize {
        let (mut recent, mut now, mut pauses) = (Recent::default(), at(1), 0);
        while now < at(3000) {
            let mut fairness = recent.get(7);
            now = now.max(fairness.pause_until());
            fairness.acquired(now, now);
            now = now + Duration::from_millis(1);
            let is_due = fairness.releasing(now, LIMIT, true);
            fairness.released(now, answer(0), is_due);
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
            other.acquired(now, now);
            other.releasing(now, LIMIT, true);
            recent.keep(7 + SLOTS as u64, other, now);
        };
        assert_eq!(pauses(1, lock_once), 5);
    }

    #[test]
    fn pause_is_twice_the_quickest_round_trip_and_5_ms_but_bounded() {
        for (attempt, release, pause) in [(4, 300, 13), (90, 4, 13), (5000, 5000, 505)] {
            let mut fairness = Fairness::default();
            fairness.acquired(at(0), at(attempt));
            fairness.released(at(20_000), answer(release), true);
            assert_eq!(fairness.pause_until(), at(20_000 + pause));
        }
    }
}
