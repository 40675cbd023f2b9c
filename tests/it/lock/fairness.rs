//! A lock that one process acquires continuously is still available to others.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tower_redis_lock::store::LockStore;
use tower_redis_lock::store::custom::Owned;
use tower_redis_lock::{LockSettings, Locker};

use crate::doubles::scripted_store::ScriptedStore;
use crate::doubles::{Tune as _, key, locker};
use crate::support::eventually::{ms, secs};
use crate::support::lockers::{default_locker, redis_locker};
use crate::support::proxy::Proxy;
use crate::support::redis_server::RedisServer;
use crate::support::running::{Running, ends};

/// How the clients of the busy process wait. All try again as soon as the lock is released or was refused.
const PATIENT: Duration = secs(60);
const NEVER_WAITS: Duration = ms(0);
/// Has often given up by the time when the lock is handed over to it.
const WAITS_FOR_A_MILLISECOND: Duration = ms(1);

fn busy_client(locker: &Locker, max_wait: Duration) -> Running<()> {
    let locker = locker.clone();
    Running::start(async move {
        loop {
            if let Ok(guard) = locker.acquire_within(&key("k"), max_wait).await {
                sleep(ms(if max_wait == PATIENT { 1 } else { 5 })).await;
                // On a busy machine, the answer can be late. Then the release continues in the background.
                let _late = guard.release().await;
            } else {
                sleep(ms(1)).await;
            }
        }
    })
}

/// Acquires the lock `turns` times. Returns the longest wait.
async fn longest_wait(locker: &Locker, turns: usize) -> Duration {
    let mut longest = ms(0);
    for _ in 0..turns {
        let start = Instant::now();
        let guard = locker.acquire_within(&key("k"), secs(20)).await.expect("the lock");
        longest = longest.max(start.elapsed());
        sleep(ms(1)).await;
        let _late = guard.release().await;
    }
    longest
}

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
async fn one_client_beside_eight_of_another_process_waits_for_less_than_the_documented_bound() {
    check_longest_wait(8, PATIENT).await;
}

#[tokio::test(start_paused = true)]
async fn one_client_beside_one_busy_client_of_another_process_waits_for_less_than_the_documented_bound() {
    check_longest_wait(1, PATIENT).await;
}

#[tokio::test(start_paused = true)]
async fn one_client_beside_clients_of_another_process_that_never_wait_gets_its_turns() {
    check_longest_wait(1, NEVER_WAITS).await;
    check_longest_wait(4, NEVER_WAITS).await;
}

#[tokio::test(start_paused = true)]
async fn one_client_beside_clients_of_another_process_that_wait_for_a_millisecond_gets_its_turns() {
    check_longest_wait(4, WAITS_FOR_A_MILLISECOND).await;
}

#[tokio::test(start_paused = true)]
async fn requests_do_not_pause_while_places_of_their_limit_are_free() {
    let one_way = ms(2);
    let locker = locker(ScriptedStore::distant(one_way), LockSettings::builder());
    let key = key("k").at_most(10.try_into().unwrap());
    let client = || {
        let (locker, key) = (locker.clone(), key.clone());
        Running::start(async move {
            for _ in 0..200 {
                let start = Instant::now();
                let guard = locker.acquire(&key).await.unwrap();
                // Another request of this process may be asking the store first.
                assert!(start.elapsed() <= one_way * 6, "{:?}", start.elapsed());
                sleep(ms(10)).await;
                guard.release().await.unwrap();
            }
        })
    };
    ends((0..3).map(|_| client()).collect()).await;
}

/// In real time, the waits depend on how busy the machine is.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_client_beside_a_busy_process_gets_its_turns_on_redis() {
    let redis = RedisServer::start().await;
    for (busy_clients, max_wait) in
        [(8, PATIENT), (1, PATIENT), (1, NEVER_WAITS), (4, NEVER_WAITS), (4, WAITS_FOR_A_MILLISECOND)]
    {
        let [busy, other] = [(); 2].map(|()| default_locker(&redis.url(), ""));
        let _busy: Vec<_> = (0..busy_clients).map(|_| busy_client(&busy, max_wait)).collect();
        longest_wait(&other, 5).await;
    }
}

/// The number of times that a client acquired the lock, and its longest wait.
#[derive(Clone, Copy, Debug, Default)]
struct Turns {
    count: usize,
    longest: Duration,
}

async fn locker_behind(proxy: &Proxy, one_way: Duration) -> Locker {
    proxy.delay_commands(one_way);
    proxy.delay_replies(one_way);
    redis_locker(&proxy.url(), "", LockSettings::builder().max_wait(secs(20)))
}

/// One or two holders at a time, for long enough that the lock is rarely free.
fn client_of_limit(limit: u8, locker: Locker, end: Instant) -> Running<Turns> {
    let key = key("k").at_most(limit.try_into().unwrap());
    Running::start(async move {
        let mut turns = Turns::default();
        while Instant::now() < end {
            let start = Instant::now();
            let guard = locker.acquire(&key).await.expect("the lock within max_wait");
            turns = Turns { count: turns.count + 1, longest: turns.longest.max(start.elapsed()) };
            sleep(ms(50)).await;
            let _late = guard.release().await;
        }
        turns
    })
}

/// The limit is higher than the documented one, because the machine may be busy.
/// Without fairness, the wait is 8 s.
async fn check_other_process_gets_turns(busy_clients: usize, one_way: Duration, limit: u8) {
    let redis = RedisServer::start().await;
    let (near, far) = (Proxy::to(redis.addr()).await, Proxy::to(redis.addr()).await);
    let busy = locker_behind(&near, one_way).await;
    let other = locker_behind(&far, one_way).await;
    let end = Instant::now() + secs(8);
    let busy: Vec<_> = (0..busy_clients).map(|_| client_of_limit(limit, busy.clone(), end)).collect();
    let other = client_of_limit(limit, other, end).end().await;
    let busy = ends(busy).await;
    assert!(other.longest < secs(6), "{busy_clients} busy clients, {one_way:?} one way: {other:?}");
    assert!(other.count >= 2, "{other:?} beside {busy:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_client_beside_clients_of_another_process_that_use_up_a_limit_gets_its_turns() {
    tokio::join!(
        check_other_process_gets_turns(1, ms(1), 1),
        check_other_process_gets_turns(4, ms(1), 1),
        check_other_process_gets_turns(8, ms(2), 2),
    );
}

/// The waiter asks whenever the lock is due to expire, and so meets its second holder twice.
#[tokio::test(start_paused = true)]
async fn waiter_that_has_met_one_of_many_short_holders_twice_still_notices_a_release_at_once() {
    let (store, key) = (ScriptedStore::with_watch(), key("k"));
    let own = locker(store.clone(), LockSettings::builder().max_wait(secs(600)).retry(secs(60), secs(60)));
    let mut token = store.rival_takes(&key);
    store.renew(Owned::new(&key, &token, secs(1)), ms(30)).await.unwrap();
    let waiter = Running::start(async move { own.acquire(&crate::doubles::key("k")).await.unwrap() });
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
