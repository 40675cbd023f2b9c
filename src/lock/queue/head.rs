//! The head of a queue: the one request of this process that sends commands for a key.

use std::sync::Weak;
use std::time::Duration;

use super::{Head, LocalHolder, Queue, QueueKey, Queues, Requester, Turn, Unqueued, Waiter, WakeUps};
use crate::clock::Moment;
use crate::error::AcquireError;

/// Makes its request the head of a queue. When it is dropped, the next waiter becomes the head.
#[derive(Debug)]
pub(crate) struct QueueHead(Option<Parts>);

#[derive(Debug)]
struct Parts {
    queues: Queues,
    key: QueueKey,
    id: u64,
    pause: Duration,
    /// Those of a key with a limit are reused by the next head.
    wake_ups: Option<WakeUps>,
    /// When the lock was released or handed over, and how long the command took.
    released: Option<(Moment, Duration)>,
}

impl QueueHead {
    pub(super) fn new(queues: Queues, key: QueueKey, id: u64, pause: Duration) -> Self {
        Self(Some(Parts { queues, key, id, pause, wake_ups: None, released: None }))
    }

    /// How long to wait before the first attempt, so that other processes get their turn.
    pub(crate) fn pause(&self) -> Duration {
        self.0.as_ref().map_or(Duration::ZERO, |parts| parts.pause)
    }

    /// As [`pause`](Self::pause), for an attempt at `now`: a request beside the queue may have released the lock since.
    pub(crate) fn pause_at(&self, now: Moment) -> Duration {
        let Some(Parts { queues, key, id, .. }) = &self.0 else { return Duration::ZERO };
        queues.0.state.lock().led_by(key, *id).map_or(Duration::ZERO, |queue| queue.turns.pause(now))
    }

    /// The request starts to compete. If the lock was to be handed over to it, it became the head long before.
    pub(crate) fn competes(&self, now: Moment) {
        let Some(Parts { queues, key, id, .. }) = &self.0 else { return };
        if let Some(Queue { head: Head::Competing(head), .. }) = queues.0.state.lock().led_by(key, *id) {
            head.reports_by = now + head.requester.reports_every;
        }
    }

    /// The store has refused the lock.
    pub(crate) fn refused(&self, error: AcquireError, now: Moment) {
        let Some(Parts { queues, key, id, .. }) = &self.0 else { return };
        let mut state = queues.0.state.lock();
        let Some(Queue { head: Head::Competing(head), turns, .. }) = state.led_by(key, *id) else { return };
        turns.contended();
        head.refusals += 1;
        head.reports_by = now + head.requester.reports_every;
        let earlier = head.refusal.replace(error);
        drop(state);
        drop(earlier);
    }

    /// The request holds the lock. `false` if the next one has passed it, for example because the process was paused.
    pub(crate) fn acquired(&self, holder: Weak<dyn LocalHolder>) -> bool {
        let Some(Parts { queues, key, id, .. }) = &self.0 else { return false };
        let mut state = queues.0.state.lock();
        let Some(queue) = state.led_by(key, *id) else { return false };
        let earlier = std::mem::replace(&mut queue.head, Head::Holding(holder));
        drop(state);
        drop(earlier);
        true
    }

    /// The wake-ups of the previous head if it kept them, otherwise new ones. They are also notified when a request outside the
    /// queue has released its place.
    pub(crate) fn wake_ups(&mut self, new: impl FnOnce() -> WakeUps) -> WakeUps {
        let Some(Parts { queues, key, id, wake_ups, .. }) = &mut self.0 else { return new() };
        let wake_ups = wake_ups.take().unwrap_or_else(new);
        if let Some(Queue { head: Head::Competing(head), .. }) = queues.0.state.lock().led_by(key, *id) {
            head.wake_ups = Some(wake_ups.clone());
        }
        wake_ups
    }

    /// Keeps the wake-ups for the next head, which then need not watch all places again.
    pub(crate) fn keep_for_next(&mut self, wake_ups: WakeUps) {
        if let Some(parts) = &mut self.0 {
            parts.wake_ups = Some(wake_ups);
        }
    }

