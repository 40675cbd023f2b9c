//! Several keys, of which some have a limit.

use std::num::NonZeroU8;

use futures_util::future::join_all;
use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs, within};
use test_support::guards::Guards;
use test_support::lockers::patient_locker;
use test_support::redis_server::RedisServer;
use test_support::running::{Running, ends};
use tokio::time::sleep;
use tower_redis_lock::LockKey;

fn limited(name: &str, places: u8) -> LockKey {
    key(name).at_most(NonZeroU8::new(places).unwrap())
}

#[tokio::test]
async fn acquire_all_holds_no_semaphore_place_while_it_waits_for_another_key() {
    let redis = RedisServer::start().await;
    let locker = patient_locker(&redis.url());
    // The limit sorts before and after the busy key, which is exclusive or has a limit too.
    for (tenant, order) in [("a", key("m")), ("z", key("m")), ("a", limited("m", 1)), ("z", limited("m", 1))]
    {
        let keys = [limited(tenant, 3), order];
        let running = locker.keep_all(&keys).await.unwrap();
        let repeat = || {
            let (locker, keys) = (locker.clone(), keys.clone());
            Running::start(async move { locker.keep_all(&keys).await.unwrap().release().await.unwrap() })
        };
        let repeats = vec![repeat(), repeat()];
        eventually("both to wait without a place", secs(20), async || {
            let seen = locker.inspect();
            seen.waiting().len() == 2 && seen.held().len() == 2
        })
        .await;
        let others = [
            locker.acquire_unsupervised(&keys[0]).await.unwrap(),
            locker.acquire_unsupervised(&keys[0]).await.unwrap(),
        ];
        assert_eq!(locker.inspect().waiting().len(), 2);
        drop((others, running));
        ends(repeats).await;
    }
}

#[tokio::test]
async fn concurrent_calls_that_use_the_same_keys_as_locks_and_semaphores_all_succeed() {
    let redis = RedisServer::start().await;
    let lists =
        [[limited("a", 1), key("b")], [key("a"), limited("b", 1)], [limited("a", 1), limited("b", 1)]];
    join_all(lists.iter().map(async |keys| {
        let locker = patient_locker(&redis.url());
        for _ in 0..3 {
            let guards = locker.keep_all(keys).await.unwrap();
            assert!(
                guards
                    .held()
                    .iter()
                    .zip(["p:a", "p:b"])
                    .all(|(held, name)| held.key().as_bytes() == name.as_bytes())
            );
            sleep(ms(20)).await;
            guards.release().await.unwrap();
        }
    }))
    .await;
}

#[tokio::test]
async fn acquire_all_gets_two_semaphores_that_are_both_constantly_contended() {
    let redis = RedisServer::start().await;
    let (locker, keys) = (patient_locker(&redis.url()), [limited("a", 2), limited("b", 2)]);
    let client = |key: &LockKey| {
        let (locker, key) = (locker.clone(), key.clone());
        Running::start(async move { while locker.with_lock(&key, |_| sleep(ms(50))).await.is_ok() {} })
    };
    let clients: Vec<_> = keys.iter().cycle().take(12).map(client).collect();
    for _ in 0..4 {
        sleep(ms(70)).await;
        within("both keys", secs(30), locker.keep_all(&keys)).await.unwrap().release().await.unwrap();
    }
    assert!(!clients.iter().any(Running::has_ended), "a request has failed");
}
