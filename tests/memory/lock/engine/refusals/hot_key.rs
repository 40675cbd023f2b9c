//! Each caller that cannot wait sends one attempt of its own, up to a limit for each key.

use std::collections::HashSet;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use test_support::doubles::UnlessBusy;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker};
use test_support::eventually::{ms, secs};
use test_support::guards::Guards;
use test_support::process::output_of_this_test;
use test_support::running::{Running, ends};
use test_support::service::{by_path, done, post, proceeding, send};
use tokio::time::{Instant, sleep, timeout};
use tower::{Layer, service_fn};
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::{AcquireError, LockError, LockLayer, LockSettings, Locker, OnStoreError, ReleaseMode};

fn with_timeout(locker: &Locker, command_timeout: Duration) -> Locker {
    locker.with_settings(locker.settings().to_builder().command_timeout(command_timeout).build().unwrap())
}

/// Returns whether the work ran.
fn start_call(locker: &Locker, work: Duration) -> Running<Result<bool, LockError>> {
    let locker = locker.clone();
    Running::start(async move {
        Ok(locker.no_wait().with_lock(&key("k"), |_| sleep(work)).await.unless_busy()?.is_some())
    })
}

/// Starts a call every 2 ms, and checks that a call sends at most one attempt.
async fn check_one_attempt_for_each_call(store: &ScriptedStore, call: impl Fn() -> Running<bool>) {
    let mut calls = Vec::new();
    for _ in 0..500 {
        calls.push(call());
        sleep(ms(2)).await;
    }
    let runs = ends(calls).await.into_iter().filter(|&has_run| has_run).count();
    let attempts = store.calls(Op::Acquire);
    let callers: HashSet<_> = attempts.iter().map(|attempt| &attempt.token).collect();
    assert!(runs >= 20 && attempts.len() == callers.len(), "{} attempts for {runs} runs", attempts.len());
    assert!(callers.len() < 500, "a call needs no attempt while this process holds the lock");
}

#[tokio::test(start_paused = true)]
async fn no_wait_on_a_hot_key_sends_at_most_one_attempt_for_each_call() {
    for one_way in [ms(2), ms(10)] {
        let store = ScriptedStore::distant(one_way);
        let locker = locker(store.clone(), LockSettings::builder());
        let call = || {
            let call = start_call(&locker, ms(5));
            Running::start(async move { call.end().await.unwrap() })
        };
        check_one_attempt_for_each_call(&store, call).await;
    }
}

#[tokio::test(start_paused = true)]
async fn requests_without_max_wait_send_at_most_one_attempt_each_with_background_release() {
    let store = ScriptedStore::distant(ms(2));
    let locker = locker(store.clone(), LockSettings::builder().max_wait(secs(0)));
    let handler = service_fn(async |_| sleep(ms(5)).map(|()| done()).await);
    let service = LockLayer::new(locker, by_path).release(ReleaseMode::Background).layer(handler);
    let call = || {
        let service = service.clone();
        Running::start(async move { send(&service, post("/k")).await.status == 200 })
    };
    check_one_attempt_for_each_call(&store, call).await;
}

#[tokio::test(start_paused = true)]
async fn fifty_waiters_that_give_up_before_the_first_reply_send_one_attempt_each() {
    let store = ScriptedStore::distant(ms(150));
    let (locker, key) = (locker(store.clone(), LockSettings::builder().max_wait(ms(20))), key("k"));
    let rival = store.rival_takes(&key);
    for result in join_all((0..50).map(|_| locker.acquire_unsupervised(&key))).await {
        let names_rival =
            matches!(&result, Err(AcquireError::Contended(holder)) if holder.token() == Some(&rival));
        assert!(names_rival, "{result:?}");
    }
    assert_eq!(store.count(Op::Acquire), 50);
}

