//! `run_once` and `hold_at_least`: a lock stays held after its work has ended.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::FutureExt;
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, locker_builder, owner, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::running::{Running, ends};
use tokio::time::{Instant, advance, sleep, sleep_until, timeout};
use tower_redis_lock::store::{Release, StoreErrorKind};
use tower_redis_lock::telemetry::names::{CONTENTION, HANDOVERS};
use tower_redis_lock::{AcquireError, LockError, Locker, LostReason};

const HOUR: Duration = secs(3600);

/// Runs a job of 20 ms. Returns `false` if another call has run it.
async fn runs(locker: &Locker, skip_for: Duration) -> bool {
    let work = async |_held| {
        sleep(ms(20)).await;
        Ok::<_, Infallible>(())
    };
    locker.run_once(&key("k"), skip_for, work).await.unwrap().unwrap()
}

#[tokio::test(start_paused = true)]
async fn run_once_skips_a_finished_job_until_its_minimum_interval_has_passed() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let [a, b] = ["a", "b"].map(|name| {
        let builder = locker_builder(store.clone(), quick().max_wait(secs(60)));
        builder.owner(owner(name)).build().unwrap()
    });
    let started = Instant::now();
    assert!(runs(&a, secs(10)).await);
    assert_eq!(store.commands(), 2);
    for instance in [&a, &b] {
        assert!(!runs(instance, secs(10)).await);
    }
    assert_eq!((started.elapsed(), store.commands()), (ms(20), 4), "a skipped run does not wait");
    let holder = a.holder(&key("k")).await.unwrap().unwrap();
    assert_eq!((holder.label(), holder.is_finished()), (Some("a"), true));
    assert_eq!(holder.remaining(), Some(secs(10) - ms(20)), "counted from the start of the run");

    sleep(secs(10) - started.elapsed()).await;
    assert!(runs(&b, secs(10)).await);
    // After a forced release, the job can run earlier.
    let holder = a.holder(&key("k")).await.unwrap().unwrap();
    let release = a.force_release(&key("k"), holder.token().unwrap()).await;
    assert_eq!(release.unwrap(), Release::Released);
    assert!(runs(&a, secs(10)).await);

    recorded.check_settled(5).await;
    assert_eq!((recorded.acquisitions("acquired"), recorded.acquisitions("skipped")), (3.0, 2.0));
    assert_eq!((recorded.sum(CONTENTION, &[]), recorded.sum(HANDOVERS, &[])), (0.0, 0.0));
}

#[tokio::test(start_paused = true)]
async fn monthly_job_that_is_tried_every_day_runs_once() {
    let locker = locker(ScriptedStore::new(), quick());
    let mut count = 0;
    for _ in 0..30 {
        count += usize::from(runs(&locker, HOUR * 24 * 32).await);
        sleep(HOUR * 24).await;
    }
    assert_eq!(count, 1);
}

#[tokio::test(start_paused = true)]
async fn job_that_outlasts_its_minimum_interval_releases_its_lock_and_logs_the_overrun() {
    let (store, logged) = (ScriptedStore::new(), Logged::start());
    let locker = locker(store.clone(), quick());
    for (run, skip_for) in [ms(20), ms(0)].into_iter().enumerate() {
        assert!(runs(&locker, skip_for).await);
        assert!(store.is_free(&key("k")));
        assert_eq!(logged.lines_with("job took longer than skip_for").len(), run + 1);
    }
    assert!(runs(&locker, ms(21)).await);
    assert_eq!(logged.lines_with("job took longer than skip_for").len(), 2);
}

#[tokio::test(start_paused = true)]
async fn job_that_fails_or_panics_runs_again_immediately() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick());
    let check_free = async |what| eventually(what, ms(100), async || store.is_free(&key("k"))).await;

    let logged = Logged::start();
    let failed = locker.run_once(&key("k"), HOUR, async |_held| Err::<(), _>("failed")).await;
    assert_eq!(failed.unwrap(), Err("failed"));
    assert_eq!(logged.lines_with("job returned an error").len(), 1);
    check_free("the lock of a failed job to be free").await;

    let panics = locker.clone();
    let job = tokio::spawn(async move {
        panics.run_once(&key("k"), HOUR, async |_held| -> Result<(), ()> { panic!("a defect") }).await
    });
    assert!(job.await.unwrap_err().is_panic());
    check_free("the lock of a panicked job to be free").await;
    assert!(runs(&locker, HOUR).await);
    recorded.check_settled(3).await;
}

