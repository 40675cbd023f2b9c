//! A request keeps its time of arrival, also if it is not polled for a while or wants several keys.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::time::sleep;
use tower_redis_lock::{LockSettings, Locker};

use crate::doubles::scripted_store::ScriptedStore;
use crate::doubles::{key, locker};
use crate::support::eventually::{eventually, ms, secs};
use crate::support::instances::instance;
use crate::support::redis_server::RedisServer;
use crate::support::running::{Running, ends};

/// The order in which the calls of a stream run, if its consumer pauses after each of these items.
async fn order_with_pauses(locker: &Locker, pause: Duration, after: &[u32]) -> Vec<u32> {
    let (key, ran) = (key("k"), Mutex::new(Vec::new()));
    let work = async |number| {
        ran.lock().push(number);
        sleep(ms(20)).await;
        number
    };
    let calls = stream::iter(1..=4).map(|number| locker.with_lock(&key, move |_| work(number)));
    let mut calls = calls.buffered(4);
    while let Some(number) = calls.next().await {
        if after.contains(&number.unwrap()) {
            sleep(pause).await;
        }
    }
    ran.lock().clone()
}

#[tokio::test(start_paused = true)]
async fn calls_of_a_stream_keep_their_order_if_its_consumer_pauses() {
    for pause in [900, 1200, 1600, 3000, 40_000].map(ms) {
        for after in [&[1][..], &[2], &[1, 2, 3]] {
            let locker = locker(ScriptedStore::distant(ms(1)), LockSettings::builder().max_wait(secs(600)));
            let order = order_with_pauses(&locker, pause, after).await;
            assert_eq!(order, [1, 2, 3, 4], "pauses of {pause:?} after {after:?}");
        }
    }
}

#[tokio::test]
async fn calls_of_a_stream_keep_their_order_on_redis_if_its_consumer_pauses() {
    let redis = RedisServer::start().await;
    assert_eq!(order_with_pauses(&instance(&redis.url()), ms(1400), &[1]).await, [1, 2, 3, 4]);
}

/// A call waits for `a`, and then for `b`. A request for `b` arrives meanwhile, on the locker `later`.
async fn check_second_key_has_the_rank_of_the_call(own: &Locker, later: &Locker) {
    let (a, b) = (own.acquire(&key("a")).await.unwrap(), own.acquire(&key("b")).await.unwrap());
    let ran = Arc::new(Mutex::new(Vec::new()));
    let start = |locker: &Locker, name, keys: Vec<_>| {
        let (locker, ran) = (locker.clone(), Arc::clone(&ran));
        Running::start(async move {
            let guards = locker.acquire_all(&keys).await.unwrap();
            ran.lock().push(name);
            guards.release().await.unwrap();
        })
    };
    let call = start(own, "call", vec![key("a"), key("b")]);
    sleep(ms(500)).await;
    let request = start(later, "request", vec![key("b")]);
    sleep(ms(500)).await;
    a.release().await.unwrap();
    let waits_for_b = async || {
        own.inspect().held().len() == 2 && own.inspect().waiting().iter().all(|seen| seen.key() == key("b"))
    };
    eventually("the call to wait for b", secs(20), waits_for_b).await;
    b.release().await.unwrap();
    ends(vec![call, request]).await;
    assert_eq!(*ran.lock(), ["call", "request"]);
}

#[tokio::test(start_paused = true)]
async fn second_key_of_a_call_has_the_rank_of_the_call_in_its_process() {
    let locker = locker(ScriptedStore::with_watch(), LockSettings::builder().max_wait(secs(60)));
    check_second_key_has_the_rank_of_the_call(&locker, &locker).await;
}

#[tokio::test]
async fn second_key_of_a_call_has_the_rank_of_the_call_in_the_queue() {
    let redis = RedisServer::start().await;
    check_second_key_has_the_rank_of_the_call(&instance(&redis.url()), &instance(&redis.url())).await;
}

/// The later request of the same process has an entry in the queue when the call comes to its key.
#[tokio::test]
async fn second_key_of_a_call_passes_a_later_request_that_is_in_the_queue_already() {
    let redis = RedisServer::start().await;
    let (own, other) = (instance(&redis.url()), instance(&redis.url()));
    let (a, b) = (other.acquire(&key("a")).await.unwrap(), other.acquire(&key("b")).await.unwrap());
    let (first, second) = (own.clone(), own.clone());
    let call = Running::start(async move { first.acquire_all(&[key("a"), key("b")]).await.unwrap() });
    redis.until_key("p:queue:{p:a}").await;
    sleep(ms(500)).await;
    let request = Running::start(async move { second.acquire(&key("b")).await.unwrap() });
    redis.until_key("p:queue:{p:b}").await;
    a.release().await.unwrap();
    let entries = async || redis.get("p:queue:{p:b}").await.map_or(0, |queue| queue.lines().count() - 1);
    eventually("an entry of the call", secs(20), async || entries().await == 2).await;
    b.release().await.unwrap();
    let _guards = call.end().await;
    assert!(!request.has_ended());
}