#[tokio::test(start_paused = true)]
async fn requests_without_max_wait_get_503_or_proceed_if_the_store_hangs() {
    for (policy, status) in [(OnStoreError::default(), 503), (OnStoreError::Proceed, 200)] {
        let store = ScriptedStore::new();
        store.always(Op::Acquire, Act::Hang);
        let locker = locker(store, LockSettings::builder().max_wait(secs(0)));
        let service =
            LockLayer::new(locker, by_path).on_store_error(policy).layer(service_fn(async |_| done()));
        let request = async |number: u64| {
            sleep(ms(number * 20)).await;
            send(&service, post("/k")).await.status.as_u16()
        };
        assert_eq!(join_all((0..20).map(request)).await, [status; 20]);
    }
}

/// Requests arrive every 20 ms, so 6 of them time out before the probe has found the store again.
#[tokio::test(start_paused = true)]
async fn later_requests_do_not_proceed_if_the_store_stalls_for_560_ms() {
    let (store, ops) = (ScriptedStore::new(), [Op::Acquire, Op::Release, Op::CleanUp]);
    ops.iter().for_each(|op| store.always(*op, Act::Hang));
    let locker = locker(store.clone(), LockSettings::builder().max_wait(secs(0)));
    let service = proceeding(locker, Duration::ZERO);
    let request = async |number: u64| {
        sleep(ms(number * 20)).await;
        send(&service, post("/k")).await.text == "unlocked"
    };
    let recovery = sleep(ms(560)).map(|()| ops.iter().for_each(|op| store.always(*op, Act::Do)));
    let (are_unguarded, ()) = tokio::join!(join_all((0..25).map(request)), recovery);
    let unguarded = are_unguarded.iter().filter(|is_unguarded| **is_unguarded).count();
    assert!((1..=6).contains(&unguarded), "{are_unguarded:?}");
}

fn peak_memory_in_mib() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let kib = status.lines().find_map(|line| line.strip_circumfix("VmHWM:", "kB")).unwrap();
    kib.trim().parse::<u64>().unwrap() / 1024
}

/// Each attempt leaves a token to remove. Two limits on one key get 1,000 attempts each.
#[tokio::test(start_paused = true)]
async fn two_thousand_attempts_that_time_out_together_need_under_25_mib() {
    if let Some(output) = output_of_this_test() {
        return assert!(output.contains("ok. 1 passed"), "{output}");
    }
    let store = ScriptedStore::new();
    for op in [Op::Acquire, Op::Release, Op::CleanUp] {
        store.always(op, Act::Hang);
    }
    let locker = locker(store.clone(), LockSettings::builder().max_waiters(1000));
    let keys = [key("k"), key("k").at_most(2.try_into().unwrap())];
    let before = peak_memory_in_mib();
    let results = join_all((0..2000).map(|number| locker.try_guard(&keys[number % 2]))).await;
    assert!(results.iter().all(Result::is_err));
    assert_eq!(store.count(Op::Acquire), 2000);
    let used = peak_memory_in_mib() - before;
    assert!(used < 25, "{used} MiB");
}

#[tokio::test(start_paused = true)]
async fn burst_of_calls_for_a_free_key_runs_one_of_them_even_if_its_work_is_instant() {
    let locker = locker(ScriptedStore::distant(ms(2)), LockSettings::builder());
    let results = ends((0..50).map(|_| start_call(&locker, ms(0))).collect()).await;
    assert_eq!(results.into_iter().filter(|result| *result.as_ref().unwrap()).count(), 1);
}

#[tokio::test(start_paused = true)]
async fn lone_caller_that_is_no_longer_polled_does_not_delay_the_next_one() {
    let store = ScriptedStore::new();
    store.next(Op::Acquire, [Act::Slow(ms(10))]);
    let (locker, key) = (locker(store, LockSettings::builder()), key("k"));
    let mut parked = Box::pin(locker.try_guard(&key));
    assert!((&mut parked).now_or_never().is_none());
    assert!(timeout(ms(1), locker.try_guard(&key)).await.unwrap().is_ok());
}