    /// Lets the next request compete although this one has acquired the lock, because others may hold it too, or because the next
    /// one competes already.
    pub(crate) fn step_aside(self, requester: Requester) -> Option<Unqueued> {
        let Parts { queues, key, id, .. } = self.0.as_ref()?;
        let mut state = queues.0.state.lock();
        let earlier = match state.led_by(key, *id) {
            Some(Queue { head: Head::Competing(head), .. }) => head.refusal.take(),
            _ => None,
        };
        let unqueued = Unqueued::start(queues, &mut state, key.clone(), requester, Duration::ZERO);
        drop(state);
        drop(earlier);
        Some(unqueued)
    }

    /// The lock was released or handed over, by a command that took `round_trip`.
    pub(crate) fn released(&mut self, now: Moment, round_trip: Duration) {
        if let Some(parts) = &mut self.0 {
            // Noted in the queue with the next change, because each access costs time.
            parts.released = Some((now, round_trip));
        }
    }

    /// Makes the next waiter the head, unless other processes are to get their turn.
    pub(super) fn pass_on(&mut self, left: Option<Moment>, now: impl FnOnce() -> Moment) -> Option<Waiter> {
        let parts = self.0.as_mut()?;
        let limit = parts.queues.0.turn_limit;
        parts.next(|queue| {
            let (now, (_, next)) = (now(), queue.line.as_ref()?.waiters.first_key_value()?);
            if left.is_none_or(|left| next.requester.since < left) {
                queue.turns.contended();
            }
            queue.turns.hand_over(now, limit).then_some((now, Duration::ZERO))
        })
    }
}

impl Parts {
    /// Makes the next waiter the head, if there is one and `start` says when it starts and how long it pauses first.
    fn next(&mut self, start: impl FnOnce(&mut Queue) -> Option<(Moment, Duration)>) -> Option<Waiter> {
        let mut state = self.queues.0.state.lock();
        let id = state.new_id();
        let queue = state.led_by(&self.key, self.id)?;
        if let Some((now, round_trip)) = self.released.take() {
            queue.turns.released(now, round_trip);
        }
        if !queue.is_waited_for() {
            return None;
        }
        let (now, pause) = start(queue)?;
        let waiter = queue.move_on(id, now);
        state.waiting -= usize::from(waiter.is_some());
        (self.id, self.pause) = (id, pause);
        waiter
    }

    /// Removes the queue. `false` if a waiter has come.
    fn end(&self) -> bool {
        let mut state = self.queues.0.state.lock();
        let Some(queue) = state.led_by(&self.key, self.id) else { return true };
        if queue.is_waited_for() {
            return false;
        }
        let mut turns = queue.turns;
        if let Some((now, round_trip)) = self.released {
            turns.released(now, round_trip);
        }
        let ended = state.queues.remove_entry(&self.key);
        state.keep(&self.key, turns, &self.queues.0.clock);
        drop(state);
        drop(ended);
        true
    }
}

impl Drop for QueueHead {
    fn drop(&mut self) {
        let Some(mut parts) = self.0.take() else { return };
        // A loop, because a waiter that has just left returns its turn.
        while !parts.end() {
            let now = parts.queues.0.clock.now();
            let limit = parts.queues.0.turn_limit;
            // A key with a limit has free places, or its turns are counted when one is released.
            let counts = !parts.key.key.has_limit();
            let next = parts.next(|Queue { turns, .. }| {
                Some((now, if counts { turns.compete(now, limit) } else { turns.pause(now) }))
            });
            let Some(waiter) = next else { continue };
            match waiter.turn.send(Turn::Compete { head: Self(Some(parts)), in_doubt: None }) {
                Err(Turn::Compete { mut head, .. }) => match head.0.take() {
                    Some(returned) => parts = returned,
                    None => return,
                },
                _ => return,
            }
        }
    }
}
