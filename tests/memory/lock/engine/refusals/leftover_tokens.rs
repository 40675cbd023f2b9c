//! A token that this process is still removing is no evidence of a holder.

use futures_util::FutureExt;
use test_support::doubles::UnlessBusy;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker};
use test_support::eventually::{ms, secs};
use test_support::guards::Guards;
use test_support::running::Running;
use tokio::time::{Instant, sleep, timeout};
use tower_redis_lock::{AcquireError, LockError, LockKey, LockSettings, Locker, StoreErrorKind};

#[derive(Clone, Copy, Debug)]
enum Cause {
    CancelledAttempt,
    CancelledWork,
    Stall,
}

/// Calls `next` while the removal of an earlier call's token takes 4 s.
async fn after_each_cause(key: &LockKey, next: impl AsyncFn(&Locker, Cause)) {
    for cause in [Cause::CancelledAttempt, Cause::CancelledWork, Cause::Stall] {
        let store = ScriptedStore::new();
        // The rival's place expires first, so the store never names the leftover token.
        let rival = locker(store.clone(), LockSettings::builder().ttl(secs(20)));
        let _place =
            if key.places().len() > 1 { Some(rival.acquire_unsupervised(key).await.unwrap()) } else { None };
        let locker = locker(store.clone(), LockSettings::builder());
        store.next(Op::Acquire, [Act::LateReply(ms(10))]);
        for op in [Op::Release, Op::HandOver, Op::CleanUp] {
            store.always(op, Act::Slow(secs(4)));
        }
        let mut earlier = Box::pin(locker.acquire_unsupervised(key));
        assert!((&mut earlier).now_or_never().is_none());
        match cause {
            Cause::CancelledAttempt => drop(earlier),
            Cause::CancelledWork => drop(earlier.await),
            Cause::Stall => sleep(ms(2200)).await,
        }
        next(&locker, cause).await;
    }
}

/// An outage would let `OnStoreError::Proceed` run handlers unlocked, although the store works.
fn check_is_store_error_but_no_outage(error: Option<LockError>, cause: Cause) {
    let is_right =
        matches!(&error, Some(LockError::Acquire(AcquireError::Store(error))) if !error.is_outage());
    assert!(is_right, "{cause:?}: {error:?}");
}

