//! When a waiter retries while its store has suspended the queue, on a paused clock.

use std::time::Duration;

use crate::clock::{Clock, Moment};
use crate::key::LockKey;
use crate::lock::{KeeperMode, Locker};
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
}

impl LockStore for Suspended {
    async fn acquire(&self, _: Attempt<'_>) -> Result<Acquire, StoreError> {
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

    fn isolated(&self) -> Self {
        self.clone()
    }
}

async fn check_freed_lock_is_taken_within_20_ms(position: u8, suspension: Suspension) {
    for held_for in (1..100).map(Duration::from_millis) {
        let clock = Clock::tokio();
        let free_at = clock.now() + held_for;
        let builder =
            Locker::builder(Suspended { clock: clock.clone(), free_at, position, suspension }, "p:");
        let locker = builder.keeper(KeeperMode::Task).clock(clock.clone()).build().unwrap();
        let _guard = locker.acquire(&LockKey::new("k").unwrap()).await.unwrap();
        let unused = clock.now().since(free_at);
        assert!(unused <= Duration::from_millis(20), "{unused:?} after {held_for:?} in {suspension:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn first_waiter_of_a_suspended_queue_takes_a_freed_lock_within_20_ms() {
    check_freed_lock_is_taken_within_20_ms(1, Suspension::Stall).await;
    check_freed_lock_is_taken_within_20_ms(1, Suspension::Overload).await;
}

#[tokio::test(start_paused = true)]
async fn waiter_without_an_entry_takes_a_freed_lock_within_20_ms_after_a_stall() {
    check_freed_lock_is_taken_within_20_ms(0, Suspension::Stall).await;
}
