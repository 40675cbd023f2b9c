//! Releases the locks that a call has acquired but not yet returned, if its future is no longer polled.
//! `engine/claim/revoke.rs` has the rule.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::{Locker, Records};
use crate::clock::Moment;
use crate::key::LockKey;
use crate::lock::engine::{
    AcquireOptions, Engine, Interruption, MeteredStore, POLL_TOLERANCE, STEP_EVERY, Scheduled, TimerSlot,
    log_revocation,
};
use crate::lock::work::{Hold, Reference};

/// The locks that an acquire call has obtained but not yet returned to its caller, in the same
/// order as the requested keys. Dropping this value releases them in the background. No work is
/// running under these locks yet, so their `max_hold` timers have not started.
pub(crate) struct ProvisionalLocks(Arc<Shared>);

struct Shared {
    engine: Arc<Engine>,
    /// How long the call's future may go unpolled before the background task releases its locks.
    poll_timeout: Duration,
    slot: TimerSlot,
    state: Mutex<State>,
}

struct State {
    locks: Vec<Option<Reference>>,
    polled_at: Moment,
    /// The background task has an entry for these locks in its timer queue.
    is_scheduled: bool,
    is_revoked: bool,
    undo: Option<Undo>,
}

/// A callback that rolls back an unpolled call's writes to the store, just before the background task
/// releases the call's locks. The argument is the store to send the rollback to.
type Undo = Box<dyn FnOnce(Arc<dyn MeteredStore>) -> BoxFuture<'static, ()> + Send>;

impl ProvisionalLocks {
    pub(crate) fn new(locker: &Locker, keys: usize, options: &AcquireOptions) -> Self {
        let locks = (0..keys).map(|_| None).collect();
        let polled_at = locker.now();
        Self(Arc::new(Shared {
            engine: Arc::clone(&locker.context.engine),
            poll_timeout: STEP_EVERY + POLL_TOLERANCE + options.extra_tolerance,
            slot: TimerSlot::default(),
            state: Mutex::new(State { locks, polled_at, is_scheduled: false, is_revoked: false, undo: None }),
        }))
    }

    /// Waits for `delay`, so that a previous holder can notice that it lost the lock, and then
    /// returns `lock`.
    pub(crate) async fn after_delay(
        locker: &Locker,
        options: &AcquireOptions,
        lock: Reference,
        delay: Duration,
    ) -> Result<Reference, Interruption> {
        let provisional = Self::new(locker, 1, options);
        provisional.put(0, lock);
        Ok(provisional.into_locks_after(delay).await?.remove(0))
    }

    pub(crate) fn put(&self, index: usize, lock: Reference) {
        lock.hold().count_max_hold_from(Moment::NEVER);
        self.put_after_work(index, lock);
    }

    /// Like `put`, but leaves the lock's `max_hold` timer running. Use this for a lock that must
    /// stay held after its work has finished. `max_hold` still applies, because a task spawned by
    /// the work may still be using the lock.
    pub(crate) fn put_after_work(&self, index: usize, lock: Reference) {
        let mut state = self.0.state.lock();
        debug_assert!(state.locks[index].is_none(), "a call acquires each key once");
        state.locks[index] = Some(lock);
        let was_scheduled = std::mem::replace(&mut state.is_scheduled, true);
        drop(state);
        if !was_scheduled {
            self.0.engine.background.schedule(&self.0);
        }
    }

    /// Registers `undo` to run just before the background task releases these locks, which happens
    /// if the call's future stops being polled.
    pub(crate) fn undo_with<F>(&self, locker: &Locker, undo: impl FnOnce(Records) -> F + Send + 'static)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let timeout = locker.settings().command_timeout();
        let undo: Undo = Box::new(move |store| Box::pin(undo(Records { store, timeout })));
        let _earlier = self.0.state.lock().undo.replace(undo);
    }

    pub(crate) fn has(&self, index: usize) -> bool {
        self.0.state.lock().locks[index].is_some()
    }

    pub(super) fn any(&self, is_it: impl Fn(&Hold) -> bool) -> bool {
        self.0.state.lock().locks.iter().flatten().any(|lock| is_it(lock.hold()))
    }

    pub(super) fn holds(&self) -> Vec<Arc<Hold>> {
        self.0.state.lock().locks.iter().flatten().map(|lock| Arc::clone(lock.hold())).collect()
    }

    /// Removes and returns the locks at the given indexes, skipping any that have not been
    /// acquired.
    pub(crate) fn take(&self, indexes: impl IntoIterator<Item = usize>) -> Vec<Reference> {
        let mut state = self.0.state.lock();
        indexes.into_iter().filter_map(|index| state.locks[index].take()).collect()
    }

