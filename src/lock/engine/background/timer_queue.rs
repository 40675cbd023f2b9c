//! A queue of background work, ordered by due time. The queue runs no timers of its own: the
//! background task sleeps until the next entry is due.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::time::Duration;

use crate::clock::Moment;

/// The longest sleep while the timer queue has entries. Timers stop while the machine is suspended,
/// but locks keep expiring. With this limit, an expired lock is noticed soon after the machine
/// resumes.
const MAX_SLEEP: Duration = Duration::from_millis(500);

/// The key of an entry in the background task's timer queue. Entries are sorted by their due time,
/// and a unique number tells apart entries that are due at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct EntryId {
    due: Moment,
    /// Never zero, so that the `Option<EntryId>` of each held lock needs no extra space.
    number: NonZeroU64,
}

#[derive(Debug)]
pub(super) struct TimerQueue<T> {
    entries: BTreeMap<EntryId, T>,
    next_number: NonZeroU64,
    /// The due time of the most recently inserted entry.
    last_due: Moment,
    /// When the background task will next wake up. If a new entry is due before this time, the task
    /// must be woken early.
    sleeps_until: Option<Moment>,
}

impl<T> TimerQueue<T> {
    pub(super) const fn new() -> Self {
        Self {
            entries: BTreeMap::new(),
            next_number: NonZeroU64::MIN,
            last_due: Moment::ORIGIN,
            sleeps_until: None,
        }
    }

    /// Adds an entry. Returns its id, and whether the caller must wake the background task.
    pub(super) fn insert(&mut self, due: Moment, entry: T) -> (EntryId, bool) {
        let id = EntryId { due, number: self.next_number };
        self.next_number = self.next_number.saturating_add(1);
        self.entries.insert(id, entry);
        self.last_due = due;
        (id, self.sleeps_until.is_none_or(|until| due < until))
    }

    /// Removes and returns an entry, so that the caller can drop it after unlocking the queue's
    /// mutex.
    pub(super) fn remove(&mut self, id: EntryId) -> Option<T> {
        self.entries.remove(&id)
    }

    /// Removes and returns the earliest entry if it is due.
    pub(super) fn pop_due(&mut self, now: Moment) -> Option<T> {
        let entry = self.entries.first_entry()?;
        (entry.key().due <= now).then(|| entry.remove())
    }

    /// Returns the time until which the background task may sleep.
    ///
    /// This is normally the next entry's due time, capped by `MAX_SLEEP`. If the queue is empty,
    /// the task still wakes when the last inserted entry would have been due. New entries are
    /// usually due later than that, so inserting them does not have to wake the task. If the task
    /// slept indefinitely, every short-lived lock would have to wake it.
    pub(super) fn sleep_until_next(&mut self, now: Moment) -> Option<Moment> {
        let next = self.entries.keys().next().map(|id| id.due);
        let until = next.or_else(|| (now < self.last_due).then_some(self.last_due));
        self.sleeps_until = until.map(|until| until.min(now + MAX_SLEEP));
        self.sleeps_until
    }

    pub(super) fn all(&self) -> Vec<T>
    where
        T: Clone,
    {
        self.entries.values().cloned().collect()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timer_queue_returns_due_entries_in_deadline_order() {
        let mut schedule = TimerQueue::new();
        schedule.insert(Moment(20), "b");
        schedule.insert(Moment(10), "a");
        let (removed, _) = schedule.insert(Moment(15), "removed");
        schedule.insert(Moment(30), "c");
        schedule.remove(removed);
        let due: Vec<_> = std::iter::from_fn(|| schedule.pop_due(Moment(20))).collect();
        assert_eq!(due, ["a", "b"]);
        assert_eq!(schedule.sleep_until_next(Moment(20)), Some(Moment(30)));
    }

    #[test]
    fn timer_insert_wakes_the_sleeper_only_if_the_new_entry_is_due_earlier() {
        let mut schedule = TimerQueue::new();
        assert!(schedule.insert(Moment(20), ()).1, "nothing was scheduled");
        schedule.sleep_until_next(Moment::ORIGIN);
        assert!(!schedule.insert(Moment(20), ()).1);
        assert!(!schedule.insert(Moment(30), ()).1);
        assert!(schedule.insert(Moment(10), ()).1);
    }

    #[test]
    fn inserting_and_removing_100_timers_wakes_the_sleeper_only_once() {
        let mut schedule = TimerQueue::new();
        let mut wakes = 0;
        for now in (0..100).map(Moment) {
            let (id, wakes_now) = schedule.insert(now + Duration::from_nanos(1000), ());
            schedule.remove(id);
            if wakes_now {
                wakes += 1;
                schedule.sleep_until_next(now);
            }
        }
        assert_eq!(wakes, 1);
        assert_eq!(schedule.sleep_until_next(Moment(2000)), None, "nothing came for a while");
    }
}
