//! Tests of fencing tokens.

use super::claim::{Claim, LONG_TTL, SHORT_TTL};
use crate::store::{Fence, LockStore, Release, Renewal};

/// Each fencing token is greater than all those previously issued for the same key.
pub async fn fencing_tokens_grow_strictly_over_all_holders<S: LockStore>(store: &S) {
    let first = Claim::on(store, "fence");
    let mut last = 0;
    for round in 0..50 {
        let holder = first.rival();
        holder.lock(LONG_TTL).await;
        // Successive holders request zero, one or two fencing tokens. Those requesting none renew
        // the lock instead, to check that renewals do not disturb the sequence.
        if round % 3 == 0 {
            holder.renew(LONG_TTL).await;
        }
        for _ in 0..round % 3 {
            let number = holder.number().await;
            assert!(number > last, "fencing tokens must increase, but got {number} after {last}");
            last = number;
        }
        assert_eq!(holder.release().await, Release::Released);
    }
}

/// Fencing tokens also grow if the previous lock expired instead of being released.
pub async fn fencing_tokens_grow_over_an_expiry<S: LockStore>(store: &S) {
    let holder = Claim::on(store, "fence-expiry");
    let next = holder.rival();
    holder.lock(LONG_TTL).await;
    let earlier = holder.number().await;
    assert_eq!(holder.renew(SHORT_TTL).await, Renewal::Renewed);
    next.lock_when_free().await;
    let later = next.number().await;
    assert!(later > earlier, "fencing tokens must increase, but got {later} after {earlier}");
    assert_eq!(holder.fence().await, Fence::NotOwned, "a holder whose lock had expired got a fencing token");
    assert_eq!(next.release().await, Release::Released);
}

/// Only the current lock holder can obtain a fencing token.
pub async fn only_the_holder_gets_a_fencing_token<S: LockStore>(store: &S) {
    let holder = Claim::on(store, "fence-other");
    let rival = holder.rival();
    assert_eq!(holder.fence().await, Fence::Missing, "fencing token for a lock without holder");
    holder.lock(LONG_TTL).await;
    assert_eq!(rival.fence().await, Fence::NotOwned, "fencing token for the lock of another token");
    holder.number().await;
    assert_eq!(holder.release().await, Release::Released);
    assert_eq!(holder.fence().await, Fence::Missing, "fencing token for a lock that was released");
}