#[tokio::test(start_paused = true)]
async fn call_runs_at_once_if_two_earlier_callers_are_no_longer_polled() {
    let store = ScriptedStore::new();
    store.next(Op::Acquire, [Act::Slow(ms(10)); 2]);
    let (locker, key) = (locker(store, LockSettings::builder()), key("k"));
    let mut parked = [(); 2].map(|()| Box::pin(locker.try_guard(&key)));
    for call in &mut parked {
        assert!(call.now_or_never().is_none());
    }
    assert!(timeout(ms(5), start_call(&locker, ms(0)).end()).await.unwrap().unwrap());
}

/// Starts two calls whose attempts meet `acts`.
async fn two_attempts(acts: [Act; 2]) -> (ScriptedStore, Locker, [Running<Result<bool, LockError>>; 2]) {
    let store = ScriptedStore::new();
    store.next(Op::Acquire, acts);
    let locker = locker(store.clone(), LockSettings::builder());
    let calls = [start_call(&locker, ms(0)), start_call(&locker, ms(0))];
    sleep(ms(1)).await;
    assert_eq!(store.count(Op::Acquire), 2);
    (store, locker, calls)
}

#[tokio::test(start_paused = true)]
async fn call_runs_if_the_earlier_call_that_its_reply_names_was_cancelled_meanwhile() {
    let (store, locker, calls) = two_attempts([Act::LateReply(ms(10)); 2]).await;
    store.next(Op::Acquire, [Act::LateReply(ms(10))]);
    let call = start_call(&locker, ms(0));
    sleep(ms(1)).await;
    drop(calls);
    assert!(call.end().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn call_fails_within_two_timeouts_if_the_store_hangs_and_two_earlier_calls_are_cancelled() {
    let (store, locker, calls) = two_attempts([Act::Hang; 2]).await;
    for op in [Op::Acquire, Op::Release, Op::CleanUp] {
        store.always(op, Act::Hang);
    }
    let (started, call) = (Instant::now(), start_call(&locker, ms(0)));
    sleep(ms(300)).await;
    drop(calls);
    call.end().await.unwrap_err();
    assert!(started.elapsed() < locker.settings().command_timeout() * 2, "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn call_after_a_local_release_does_not_get_a_refusal_from_before_it() {
    let (_, locker, [first, _refused]) =
        two_attempts([Act::LateReply(ms(10)), Act::LateReply(ms(100))]).await;
    assert!(first.end().await.unwrap());
    assert!(start_call(&locker, ms(0)).end().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn call_with_another_command_timeout_sends_its_own_attempt() {
    let (_, locker, _calls) = two_attempts([Act::Hang; 2]).await;
    assert!(start_call(&with_timeout(&locker, secs(2)), ms(0)).end().await.unwrap());
}

#[tokio::test(start_paused = true)]
async fn run_once_retries_for_its_max_wait_while_earlier_attempts_fail() {
    let (_, locker, [_first, second]) = two_attempts([Act::Hang; 2]).await;
    let result = locker.run_once(&key("k"), secs(60), async |_| Ok::<(), ()>(())).await;
    assert!(matches!(result, Ok(Ok(true))), "{result:?}");
    let error = second.end().await.unwrap_err();
    let LockError::Acquire(AcquireError::Store(error)) = error else { panic!("{error}") };
    assert_eq!(error.kind(), StoreErrorKind::Timeout);
}

#[tokio::test(start_paused = true)]
async fn burst_of_calls_gets_every_free_place_of_a_semaphore() {
    let locker = locker(ScriptedStore::distant(ms(2)), LockSettings::builder());
    let key = key("k").at_most(5.try_into().unwrap());
    let results = join_all((0..20).map(|_| locker.try_guard(&key))).await;
    assert_eq!(results.iter().flatten().count(), 5);
}
