//! Tests the three ways to learn who holds a lock: the result of an `acquire` on a held lock, the
//! `holder` method, and a watch (a subscription to key changes).

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use super::claim::{Claim, LONG_TTL, MAX_CLOCK_DRIFT, SHORT_TTL, STEP_TIMEOUT, done};
use crate::clock::Clock;
use crate::key::LockKey;
use crate::store::{
    Change, ChangeSink, Holder, LockStore, OwnerLabel, OwnerToken, Ownership, Release, Renewal,
};

/// An attempt to acquire a held lock returns the current holder's token.
pub async fn a_refusal_names_the_holder<S: LockStore>(store: &S) {
    let holder = Claim::on(store, "holder");
    let Some(part) = OwnerLabel::from_untrusted([b'x'; 64]) else { panic!("a label") };
    // Two joined labels make the longest possible token, which the store must report in full.
    let labelled = Claim { token: OwnerToken::labelled(&part.and(&part)), ..holder.rival() };
    holder.lock(LONG_TTL).await;
    assert_eq!(holder.reported_holder().await, Some(holder.token.clone()));
    assert_eq!(holder.hand_over(&labelled, LONG_TTL).await, Release::Released);
    assert_eq!(holder.reported_holder().await, Some(labelled.token.clone()));
    assert_eq!(labelled.renew(LONG_TTL).await, Renewal::Renewed);
    assert_eq!(labelled.release().await, Release::Released);
    labelled.lock(LONG_TTL).await;
    assert_eq!(holder.reported_holder().await, Some(labelled.token.clone()));
    assert_eq!(labelled.release().await, Release::Released);
}

/// `holder` returns the holder's token and the remaining time, until the lock is free.
pub async fn holder_returns_the_token_and_the_remaining_time<S: LockStore>(store: &S) {
    let holder = Claim::on(store, "holder");
    let next = holder.rival();
    assert_eq!(holder.holder().await, None, "holder of a lock that was never acquired");
    holder.lock(LONG_TTL).await;
    let seen = async |claim: &Claim<'_, S>, most: Duration| {
        let info = claim.holder().await.unwrap_or_else(|| panic!("{:?} has no holder", claim.key));
        assert_eq!(info.token(), Some(&claim.token), "the holder's token");
        let remaining = info.remaining().unwrap_or_else(|| panic!("{:?} has no expiry", claim.key));
        assert!(remaining <= most && remaining + STEP_TIMEOUT > most, "{remaining:?} left of {most:?}");
    };
    seen(&holder, LONG_TTL).await;
    assert_eq!(holder.renew(LONG_TTL * 2).await, Renewal::Renewed);
    seen(&holder, LONG_TTL * 2).await;
    assert_eq!(holder.hand_over(&next, LONG_TTL).await, Release::Released);
    seen(&next, LONG_TTL).await;
    assert_eq!(next.renew(SHORT_TTL).await, Renewal::Renewed);
    holder.lock_when_free().await;
    seen(&holder, LONG_TTL).await;
    assert_eq!(holder.release().await, Release::Released);
    assert_eq!(holder.holder().await, None, "holder of a lock that was released");
}

/// `LockStore::holder` is read-only: it never acquires, extends or releases the lock.
pub async fn holder_does_not_change_the_lock<S: LockStore>(store: &S) {
    let holder = Claim::on(store, "look");
    let rival = holder.rival();
    assert_eq!(rival.holder().await, None);
    assert_eq!(holder.renew(LONG_TTL).await, Renewal::Missing, "`holder` acquired the lock");
    let clock = Clock::system();
    let start = clock.now();
    holder.lock(SHORT_TTL).await;
    while rival.holder().await.as_ref().and_then(Holder::token) == Some(&holder.token) {
        assert!(clock.now().since(start) < STEP_TIMEOUT, "`holder` extended a lock of {SHORT_TTL:?}");
        sleep(Duration::from_millis(5)).await;
    }
    assert!(clock.now().since(start) + MAX_CLOCK_DRIFT >= SHORT_TTL, "`holder` released the lock");
    rival.lock(LONG_TTL).await;
    assert_eq!(rival.release().await, Release::Released);
}

/// `KeyWatch::look` reports who holds a lock, and the next change to that key triggers a
/// notification. Applies only to stores that support change notifications.
pub async fn a_watch_returns_the_owner_and_reports_the_next_change<S: LockStore>(store: &S) {
    let (sender, mut changes) = mpsc::unbounded_channel();
    let sink = ChangeSink::new(move |change| drop(sender.send(change)));
    let Some(watch) = done("open_watch", store.open_watch(sink).await) else { return };
    let holder = Claim::on(store, "watch");
    let rival = holder.rival();
    let look = async |claim: &Claim<'_, S>| done("look", watch.look(claim.owned()).await);

    assert_eq!(look(&rival).await, Ownership::Free);
    holder.lock(LONG_TTL).await;
    wait_for_change(&mut changes, &holder.key, "the acquisition of a free lock").await;

    assert_eq!(look(&holder).await, Ownership::Ours);
    assert_eq!(look(&rival).await, Ownership::Other);
    assert_eq!(holder.release().await, Release::Released);
    wait_for_change(&mut changes, &holder.key, "a release").await;

    rival.lock(SHORT_TTL).await;
    while look(&holder).await != Ownership::Free {
        wait_for_change(&mut changes, &holder.key, "an expiry").await;
    }
}

async fn wait_for_change(changes: &mut mpsc::UnboundedReceiver<Change>, key: &LockKey, what: &str) {
    let reported = async {
        loop {
            match changes.recv().await {
                Some(Change::Key(changed)) if changed == *key => return,
                Some(Change::All) => return,
                Some(_) => {}
                None => panic!("the watch was closed before it reported {what}"),
            }
        }
    };
    if timeout(STEP_TIMEOUT, reported).await.is_err() {
        panic!("the watch did not report {what}");
    }
}