#[tokio::test(start_paused = true)]
async fn failed_write_of_the_finished_marker_is_retried_and_the_job_does_not_rerun() {
    const REFUSED: Act = Act::Fail(StoreErrorKind::Connect);
    const CASES: [&[Act]; 6] = [
        &[Act::LoseReply],
        &[Act::Hang],
        &[Act::Hang, Act::LoseReply, REFUSED, REFUSED, Act::LoseReply],
        &[REFUSED],
        &[Act::LateReply(secs(2))],
        &[Act::Slow(secs(2))],
    ];
    for acts in CASES {
        let store = ScriptedStore::new();
        store.next(Op::HandOver, acts.iter().copied());
        let [a, b] = [(); 2].map(|()| locker(store.clone(), quick().ttl(secs(30))));
        let others = Running::start(async move {
            loop {
                assert!(!runs(&b, HOUR).await, "{acts:?}");
                sleep(ms(20)).await;
            }
        });
        assert!(runs(&a, HOUR).await);
        sleep(secs(60)).await;
        assert!(!others.has_ended(), "the job ran again after {acts:?}");
        let kept = a.holder(&key("k")).await.unwrap().unwrap();
        assert!(kept.is_finished() && kept.remaining() > Some(HOUR - secs(70)), "{acts:?}: {kept:?}");
        assert_eq!(store.count(Op::Release), 0, "{acts:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn finished_job_does_not_rerun_after_an_outage_longer_than_its_lock_ttl() {
    let store = ScriptedStore::new();
    let [a, b] = [(); 2].map(|()| locker(store.clone(), quick()));
    let answers = |act| {
        for op in [Op::Acquire, Op::Renew, Op::Release, Op::HandOver] {
            store.always(op, act);
        }
    };
    let work = async |_held| {
        answers(Act::Hang);
        Ok::<_, Infallible>(())
    };
    let start = Instant::now();
    a.run_once_scoped(&key("k"), HOUR, work).await.unwrap().unwrap();
    sleep(secs(60)).await;
    assert!(store.is_free(&key("k")));
    answers(Act::Do);
    sleep(secs(1)).await;
    assert!(!runs(&b, HOUR).await);
    sleep(HOUR - start.elapsed() + secs(1)).await;
    assert!(runs(&b, HOUR).await);
}

#[tokio::test(start_paused = true)]
async fn immediate_retry_of_a_failed_job_runs_even_if_its_lock_release_failed() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().max_wait(secs(2)));
    store.next(Op::Release, [Act::Fail(StoreErrorKind::Connect); 2]);
    let failed = locker.run_once(&key("k"), HOUR, async |_held| Err::<(), _>("no disk space")).await;
    assert_eq!(failed.unwrap(), Err("no disk space"));
    assert!(runs(&locker, HOUR).await);
    assert!(!runs(&locker, HOUR).await);
}

#[tokio::test(start_paused = true)]
async fn immediate_job_retry_runs_after_the_first_call_was_cancelled_while_acquiring() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().max_wait(secs(2)));
    store.next(Op::Acquire, [Act::LateReply(ms(100))]);
    timeout(ms(50), runs(&locker, HOUR)).await.unwrap_err();
    assert!(runs(&locker, HOUR).await);
}

#[tokio::test(start_paused = true)]
async fn job_does_not_rerun_if_its_lock_expires_while_it_is_being_marked_finished() {
    let store = ScriptedStore::new();
    let [a, b] = [(); 2].map(|()| locker(store.clone(), quick()));
    store.always(Op::Renew, Act::Hang);
    store.next(Op::HandOver, [Act::Slow(ms(300))]);
    let work = async |_held| {
        sleep(ms(2900)).await;
        Ok::<_, Infallible>(())
    };
    assert_eq!(a.run_once(&key("k"), HOUR, work).await.unwrap(), Ok(true));
    sleep(secs(1)).await;
    assert!(!runs(&b, HOUR).await);
}

#[tokio::test(start_paused = true)]
async fn finished_job_does_not_rerun_if_its_caller_is_cancelled_and_its_lock_expires() {
    let store = ScriptedStore::new();
    let [a, b] = [(); 2].map(|()| locker(store.clone(), quick()));
    store.always(Op::Renew, Act::Hang);
    store.next(Op::HandOver, [Act::Slow(ms(300)); 2]);
    let work = async |_held| {
        sleep(ms(2900)).await;
        Ok::<_, Infallible>(())
    };
    timeout(ms(2950), a.run_once(&key("k"), HOUR, work)).await.unwrap_err();
    sleep(secs(1)).await;
    assert!(!runs(&b, HOUR).await);
}

#[tokio::test(start_paused = true)]
async fn finished_job_is_skipped_even_if_writing_its_finished_marker_failed() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().max_wait(secs(1)));
    store.always(Op::Renew, Act::Hang);
    store.next(Op::HandOver, [Act::Fail(StoreErrorKind::Connect); 4]);
    let work = async |_held| {
        sleep(ms(2900)).await;
        Ok::<_, Infallible>(())
    };
    assert_eq!(locker.run_once(&key("k"), HOUR, work).await.unwrap(), Ok(true));
    assert!(!runs(&locker, HOUR).await);
}

