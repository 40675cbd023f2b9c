//! Tests of the TTL, and of renewals, which reset it.

use std::time::Duration;

use super::claim::{Claim, LONG_TTL, MAX_CLOCK_DRIFT, SHORT_TTL, STEP_TIMEOUT};
use crate::clock::Clock;
use crate::store::{Acquire, LockStore, Release, Renewal};

/// A lock always has an expiry.
pub async fn every_lock_has_an_expiry_from_its_first_moment<S: LockStore>(store: &S) {
    for ttl in [Duration::from_millis(2500), LONG_TTL, Duration::from_hours(400 * 24)] {
        let holder = Claim::on(store, "expiry");
        let rival = holder.rival();
        let (acquired, remaining) = (holder.acquire(ttl).await, rival.refused().await);
        assert_eq!(acquired, Acquire::Acquired);
        assert!(remaining <= ttl && remaining + STEP_TIMEOUT > ttl, "{remaining:?} left of {ttl:?}");
        assert_eq!(holder.release().await, Release::Released);
    }
}

/// A lock expires after its TTL, and not earlier.
pub async fn a_lock_expires_after_its_ttl_and_not_before<S: LockStore>(store: &S) {
    let clock = Clock::system();
    let holder = Claim::on(store, "expires");
    let next = holder.rival();
    let sent = clock.now();
    holder.lock(SHORT_TTL).await;
    next.lock_when_free().await;
    let lived = clock.now().since(sent);
    assert!(lived + MAX_CLOCK_DRIFT >= SHORT_TTL, "a lock of {SHORT_TTL:?} was free after {lived:?}");
    assert_eq!(holder.renew(LONG_TTL).await, Renewal::NotOwned);
    assert_eq!(holder.release().await, Release::NotOwned);
    assert_eq!(next.release().await, Release::Released);
}

/// A renewal sets the remaining time to the TTL, whether this extends or shortens it.
pub async fn a_renewal_replaces_the_ttl<S: LockStore>(store: &S) {
    let clock = Clock::system();
    let holder = Claim::on(store, "renew");
    let rival = holder.rival();
    holder.lock(STEP_TIMEOUT).await;
    assert_eq!(holder.renew(LONG_TTL).await, Renewal::Renewed);
    assert!(rival.refused().await > STEP_TIMEOUT, "a renewal did not extend the lock");
    assert_eq!(holder.renew(STEP_TIMEOUT).await, Renewal::Renewed);
    assert!(rival.refused().await <= STEP_TIMEOUT, "a renewal did not set the ttl that it was given");
    let sent = clock.now();
    assert_eq!(holder.renew(SHORT_TTL).await, Renewal::Renewed);
    rival.lock_when_free().await;
    assert!(clock.now().since(sent) + MAX_CLOCK_DRIFT >= SHORT_TTL, "a renewed lock expired before its ttl");
    assert_eq!(rival.release().await, Release::Released);
}

/// A renewal of a lock that no longer exists fails.
pub async fn a_renewal_never_creates_a_lock<S: LockStore>(store: &S) {
    let holder = Claim::on(store, "renew-missing");
    assert_eq!(holder.renew(LONG_TTL).await, Renewal::Missing, "renewal of a lock that was never acquired");
    holder.lock(LONG_TTL).await;
    assert_eq!(holder.release().await, Release::Released);
    assert_eq!(holder.renew(LONG_TTL).await, Renewal::Missing, "renewal of a lock that was released");
    holder.rival().lock(LONG_TTL).await;
}

/// A renewal by another token changes nothing.
pub async fn a_renewal_never_extends_the_lock_of_another<S: LockStore>(store: &S) {
    let holder = Claim::on(store, "renew-other");
    let rival = holder.rival();
    holder.lock(STEP_TIMEOUT * 3).await;
    assert_eq!(rival.renew(LONG_TTL).await, Renewal::NotOwned);
    assert!(rival.refused().await <= STEP_TIMEOUT * 3, "another token extended the lock");
    assert_eq!(holder.release().await, Release::Released);
}
