//! Fills that outlive their callers, and callers that fail or are stuck.

use std::future::{pending, ready};
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use futures_util::future::join_all;
use futures_util::poll;
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::eventually::{eventually, ms, secs, within};
use test_support::lockers::{tolerant, waiting_locker};
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::time::{sleep, timeout};
use tower_redis_lock::{AcquireError, LockError, LostReason, OnLost};

type Value = Result<u8, &'static str>;

fn miss() -> impl Future<Output = Result<Option<u8>, &'static str>> {
    ready(Ok(None))
}

#[tokio::test]
async fn cache_fill_runs_once_even_if_its_caller_is_dropped_and_shutdown_waits_for_it() {
    let redis = RedisServer::start().await;
    let (locker, cache, fills) =
        (waiting_locker(&redis.url(), secs(60)), Arc::new(OnceLock::new()), AtomicUsize::new(0));
    let (k, (go, gone)) = (key("k"), tokio::sync::watch::channel(()));
    let fill = |_| {
        fills.fetch_add(1, Ordering::Relaxed);
        let (cache, mut gone) = (Arc::clone(&cache), gone.clone());
        async move { gone.changed().await.map(|()| *cache.get_or_init(|| 7)) }
    };
    let call = || locker.single_flight(&k, || ready(Ok(cache.get().copied())), fill);
    eventually("the fill", secs(20), async || {
        timeout(ms(200), call()).await.unwrap_err();
        fills.load(Ordering::Relaxed) > 0
    })
    .await;
    timeout(ms(200), call()).await.unwrap_err();

    timeout(ms(50), locker.drain(secs(60))).await.unwrap_err();
    go.send(()).unwrap();
    assert_eq!(locker.drain(secs(20)).await.unfinished(), 0);
    assert_eq!((cache.get(), fills.into_inner(), redis.get("p:k").await), (Some(&7), 1, None));
}

#[tokio::test]
async fn hanging_cache_fill_times_out_and_releases_its_lock_in_abort_and_notify_mode() {
    let redis = RedisServer::start().await;
    for on_lost in [OnLost::Abort, OnLost::Notify] {
        let locker = waiting_locker(&redis.url(), secs(60));
        let locker = locker.with_settings(
            locker.settings().to_builder().on_lost(on_lost).max_hold(ms(100)).build().unwrap(),
        );
        let result = locker.single_flight(&key("k"), miss, |_| pending::<Value>()).await;
        assert!(matches!(result, Err(LockError::Lost(LostReason::MaxHold))), "{result:?}");
        redis.until_no_key("p:k", secs(10)).await;
    }
}

#[tokio::test]
async fn panic_in_a_cache_fill_reaches_its_caller_and_releases_the_lock() {
    let redis = RedisServer::start().await;
    let locker = waiting_locker(&redis.url(), secs(60));
    let call = tokio::spawn(async move {
        let fill = |_| async { panic!("in the fill") };
        locker.single_flight(&key("k"), miss, fill).await.map(drop)
    });
    assert_eq!(call.await.unwrap_err().into_panic().downcast_ref(), Some(&"in the fill"));
    redis.until_no_key("p:k", secs(10)).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn warnings_for_failed_hanging_or_cancelled_cache_fills_are_rate_limited() {
    let (redis, logged, k) = (RedisServer::start().await, Logged::start(), key("k"));
    let warnings = |text| logged.lines_with(text).iter().filter(|line| line.contains("WARN")).count();
    let failing = waiting_locker(&redis.url(), secs(1));
    let fill = |_| async {
        sleep(ms(300)).await;
        Value::Err("no")
    };
    join_all((0..40).map(|_| failing.single_flight(&k, miss, fill))).await;
    for _ in 0..5 {
        failing.single_flight(&k, miss, async |_| Value::Err("no")).await.unwrap().unwrap_err();
    }
    assert!(warnings("fill failed") == 5 && warnings("") <= 10, "{}", logged.text());

    // The same locker: one kind of warning hides no other.
    timeout(secs(3), failing.single_flight_scoped(&k, miss, |_| pending::<Value>())).await.unwrap_err();
    assert_eq!(
        (warnings("fill runs for longer than max_wait"), warnings("fill dropped with its caller")),
        (1, 1)
    );
}

#[tokio::test]
async fn queued_single_flight_callers_get_a_store_error_during_an_outage() {
    let mut redis = RedisServer::start().await;
    let locker = waiting_locker(&redis.url(), secs(600));
    locker.check().await.unwrap();
    redis.kill();
    let call = || {
        let locker = locker.clone();
        Running::start(async move { locker.single_flight(&key("k"), miss, |_| ready(Ok(1))).await })
    };
    let (_first, early) = (call(), call());
    sleep(ms(2500)).await;
    for caller in [early, call()] {
        let result = within("the error", secs(20), caller.end()).await;
        assert!(matches!(result, Err(LockError::Acquire(AcquireError::Store(_)))), "{result:?}");
    }
}

#[tokio::test]
async fn unpolled_single_flight_caller_does_not_block_other_callers() {
    let redis = RedisServer::start().await;
    let (locker, k) = (waiting_locker(&redis.url(), secs(600)), key("k"));
    redis.rival_takes("p:k").await;
    let mut stuck = pin!(locker.single_flight(&k, miss, |_| ready(Ok(1))));
    eventually("the first caller to be refused", secs(20), async || {
        assert!(poll!(&mut stuck).is_pending());
        redis.calls().await.contains_key("pttl") && locker.inspect().waiting().is_empty()
    })
    .await;
    let () = redis.command(&["DEL", "p:k"]).await;
    let second =
        within("the second caller", secs(20), locker.single_flight(&k, miss, |_| ready(Ok(2)))).await;
    assert_eq!(second.unwrap(), Ok(2));
}

#[tokio::test]
async fn single_flight_waiter_returns_the_cached_value_instead_of_a_shutdown_error() {
    let redis = RedisServer::start().await;
    let (locker, cache, k) = (waiting_locker(&redis.url(), secs(600)), OnceLock::new(), key("k"));
    redis.rival_takes("p:k").await;
    let waiter = locker.single_flight(&k, || ready(Ok(cache.get().copied())), |_| pending::<Value>());
    let (value, _) = tokio::join!(waiter, async {
        sleep(ms(200)).await;
        cache.set(7).unwrap();
        locker.drain(secs(10)).await
    });
    assert_eq!(value.unwrap(), Ok(7));
}

#[tokio::test]
async fn cache_fill_does_not_start_if_the_lock_is_lost_during_the_preceding_lookup() {
    let redis = RedisServer::start().await;
    let settings = tolerant().max_hold(ms(100)).on_lost(OnLost::Notify).build().unwrap();
    let locker = waiting_locker(&redis.url(), secs(1)).with_settings(settings);
    let look_up = async || {
        sleep(ms(200)).await;
        miss().await
    };
    let error = locker.single_flight(&key("k"), look_up, |_| ready(Ok(1))).await.unwrap_err();
    assert!(matches!(error, LockError::Acquire(_)) && format!("{error:?}").contains("max_hold"), "{error:?}");
}
