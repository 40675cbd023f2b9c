//! When a waiter retries while its store has suspended the queue, on a paused clock.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::clock::{Clock, Moment};
use crate::key::LockKey;
use crate::lock::{KeeperMode, LockSettings, Locker};
use crate::store::custom::*;
use crate::store::queue::Suspension;
use crate::store::{Holder, OwnerToken, StoreError};

/// Refuses each attempt before `free_at`, and reports `position` and `suspension` with the refusal.
#[derive(Clone, Debug)]
struct Suspended {
    clock: Clock,
    free_at: Moment,
    position: u8,
    suspension: Suspension,
    attempts: Arc<AtomicU32>,
}

impl LockStore for Suspended {
    async fn acquire(&self, _: Attempt<'_>) -> Result<Acquire, StoreError> {
        self.attempts.fetch_add(1, Ordering::Relaxed);
        let mut holder = Holder::from_value(b"rival", Some(Duration::from_secs(30)));
        (holder.position, holder.suspension) = (self.position, Some(self.suspension));
        Ok(if self.clock.now() < self.free_at { Acquire::Held(holder) } else { Acquire::Acquired })
    }

    async fn acquire_place(&self, _: Attempt<'_>) -> Result<AcquirePlace, StoreError> {
        unreachable!("the key has no limit")
    }

    async fn renew(&self, _: Owned<'_>, _: Duration) -> Result<Renewal, StoreError> {
        Ok(Renewal::Renewed)
    }

    async fn release(&self, _: Owned<'_>) -> Result<Release, StoreError> {
        Ok(Release::Released)
    }

    async fn hand_over(&self, _: Owned<'_>, _: &OwnerToken, _: Duration) -> Result<Release, StoreError> {
        unreachable!("there is one request")
    }

    async fn fence(&self, _: Owned<'_>) -> Result<Fence, StoreError> {
        unreachable!("no fencing token is requested")
    }

    async fn clean_up(&self, _: Owned<'_>, _: &Unanswered) -> Result<Release, StoreError> {
        Ok(Release::Missing)
    }

    async fn holder(&self, _: &LockKey, _: Duration) -> Result<Option<Holder>, StoreError> {
        Ok(None)
    }

    async fn open_watch(&self, _: ChangeSink) -> OpenedWatch {
        Ok(None)
    }

    async fn check(&self, _: Check<'_>) -> Result<(), StoreError> {
        Ok(())
    }

    fn server_monitor(&self) -> Option<ServerMonitor> {
        None
    }

    fn isolated(&self) -> Self {
        self.clone()
    }
}

/// Returns for how long the freed lock stayed unused, and the number of attempts.
async fn wait(held_for: Duration, position: u8, suspension: Suspension) -> (Duration, u32) {
    let (clock, attempts) = (Clock::tokio(), Arc::<AtomicU32>::default());
    let free_at = clock.now() + held_for;
    let store =
        Suspended { clock: clock.clone(), free_at, position, suspension, attempts: Arc::clone(&attempts) };
    let settings = LockSettings::builder().max_wait(Duration::from_mins(1)).build().unwrap();
    let locker =
        Locker::builder(store, "p:").settings(settings).keeper(KeeperMode::Task).clock(clock.clone());
    let _guard = locker.build().unwrap().acquire_unsupervised(&LockKey::new("k").unwrap()).await.unwrap();
    (clock.now().since(free_at), attempts.load(Ordering::Relaxed))
}

const SOON: Duration = Duration::from_millis(20);

#[tokio::test(start_paused = true)]
async fn first_waiter_of_a_suspended_queue_takes_a_freed_lock_within_20_ms() {
    for held_for in (1..100).map(Duration::from_millis) {
        for suspension in [Suspension::Stall, Suspension::Overload] {
            let (unused, _) = wait(held_for, 1, suspension).await;
            assert!(unused <= SOON, "{unused:?} after {held_for:?} in {suspension:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_without_an_entry_takes_a_lock_that_is_freed_just_after_a_stall_within_20_ms() {
    for held_for in (1..15).map(Duration::from_millis) {
        let (unused, attempts) = wait(held_for, 0, Suspension::Stall).await;
        assert!(unused <= SOON && attempts == 2, "{unused:?} after {held_for:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_sends_at_most_40_attempts_in_2_s_if_replies_stay_slow_after_a_stall() {
    let (_, attempts) = wait(Duration::from_secs(2), 0, Suspension::Stall).await;
    assert!(attempts <= 40, "{attempts}");
}