    /// Awaits the future `part`, recording the time of each poll. If polling stops for so long
    /// that the background task releases the locks, the next poll drops `part` and returns an
    /// error.
    pub(crate) async fn while_polled<F: Future>(&self, part: F) -> Result<F::Output, Interruption> {
        let mut part = pin!(part);
        // Force a poll at regular intervals. Without this heartbeat, a long sleep in `part` would
        // be mistaken for the application no longer polling the future.
        let mut heartbeat = interval(STEP_EVERY);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        poll_fn(|cx| {
            self.note_poll()?;
            if let Poll::Ready(output) = part.as_mut().poll(cx) {
                return Poll::Ready(Ok(output));
            }
            while heartbeat.poll_tick(cx).is_ready() {}
            Poll::Pending
        })
        .await
    }

    fn note_poll(&self) -> Result<(), Interruption> {
        let now = self.0.engine.clock.now();
        let mut state = self.0.state.lock();
        if state.is_revoked {
            return Err(Interruption::Revoked { polled_at: state.polled_at });
        }
        state.polled_at = now;
        Ok(())
    }

    /// Returns the locks once it is safe to start the work. If Redis may have just restarted or
    /// failed over, first waits for previous holders to notice that they lost their locks. The new
    /// locks are renewed during the wait.
    pub(crate) async fn into_locks(self) -> Result<Vec<Reference>, Interruption> {
        let starts_at = self.0.state.lock().locks.iter().flatten().map(|lock| lock.hold().starts_at()).max();
        let delay = starts_at.map_or(Duration::ZERO, |at| at.since(self.0.engine.clock.now()));
        self.into_locks_after(delay).await
    }

    async fn into_locks_after(self, delay: Duration) -> Result<Vec<Reference>, Interruption> {
        if !delay.is_zero() {
            self.while_polled(sleep(delay)).await?;
        }
        let count = self.0.state.lock().locks.len();
        let locks = self.take(0..count);
        // Fail if the background task released the locks just before we took them. Checking after
        // `take` avoids a race, because the background task can no longer reach the locks.
        self.note_poll()?;
        let now = self.0.engine.clock.now();
        for lock in &locks {
            lock.hold().count_max_hold_from(now);
        }
        let lost = locks.iter().find_map(|lock| lock.hold().lost_reason()).filter(|_| !delay.is_zero());
        lost.map_or(Ok(locks), |reason| Err(Interruption::Lost(reason)))
    }
}

impl Locker {
    /// Records in the log and metrics that work under a newly acquired lock is being delayed,
    /// because Redis may have restarted or failed over.
    pub(crate) fn note_delay(&self, key: &LockKey, delay: Duration) {
        self.metrics().log().debug(
            key,
            format_args!(
                "lock delayed by {delay:?}: Redis may have restarted or failed over, so a previous \
                 holder gets time to stop"
            ),
        );
        self.context.engine.count_start_delay();
    }
}

impl Drop for ProvisionalLocks {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        let locks = std::mem::take(&mut state.locks);
        state.is_scheduled = false;
        drop(state);
        self.0.engine.background.unschedule(&self.0.slot);
        drop(locks);
    }
}

impl Scheduled for Shared {
    fn slot(&self) -> &TimerSlot {
        &self.slot
    }

    fn due_at(&self) -> Option<Moment> {
        let state = self.state.lock();
        state.is_scheduled.then(|| state.polled_at + self.poll_timeout)
    }

    fn run_due(
        self: Arc<Self>,
        now: Moment,
        store: &Arc<dyn MeteredStore>,
    ) -> Option<BoxFuture<'static, ()>> {
        let mut state = self.state.lock();
        if now < state.polled_at + self.poll_timeout {
            drop(state);
            self.engine.background.schedule(&self);
            return None;
        }
        let locks: Vec<_> = state.locks.iter_mut().filter_map(Option::take).collect();
        state.is_revoked |= !locks.is_empty();
        state.is_scheduled = false;
        // Roll back the call's writes only if we are releasing its locks. If `locks` is empty, the
        // call resumed just in time and took the locks, so its writes must stay.
        let undo = state.undo.take().filter(|_| !locks.is_empty());
        drop(state);
        for lock in &locks {
            log_revocation(lock.hold().metrics(), lock.hold().key());
        }
        let undo = undo?(Arc::clone(store));
        Some(Box::pin(async move {
            undo.await;
            drop(locks);
        }))
    }
}
