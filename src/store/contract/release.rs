//! Tests of releasing a lock, and of handing it over directly to another token.

use super::claim::{Claim, LONG_TTL, STEP_TIMEOUT};
use crate::store::{LockStore, Release, Renewal};

/// A release by another token changes nothing.
pub async fn a_release_never_frees_the_lock_of_another<S: LockStore>(store: &S) {
    let holder = Claim::on(store, "release-other");
    let rival = holder.rival();
    holder.lock(LONG_TTL).await;
    assert_eq!(rival.release().await, Release::NotOwned);
    rival.refused().await;
    assert_eq!(holder.release().await, Release::Released);
}

/// A second release returns `Missing`, or `NotOwned` if another token holds the lock by then.
pub async fn a_release_frees_the_lock_once<S: LockStore>(store: &S) {
    let holder = Claim::on(store, "release-twice");
    let rival = holder.rival();
    assert_eq!(holder.release().await, Release::Missing, "release of a lock that was never acquired");
    holder.lock(LONG_TTL).await;
    assert_eq!(holder.release().await, Release::Released);
    assert_eq!(holder.release().await, Release::Missing, "second release of the same lock");
    rival.lock(LONG_TTL).await;
    assert_eq!(
        holder.release().await,
        Release::NotOwned,
        "release of a lock that another token has acquired since"
    );
    assert_eq!(rival.release().await, Release::Released);
}

/// A handover releases the lock and acquires it for the next token in one step.
pub async fn a_hand_over_gives_the_lock_to_the_next_holder_in_one_step<S: LockStore>(store: &S) {
    let holder = Claim::on(store, "hand-over");
    let (next, rival) = (holder.rival(), holder.rival());
    assert_eq!(holder.hand_over(&next, LONG_TTL).await, Release::Missing, "handover of a free lock");
    next.lock(LONG_TTL).await;
    assert_eq!(
        holder.hand_over(&rival, LONG_TTL).await,
        Release::NotOwned,
        "handover of a lock that another token holds"
    );
    assert_eq!(next.hand_over(&holder, LONG_TTL).await, Release::Released);
    let earlier = holder.number().await;
    assert_eq!(holder.hand_over(&next, STEP_TIMEOUT * 3).await, Release::Released);
    let remaining = rival.refused().await;
    assert!(
        remaining <= STEP_TIMEOUT * 3 && remaining > STEP_TIMEOUT,
        "{remaining:?} of 15 s after a hand-over"
    );
    assert_eq!(
        holder.renew(LONG_TTL).await,
        Renewal::NotOwned,
        "the previous holder must not own the lock after a handover"
    );
    assert_eq!(holder.release().await, Release::NotOwned);
    let later = next.number().await;
    assert!(later > earlier, "fencing tokens must increase, but got {later} after {earlier}");
    assert_eq!(next.hand_over(&next, LONG_TTL).await, Release::Released, "handover to the same token");
    assert_eq!(next.release().await, Release::Released);
}
