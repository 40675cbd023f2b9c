//! A request keeps its time of arrival, even if it is not polled for a while or wants several keys.

use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::running::{Running, ends};
use tokio::time::sleep;
use tower_redis_lock::Locker;

/// The order in which the calls of a stream run, if its consumer pauses after each of these items.
pub(crate) async fn order_with_pauses(locker: &Locker, pause: Duration, after: &[u32]) -> Vec<u32> {
    let (key, ran) = (key("k"), Mutex::new(Vec::new()));
    let work = async |number| {
        ran.lock().push(number);
        sleep(ms(20)).await;
        number
    };
    let calls = stream::iter(1..=4).map(|number| locker.with_lock_scoped(&key, move |_| work(number)));
    let mut calls = calls.buffered(4);
    while let Some(number) = calls.next().await {
        if after.contains(&number.unwrap()) {
            sleep(pause).await;
        }
    }
    ran.lock().clone()
}

/// A call waits for `a`, and then for `b`. A request for `b` arrives meanwhile, on the locker `later`.
pub(crate) async fn check_second_key_has_the_rank_of_the_call(own: &Locker, later: &Locker) {
    let (a, b) = (
        own.acquire_unsupervised(&key("a")).await.unwrap(),
        own.acquire_unsupervised(&key("b")).await.unwrap(),
    );
    let ran = Arc::new(Mutex::new(Vec::new()));
    let start = |locker: &Locker, name, keys: Vec<_>| {
        let (locker, ran) = (locker.clone(), Arc::clone(&ran));
        Running::start(async move {
            let guards = locker.keep_all(&keys).await.unwrap();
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
