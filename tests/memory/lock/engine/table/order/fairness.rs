//! A lock that one process acquires continuously is still available to others.

use std::time::Duration;

use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{Tune as _, key, locker};
use test_support::eventually::{ms, secs};
use test_support::running::{Running, ends};
use tokio::time::{Instant, sleep};
use tower_redis_lock::LockSettings;
use tower_redis_lock::store::LockStore;
use tower_redis_lock::store::custom::Owned;

use crate::scenarios::fairness::{NEVER_WAITS, PATIENT, WAITS_FOR_A_MILLISECOND, busy_client, longest_wait};

/// The busy process gives the lock up 0.5 s after its first hold. To this come its first and its last hold, and eight round trips:
/// two for a pause of the waiting process, which may have used up its own turns, and two for each hold and for the last attempt.
async fn check_longest_wait(busy_clients: usize, max_wait: Duration) {
    for one_way in [0, 1, 2, 5].map(ms) {
        let store = ScriptedStore::distant(one_way);
        let [busy, other] = [(); 2].map(|()| locker(store.clone(), LockSettings::builder()));
        let _busy: Vec<_> = (0..busy_clients).map(|_| busy_client(&busy, max_wait)).collect();
        let longest = longest_wait(&other, 30).await;
        assert!(longest < ms(520) + one_way * 16, "{longest:?}, {one_way:?} one way");
    }
}

#[tokio::test(start_paused = true)]
async fn client_competing_with_eight_clients_of_another_process_waits_within_the_documented_bound() {
    check_longest_wait(8, PATIENT).await;
}

#[tokio::test(start_paused = true)]
async fn client_competing_with_one_busy_client_of_another_process_waits_within_the_documented_bound() {
    check_longest_wait(1, PATIENT).await;
}

#[tokio::test(start_paused = true)]
async fn client_is_not_starved_by_non_waiting_clients_of_another_process() {
    check_longest_wait(1, NEVER_WAITS).await;
    check_longest_wait(4, NEVER_WAITS).await;
}

#[tokio::test(start_paused = true)]
async fn client_is_not_starved_by_clients_of_another_process_with_a_1_ms_max_wait() {
    check_longest_wait(4, WAITS_FOR_A_MILLISECOND).await;
}

#[tokio::test(start_paused = true)]
async fn semaphore_with_free_places_adds_no_fairness_pause() {
    let one_way = ms(2);
    let locker = locker(ScriptedStore::distant(one_way), LockSettings::builder());
    let key = key("k").at_most(10.try_into().unwrap());
    let client = || {
        let (locker, key) = (locker.clone(), key.clone());
        Running::start(async move {
            for _ in 0..200 {
                let start = Instant::now();
                let guard = locker.acquire_unsupervised(&key).await.unwrap();
                // Another request of this process may be asking the store first.
                assert!(start.elapsed() <= one_way * 6, "{:?}", start.elapsed());
                sleep(ms(10)).await;
                guard.release().await.unwrap();
            }
        })
    };
    ends((0..3).map(|_| client()).collect()).await;
}

/// The waiter asks whenever the lock is due to expire, and so meets its second holder twice.
#[tokio::test(start_paused = true)]
async fn waiter_notices_a_release_immediately_after_many_rapid_holder_changes() {
    let (store, key) = (ScriptedStore::with_watch(), key("k"));
    let own = locker(store.clone(), LockSettings::builder().max_wait(secs(600)).retry(secs(60), secs(60)));
    let mut token = store.rival_takes(&key);
    store.renew(Owned::new(&key, &token, secs(1)), ms(30)).await.unwrap();
    let waiter =
        Running::start(
            async move { own.acquire_unsupervised(&test_support::doubles::key("k")).await.unwrap() },
        );
    sleep(ms(20)).await;
    store.free_as(&key, &token);
    token = store.rival_takes(&key);
    store.renew(Owned::new(&key, &token, secs(1)), ms(30)).await.unwrap();
    sleep(ms(20)).await;
    store.renew(Owned::new(&key, &token, secs(1)), secs(60)).await.unwrap();
    sleep(ms(20)).await;
    for _ in 0..10 {
        store.free_as(&key, &token);
        token = store.rival_takes(&key);
        sleep(ms(2)).await;
    }
    store.free_as(&key, &token);
    let freed = Instant::now();
    let _guard = waiter.end().await;
    assert!(freed.elapsed() < ms(5), "{:?}", freed.elapsed());
}
