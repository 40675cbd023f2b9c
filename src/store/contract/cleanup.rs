//! Tests for cleaning up after cancelled or timed-out operations.

use std::time::Duration;

use super::claim::{Claim, LONG_TTL, STEP_TIMEOUT, drop_after};
use crate::store::{Acquire, Attempt, LockStore, Release, Renewal, StoreErrorKind};

const MAX_POLLS: usize = 200;

/// A cleanup after a finished acquire releases the lock.
pub async fn a_clean_up_releases_a_lock_that_was_acquired<S: LockStore>(store: &S) {
    let holder = Claim::on(store, "clean-up");
    holder.lock(LONG_TTL).await;
    // `clean_up` only has to undo acquires that got no reply. This acquire got a reply, so the
    // store may leave the lock held. In that case, a normal release must free it.
    if holder.clean_up().await != Release::Released {
        assert_eq!(holder.release().await, Release::Released);
    }
    holder.rival().lock(LONG_TTL).await;
}

/// A cleanup frees the lock after an acquire was dropped while its command was in flight.
pub async fn a_clean_up_covers_an_acquire_that_was_dropped<S: LockStore>(store: &S) {
    for polls in 1..MAX_POLLS {
        let claim = Claim::on(store, "clean-up-dropped");
        let answer = drop_after(polls, store.acquire(claim.attempt(LONG_TTL))).await;
        if answer.is_some() {
            return;
        }
        claim.clean_up_unknown().await;
    }
    panic!("an acquire did not end within {MAX_POLLS} polls");
}

/// A cleanup frees the lock after an acquire timed out.
pub async fn a_clean_up_covers_an_acquire_that_timed_out<S: LockStore>(store: &S) {
    for micros in [0, 10, 100, 300, 1000] {
        let claim = Claim::on(store, "clean-up-timeout");
        let attempt = Attempt { timeout: Duration::from_micros(micros), ..claim.attempt(LONG_TTL) };
        match store.acquire(attempt).await {
            Ok(answer) => {
                assert_eq!(answer, Acquire::Acquired);
                assert_eq!(claim.release().await, Release::Released);
            }
            Err(error) => {
                assert_eq!(error.kind(), StoreErrorKind::Timeout, "{error}");
                claim.clean_up_unknown().await;
            }
        }
    }
}

/// A cleanup affects only its own token.
pub async fn a_clean_up_of_an_unknown_token_does_not_free_the_lock<S: LockStore>(store: &S) {
    let holder = Claim::on(store, "clean-up-other");
    let never_sent = holder.rival();
    assert_ne!(never_sent.clean_up().await, Release::Released, "cleanup of a free lock");
    holder.lock(LONG_TTL).await;
    assert_ne!(never_sent.clean_up().await, Release::Released, "cleanup of a lock that another token holds");
    never_sent.refused().await;
    assert_eq!(holder.release().await, Release::Released);
}

/// All methods are cancel safe.
pub async fn a_future_dropped_at_any_poll_leaves_the_store_usable<S: LockStore>(store: &S) {
    for operation in 0..8 {
        let mut ended = false;
        for polls in 1..MAX_POLLS {
            let claim = Claim::on(store, "dropped");
            claim.lock(LONG_TTL).await;
            let owned = claim.owned();
            ended = match operation {
                0 => drop_after(polls, store.acquire(claim.attempt(LONG_TTL).next())).await.is_some(),
                1 => drop_after(polls, store.renew(owned, LONG_TTL)).await.is_some(),
                2 => drop_after(polls, store.release(owned)).await.is_some(),
                3 => drop_after(polls, store.fence(owned)).await.is_some(),
                4 => drop_after(polls, store.hand_over(owned, &claim.token, LONG_TTL)).await.is_some(),
                5 => drop_after(polls, store.acquire_place(claim.attempt(LONG_TTL).next())).await.is_some(),
                6 => drop_after(polls, store.holder(owned.key, STEP_TIMEOUT)).await.is_some(),
                _ => drop_after(polls, store.clean_up(owned, &claim.unanswered)).await.is_some(),
            };
            let other = Claim::on(store, "beside-dropped");
            other.lock(LONG_TTL).await;
            other.number().await;
            assert_eq!(other.renew(LONG_TTL).await, Renewal::Renewed);
            assert_eq!(other.release().await, Release::Released);
            // Whether or not the operation took effect, no other token holds the lock.
            assert_ne!(claim.release().await, Release::NotOwned);
            if ended {
                break;
            }
        }
        assert!(ended, "operation {operation} did not end within {MAX_POLLS} polls");
    }
}
