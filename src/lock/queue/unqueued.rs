//! A request beside the head of a queue.

use std::collections::hash_map::Entry;
use std::sync::Weak;
use std::time::Duration;

use super::{Head, LocalHolder, Queue, QueueKey, Queues, Requester, Shared, State};
use crate::clock::Moment;
use crate::key::LockKey;

#[derive(Debug)]
pub(super) struct UnqueuedEntry {
    pub(super) key: QueueKey,
    pub(super) requester: Requester,
    /// The place that it holds.
    pub(super) held: Option<(LockKey, Weak<dyn LocalHolder>)>,
}

/// A request that asks for a lock or holds it while another one is the head of the queue: it does not wait, or the lock may
/// have several holders.
#[derive(Debug)]
pub(crate) struct Unqueued {
    queues: Queues,
    id: u64,
    pause: Duration,
    /// As that of a [`QueueHead`](super::QueueHead).
    released: Option<(Moment, Duration)>,
}

impl Unqueued {
    pub(super) fn start(
        queues: &Queues,
        state: &mut State,
        key: QueueKey,
        requester: Requester,
        pause: Duration,
    ) -> Self {
        let id = state.new_id();
        state.unqueued.insert(id, UnqueuedEntry { key, requester, held: None });
        Self { queues: queues.clone(), id, pause, released: None }
    }

    /// As [`QueueHead::pause`](super::QueueHead::pause).
    pub(crate) fn pause(&self) -> Duration {
        self.pause
    }

    /// The attempt has acquired the lock, or this place of it.
    pub(crate) fn acquired(&self, place: &LockKey, holder: Weak<dyn LocalHolder>) {
        let state = &mut *self.queues.0.state.lock();
        if let Some(unqueued) = state.unqueued.get_mut(&self.id) {
            unqueued.held = Some((place.clone(), holder));
            state.held_beside.insert((QueueKey::new(place).hash, self.id));
            if unqueued.key.key.has_limit() {
                *state.held_places.entry(unqueued.key.hash).or_default() += 1;
            }
        }
    }

    /// Its release is about to be sent.
    pub(crate) fn releasing(&self, now: Moment) {
        let state = &mut *self.queues.0.state.lock();
        let Some(UnqueuedEntry { key, .. }) = state.unqueued.get(&self.id) else { return };
        if key.key.has_limit() && state.keeps_from_others(key) {
            let turns = state.queues.get_mut(key).map(|queue| &mut queue.turns);
            if let Some(turns) = turns.or_else(|| state.idle.get_mut(&key.hash)) {
                turns.releasing(now, self.queues.0.turn_limit);
            }
        }
    }

    /// As [`QueueHead::released`](super::QueueHead::released).
    pub(crate) fn released(&mut self, now: Moment, round_trip: Duration) {
        self.released = Some((now, round_trip));
    }
}

impl Drop for Unqueued {
    fn drop(&mut self) {
        let mut state = self.queues.0.state.lock();
        let attempt = state.unqueued.remove(&self.id);
        let mut waiting = Vec::new();
        if let Some(UnqueuedEntry { key, held: Some((place, _)), .. }) = &attempt {
            let own_key = QueueKey::new(place);
            state.held_beside.remove(&(own_key.hash, self.id));
            let kept_from_others = state.keeps_from_others(key);
            state.return_place(key);
            if let Some(released) = self.released.filter(|_| kept_from_others) {
                state.released_beside(key, released, &self.queues.0);
            }
            // A job can wait for this place alone.
            for key in [key, &own_key] {
                if let Some(Queue { head: Head::Competing(head), .. }) =
                    state.queues.get(key).map(|queue| &**queue)
                {
                    waiting.extend(head.wake_ups.clone().map(|wake_ups| (wake_ups, place)));
                }
            }
        }
        drop(state);
        waiting.iter().for_each(|(wake_ups, place)| wake_ups.released(place));
        drop(waiting);
        drop(attempt);
    }
}

impl State {
    pub(super) fn holds_all_places(&self, key: &QueueKey) -> bool {
        let held = || self.held_places.get(&key.hash).copied().unwrap_or(0);
        key.key.limit().is_some_and(|limit| held() >= limit.get().into())
    }

    /// Whether a holder beside the queue keeps other processes from the key: this process holds all
    /// places, or competes for one itself.
    fn keeps_from_others(&self, key: &QueueKey) -> bool {
        let head = self.queues.get(key).map(|queue| &queue.head);
        !key.key.has_limit()
            || self.holds_all_places(key)
            || matches!(head, Some(Head::Competing(head)) if head.refusal.is_some())
    }

    fn return_place(&mut self, key: &QueueKey) {
        if key.key.has_limit()
            && let Entry::Occupied(mut held) = self.held_places.entry(key.hash)
        {
            *held.get_mut() -= 1;
            if *held.get() == 0 {
                held.remove();
            }
        }
    }

    /// A request beside the queue has released its lock, by a command that took `round_trip`. The head competes for it.
    fn released_beside(&mut self, key: &QueueKey, (now, round_trip): (Moment, Duration), shared: &Shared) {
        if let Some(queue) = self.queues.get_mut(key) {
            queue.turns.released(now, round_trip);
            queue.turns.compete(now, shared.turn_limit_of(key));
        } else {
            let mut turns = self.idle.remove(&key.hash).unwrap_or_default();
            turns.released(now, round_trip);
            self.keep(key, turns, &shared.clock);
        }
    }
}