#[tokio::test(start_paused = true)]
async fn job_does_not_run_again_if_its_process_was_paused_until_its_lock_had_expired() {
    let store = ScriptedStore::new();
    let [a, b] = [(); 2].map(|()| locker(store.clone(), quick()));
    let paused = async |_held| {
        // Polled once, so that the background task does not run.
        assert!(advance(secs(10)).now_or_never().is_none());
        Ok::<_, Infallible>(())
    };
    assert_eq!(a.run_once(&key("k"), HOUR, paused).await.unwrap(), Ok(true));
    assert_eq!(a.drain(secs(1)).await.unfinished(), 0);
    assert!(!runs(&b, HOUR).await);
}

#[tokio::test(start_paused = true)]
async fn late_renewal_does_not_shorten_the_minimum_hold_time() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick());
    store.next(Op::Renew, [Act::Slow(ms(900))]);
    let until_renewal = async |_held| {
        eventually("a renewal to be sent", secs(3), async || store.count(Op::Renew) == 1).await;
        Ok::<_, Infallible>(())
    };
    assert!(locker.run_once_scoped(&key("k"), HOUR, until_renewal).await.unwrap().unwrap());
    sleep(secs(60)).await;
    assert!(!store.is_free(&key("k")));
}

#[tokio::test(start_paused = true)]
async fn run_once_returns_an_error_instead_of_skipping_the_job_if_the_store_fails() {
    let store = ScriptedStore::new();
    store.always(Op::Acquire, Act::Fail(StoreErrorKind::Connect));
    let locker = locker(store.clone(), quick().max_wait(secs(1)));
    for _ in 0..3 {
        let result = locker.run_once(&key("k"), HOUR, async |_held| Ok::<_, Infallible>(())).await;
        assert!(matches!(result, Err(LockError::Acquire(AcquireError::Store(_)))), "{result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn job_still_runs_if_the_reply_to_its_first_acquire_is_lost() {
    let store = ScriptedStore::new();
    store.next(Op::Acquire, [Act::LoseReply]);
    let locker = locker(store.clone(), quick().max_wait(secs(2)));
    // Its lost attempt holds the lock, so no other instance can run the job.
    assert!(runs(&locker, HOUR).await);
}

#[tokio::test(start_paused = true)]
async fn job_whose_lock_is_lost_is_stopped_and_reported() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick());
    let work = async |_held| {
        store.delete(&key("k"));
        sleep(HOUR).await;
        Ok::<_, Infallible>(())
    };
    let result = locker.run_once_scoped(&key("k"), HOUR, work).await;
    assert!(matches!(result, Err(LockError::Lost(LostReason::Deleted))), "{result:?}");
}

#[tokio::test(start_paused = true)]
async fn local_waiter_gets_a_released_lock_only_after_its_minimum_hold_time() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick().max_wait(secs(60)));
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let waiter = Running::start({
        let locker = locker.clone();
        async move { locker.acquire_unsupervised(&key("k")).await.map(drop) }
    });
    sleep(secs(1)).await;
    guard.held().hold_at_least(secs(10));
    guard.held().hold_at_least(secs(5));
    guard.release().await.unwrap();
    let released = Instant::now();
    waiter.end().await.unwrap();
    assert!((secs(9)..secs(9) + ms(5)).contains(&released.elapsed()), "{:?}", released.elapsed());
    assert_eq!(recorded.sum(HANDOVERS, &[]), 0.0);
    recorded.check_settled(2).await;
}

/// Without a watch, the handler does not notice it.
#[tokio::test(start_paused = true)]
async fn setting_a_minimum_hold_time_does_not_recreate_a_deleted_lock() {
    let store = ScriptedStore::new();
    let guard = locker(store.clone(), quick()).acquire_unsupervised(&key("k")).await.unwrap();
    store.delete(&key("k"));
    guard.held().hold_at_least(HOUR);
    guard.release().await.unwrap_err();
    sleep(secs(1)).await;
    assert!(store.is_free(&key("k")));
}

/// Three instances whose clocks differ by up to 30 ms start a job every second. Returns how many seconds had no run.
async fn skipped_periods(skip_for: Duration) -> usize {
    const PERIODS: u64 = 200;
    let store = ScriptedStore::new();
    let start = Instant::now() + secs(1);
    let instances = (0..3).map(|_| {
        let locker = locker(store.clone(), quick());
        Running::start(async move {
            let mut ran = Vec::new();
            for period in 0..PERIODS {
                sleep_until(start + secs(period) + ms(fastrand::u64(..60))).await;
                if runs(&locker, skip_for).await {
                    ran.push(period);
                }
            }
            ran
        })
    });
    let mut ran: Vec<_> = ends(instances.collect()).await.into_iter().flatten().collect();
    ran.sort_unstable();
    assert!(ran.windows(2).all(|pair| pair[0] < pair[1]), "a job ran twice in a period");
    PERIODS as usize - ran.len()
}

#[tokio::test(start_paused = true)]
async fn run_once_skips_periods_if_its_minimum_interval_is_a_full_period_but_not_if_half() {
    assert_eq!(skipped_periods(ms(500)).await, 0);
    assert_ne!(skipped_periods(secs(1)).await, 0);
}