#[tokio::test(start_paused = true)]
async fn call_gets_a_store_error_while_the_removal_of_an_own_token_is_slow() {
    for key in [key("k"), key("k").at_most(2.try_into().unwrap())] {
        let work = |_| async { Ok::<(), ()>(()) };
        after_each_cause(&key, async |locker, cause| {
            check_is_store_error_but_no_outage(
                locker.no_wait().with_lock(&key, work).await.unless_busy().err(),
                cause,
            );
        })
        .await;
        after_each_cause(&key, async |locker, cause| {
            check_is_store_error_but_no_outage(locker.with_lock(&key, work).await.err(), cause);
        })
        .await;
        after_each_cause(&key, async |locker, cause| {
            let error = locker.run_once(&key, secs(60), work).await.err();
            check_is_store_error_but_no_outage(error, cause);
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn run_once_runs_if_its_max_wait_outlasts_the_removal_of_an_own_token() {
    after_each_cause(&key("k"), async |locker, cause| {
        let locker = locker.with_settings(LockSettings::builder().max_wait(secs(10)).build().unwrap());
        let result = locker.run_once(&key("k"), secs(60), async |_| Ok::<(), ()>(())).await;
        assert!(matches!(result, Ok(Ok(true))), "{cause:?}: {result:?}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn call_skips_the_wait_for_a_removal_that_gets_no_connection_but_is_never_busy_because_of_it() {
    for key in [key("k"), key("k").at_most(2.try_into().unwrap())] {
        let store = ScriptedStore::new();
        // The rival's place expires first, so the store never names the leftover token.
        let rival = locker(store.clone(), LockSettings::builder().ttl(secs(20)));
        let _place =
            if key.places().len() > 1 { Some(rival.acquire_unsupervised(&key).await.unwrap()) } else { None };
        let locker = locker(store.clone(), LockSettings::builder()).no_wait();
        store.next(Op::Acquire, [Act::LateReply(ms(10)), Act::Fail(StoreErrorKind::Connect)]);
        for op in [Op::Release, Op::CleanUp] {
            store.always(op, Act::Fail(StoreErrorKind::Connect));
        }
        timeout(ms(5), locker.acquire_unsupervised(&key)).await.unwrap_err();

        let started = Instant::now();
        locker.with_lock(&key, async |_| ()).await.unwrap_err();
        assert!(started.elapsed() < ms(10), "{:?}", started.elapsed());
        for op in [Op::Release, Op::CleanUp] {
            store.always(op, Act::Do);
        }
        locker.with_lock(&key, async |_| ()).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn no_wait_runs_after_a_late_attempt_has_stored_an_own_token_again() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), LockSettings::builder());
    store.next(Op::Acquire, [Act::HoldBack]);
    locker.try_guard(&key("k")).await.unwrap_err();
    sleep(ms(2100)).await;
    store.deliver_held_back().unwrap();
    assert_eq!(locker.no_wait().with_lock(&key("k"), async |_| ()).await.unless_busy().unwrap(), Some(()));
}

#[tokio::test(start_paused = true)]
async fn no_wait_runs_if_the_attempt_that_won_the_race_is_cancelled() {
    let store = ScriptedStore::new();
    store.always(Op::Acquire, Act::LateReply(ms(10)));
    let (locker, key) = (locker(store, LockSettings::builder()), key("k"));
    let no_wait = locker.no_wait();
    let (_, second) = tokio::join!(
        timeout(ms(5), locker.acquire_unsupervised(&key)),
        no_wait.with_lock(&key, async |_| ())
    );
    assert_eq!(second.unless_busy().unwrap(), Some(()));
}

#[tokio::test(start_paused = true)]
async fn run_once_is_skipped_during_a_cooldown_that_the_store_has_not_confirmed() {
    let store = ScriptedStore::new();
    store.always(Op::HandOver, Act::Hang);
    let (locker, key) = (locker(store, LockSettings::builder()), key("k"));
    let run = async || locker.run_once(&key, secs(60), async |_| Ok::<(), ()>(())).await.unwrap();
    assert_eq!([run().await, run().await], [Ok(true), Ok(false)]);
}

#[tokio::test(start_paused = true)]
async fn call_is_busy_if_a_rival_holds_the_key_while_an_own_cleanup_hangs() {
    let store = ScriptedStore::new();
    let (locker, key) = (locker(store.clone(), LockSettings::builder()), key("k"));
    store.rival_takes(&key);
    store.next(Op::Acquire, [Act::LateReply(ms(10))]);
    store.always(Op::CleanUp, Act::Hang);
    store.always(Op::Release, Act::Slow(secs(4)));
    timeout(ms(5), locker.acquire_unsupervised(&key)).await.unwrap_err();
    assert_eq!(locker.no_wait().with_lock(&key, async |_| ()).await.unless_busy().unwrap(), None);
}

#[tokio::test(start_paused = true)]
async fn call_sends_two_attempts_if_a_late_attempt_has_stored_an_own_token_in_another_place() {
    let store = ScriptedStore::distant(ms(1));
    let locker = locker(store.clone(), LockSettings::builder());
    let rival = store.rival_takes(&key("k"));
    store.next(Op::Acquire, [Act::HoldBack]);
    let second_place = locker.acquire_unsupervised(&key("k").at_most(2.try_into().unwrap())).await.unwrap();
    second_place.release().await.unwrap();
    store.free_as(&key("k"), &rival);
    sleep(ms(2100)).await;
    store.deliver_held_back().unwrap();
    let earlier = store.count(Op::Acquire);
    assert_eq!(locker.no_wait().with_lock(&key("k"), async |_| ()).await.unless_busy().unwrap(), Some(()));
    assert_eq!(store.count(Op::Acquire) - earlier, 2);
}

#[tokio::test(start_paused = true)]
async fn no_wait_gets_no_store_error_from_a_full_semaphore_whose_releases_never_pause() {
    let locker = locker(ScriptedStore::distant(ms(15)), LockSettings::builder().max_wait(secs(0)));
    let key = key("k").at_most(10.try_into().unwrap());
    let mut clients = Vec::new();
    for _ in 0..60 {
        let (locker, key) = (locker.clone(), key.clone());
        clients.push(Running::start(async move {
            loop {
                let _busy = locker.with_lock(&key, |_| sleep(ms(1))).await;
                sleep(ms(1)).await;
            }
        }));
        sleep(ms(3)).await;
    }
    let locker = locker.with_settings(LockSettings::builder().command_timeout(ms(40)).build().unwrap());
    let mut results = Vec::new();
    for _ in 0..10 {
        results.push(locker.no_wait().with_lock(&key, async |_| ()).await.unless_busy().unwrap());
    }
    assert!(results.contains(&None));
}

#[tokio::test(start_paused = true)]
async fn call_fails_within_four_timeouts_if_each_of_its_attempts_meets_a_new_leftover() {
    let store = ScriptedStore::new();
    let (locker, key) = (locker(store.clone(), LockSettings::builder()), key("k"));
    store.next(Op::Acquire, [[Act::Distant(ms(50)), Act::LateReply(ms(50))]; 50].concat());
    // Each leftover is gone when the reply that names it arrives, so the call has nothing to wait for.
    store.always(Op::CleanUp, Act::Slow(ms(60)));
    // Overtakes each attempt of the call, and leaves before the reply.
    let impatient_clients = async {
        loop {
            if store.count(Op::Acquire) % 2 == 1 {
                timeout(ms(10), locker.try_guard(&key)).await.unwrap_err();
            }
            sleep(ms(1)).await;
        }
    };
    let started = Instant::now();
    let no_wait = locker.no_wait();
    let result = tokio::select! {
        result = no_wait.with_lock(&key, async |_| ()) => result,
        () = impatient_clients => unreachable!(),
    };
    check_is_store_error_but_no_outage(result.err(), Cause::CancelledAttempt);
    let timeout = locker.settings().command_timeout();
    assert!((timeout * 3..timeout * 4).contains(&started.elapsed()), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn call_is_busy_if_a_failover_brings_back_an_own_token_that_was_removed() {
    let store = ScriptedStore::new();
    let (locker, key) = (locker(store.clone(), LockSettings::builder()), key("k"));
    store.next(Op::Acquire, [Act::Distant(ms(50)), Act::LateReply(ms(50))]);
    store.always(Op::CleanUp, Act::Slow(ms(60)));
    // All of this happens before the reply to the call's first attempt arrives, at 100 ms.
    let failover = async {
        sleep(ms(1)).await;
        timeout(ms(10), locker.try_guard(&key)).await.unwrap_err();
        sleep(ms(80)).await;
        store.rival_takes_as(&key, store.calls(Op::Acquire)[1].token.clone());
        store.always(Op::Acquire, Act::Distant(ms(1)));
    };
    let started = Instant::now();
    let no_wait = locker.no_wait();
    let (result, ()) = tokio::join!(no_wait.with_lock(&key, async |_| ()), failover);
    assert!(result.unwrap_err().is_busy());
    assert!(started.elapsed() < ms(200), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn no_wait_is_busy_if_a_full_semaphore_names_a_place_that_is_being_released() {
    let store = ScriptedStore::new();
    let key = key("k").at_most(2.try_into().unwrap());
    // The local place expires first, so the store names its token.
    let rival = locker(store.clone(), LockSettings::builder().ttl(secs(60)));
    let locker = locker(store.clone(), LockSettings::builder());
    let (own, _other) =
        (locker.acquire_unsupervised(&key).await.unwrap(), rival.acquire_unsupervised(&key).await.unwrap());
    store.always(Op::Release, Act::Slow(ms(300)));
    let locker = locker.with_settings(LockSettings::builder().command_timeout(ms(40)).build().unwrap());
    let no_wait = locker.no_wait();
    let call = sleep(ms(1)).then(|()| no_wait.with_lock(&key, async |_| ()));
    assert!(tokio::join!(own.release(), call).1.unwrap_err().is_busy());
}
