//! What becomes of the work and the lock of a call that is dropped or stopped.

use std::future::pending;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt;
use test_support::doubles::UnlessBusy;
use test_support::doubles::gate::Gate;
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Op, ScriptedStore};
use test_support::doubles::{key, locker};
use test_support::eventually::{ms, secs};
use test_support::guards::Guards;
use test_support::running::Running;
use tokio::time::{Instant, sleep, timeout};
use tower_redis_lock::{LockError, LockKey, LockSettings, LockSettingsBuilder, Locker, LostReason, OnLost};
use tracing::Instrument;

pub(crate) const TTL: Duration = secs(30);
const EXPIRES: &str = "lock left to expire";

pub(crate) fn setup(settings: LockSettingsBuilder) -> (ScriptedStore, Locker) {
    let store = ScriptedStore::new();
    (store.clone(), locker(store, settings))
}

/// Whether `key` stays busy for most of a TTL, for a waiter of the same process, and is free afterwards.
/// Panics unless the key either does that or is free immediately.
pub(crate) async fn expires(locker: &Locker, key: &LockKey) -> bool {
    let began = Instant::now();
    locker.guard_within(key, TTL + secs(1)).await.unwrap().release().await.unwrap();
    let waited = began.elapsed();
    assert!(waited < ms(100) || waited > TTL / 2, "{waited:?}");
    waited > TTL / 2
}

async fn drop_soon(call: impl Future) {
    assert!(timeout(secs(1), call).await.is_err());
}

fn hang<T>(_: T) -> impl Future<Output = Result<(), String>> + Send + use<T> {
    pending()
}

#[tokio::test(start_paused = true)]
async fn work_of_a_dropped_with_lock_keeps_its_lock_and_span_and_delays_a_drain() {
    for is_try in [false, true] {
        let (log, gate, (store, locker)) = (Logged::start(), Gate::new(), setup(LockSettings::builder()));
        let passed = gate.clone();
        let work = |_| async move {
            passed.pass().await;
            tracing::warn!("committed");
            Rc::new(()) // the output need not be `Send`
        };
        let call = async {
            match is_try {
                true => drop(locker.no_wait().with_lock(&key("k"), work).await),
                false => drop(locker.with_lock(&key("k"), work).await),
            }
        };
        drop_soon(call.instrument(tracing::warn_span!("caller"))).await;
        let drain = Running::start(async move { locker.drain(secs(600)).await });
        sleep(3 * TTL).await;
        assert!(!store.is_free(&key("k")) && !drain.has_ended());
        gate.open_for(1);
        let report = drain.end().await;
        assert!(store.is_free(&key("k")) && report.stopped() + report.unfinished() == 0);
        assert!(log.lines_with("committed")[0].contains("caller"), "{}", log.text());
    }
}

#[tokio::test(start_paused = true)]
async fn with_lock_that_is_dropped_while_it_waits_for_its_lock_never_runs() {
    let (gate, (_, locker)) = (Gate::new(), setup(LockSettings::builder().max_wait(secs(60))));
    let (guard, passed) = (locker.acquire_unsupervised(&key("k")).await.unwrap(), gate.clone());
    drop_soon(locker.with_lock(&key("k"), |_| async move { passed.pass().await })).await;
    drop(guard);
    assert!(!expires(&locker, &key("k")).await);
    assert_eq!(gate.arrived(), 0);
}

#[tokio::test(start_paused = true)]
async fn cut_work_leaves_its_lock_to_expire_with_one_warning_and_a_skipped_release() {
    let semaphore = key("k").at_most(1.try_into().unwrap());
    let ways = ["scoped", "try scoped", "run_once", "run", "several", "leader", "max_hold", "run elsewhere"];
    for (way, k) in ways.into_iter().flat_map(|way| [(way, key("k")), (way, semaphore.clone())]) {
        let (log, recorded) = (Logged::start(), Recorded::start());
        let (store, locker) = setup(LockSettings::builder().max_hold(secs(2)));
        let mut cause = "its future was dropped";
        match way {
            "scoped" => drop_soon(locker.with_lock_scoped(&k, hang)).await,
            "try scoped" => drop_soon(locker.no_wait().with_lock_scoped(&k, hang)).await,
            "run_once" => drop_soon(locker.run_once_scoped(&k, secs(3600), hang)).await,
            "run" => drop_soon(locker.acquire_unsupervised(&k).await.unwrap().held().run(hang(()))).await,
            "several" => drop_soon(locker.with_locks_scoped(&k.places(), hang)).await,
            "leader" => drop_soon(locker.run_as_leader(&k, |_| pending::<Result<_, String>>())).await,
            "max_hold" => {
                assert!(matches!(
                    locker.with_lock(&k, hang).await,
                    Err(LockError::Lost(LostReason::MaxHold))
                ));
                cause = "exceeded max_hold";
            }
            _ => {
                let guard = locker.acquire_unsupervised(&k).await.unwrap();
                let held = guard.held().clone();
                let run = Running::start(async move { held.run(hang(())).await });
                sleep(secs(1)).await;
                drop(guard);
                assert_eq!(run.end().await, Err(LostReason::Released));
                cause = "HeldLock::run";
            }
        }
        assert!(expires(&locker, &k).await, "{way}");
        assert!(
            matches!(&log.lines_with(EXPIRES)[..], [line] if line.contains(cause)),
            "{way}: {}",
            log.text()
        );
        assert_eq!((recorded.releases("skipped"), store.count(Op::Renew)), (1.0, 0), "{way}");
    }
}

#[tokio::test(start_paused = true)]
async fn work_that_is_not_cut_frees_its_lock_immediately() {
    let ways = ["return", "panic", "never polled", "explicit release", "guard", "old cut"];
    for way in ways {
        let (log, (_, locker), k) = (Logged::start(), setup(LockSettings::builder()), key("k"));
        match way {
            "return" => locker.with_lock_scoped(&k, |_| sleep(secs(1))).await.unwrap(),
            "panic" => {
                let call = locker.with_lock(&k, |_| sleep(secs(1)).map(|()| panic!("intended")));
                assert!(std::panic::AssertUnwindSafe(call).catch_unwind().await.is_err());
            }
            "never polled" => drop(locker.acquire_unsupervised(&k).await.unwrap().held().run(hang(()))),
            "explicit release" => {
                let guard = locker.acquire_unsupervised(&k).await.unwrap();
                drop_soon(guard.held().run(hang(()))).await;
                guard.release().await.unwrap();
            }
            "guard" => drop_soon(locker.acquire_unsupervised(&k).then(async |_guard| hang(()).await)).await,
            _ => {
                let guard = locker.acquire_unsupervised(&k).await.unwrap();
                drop_soon(guard.held().run(hang(()))).await;
                sleep(TTL).await;
            }
        }
        assert!(!expires(&locker, &k).await, "{way}");
        assert_eq!(log.lines_with(EXPIRES), [""; 0], "{way}");
    }
}

#[tokio::test(start_paused = true)]
async fn loss_of_one_key_leaves_the_other_keys_of_the_work_to_expire() {
    for way in ["several", "inner is lost", "outer is lost", "guard inside"] {
        let ((store, locker), lost, other) = (setup(LockSettings::builder()), key("lost"), key("other"));
        let work = async {
            match way {
                "several" => {
                    assert!(locker.with_locks(&[lost.clone(), other.clone()], hang).await.is_err());
                }
                "inner is lost" => {
                    drop(locker.with_lock_scoped(&other, |_| locker.with_lock(&lost, hang)).await)
                }
                "outer is lost" => {
                    drop(locker.with_lock_scoped(&lost, |_| locker.with_lock(&other, hang)).await)
                }
                _ => {
                    let inner = |_| locker.acquire_unsupervised(&other).then(async |_guard| hang(()).await);
                    drop(locker.with_lock_scoped(&lost, inner).await);
                }
            }
        };
        tokio::join!(work, sleep(secs(1)).map(|()| store.delete(&lost)));
        assert!(store.is_free(&lost) && expires(&locker, &other).await, "{way}");
    }
}

#[tokio::test(start_paused = true)]
async fn timeout_of_a_drain_leaves_stopped_work_to_expire_but_notify_work_releases_its_lock() {
    for (on_lost, stays) in [(OnLost::Abort, true), (OnLost::Notify, false)] {
        let (store, first) = setup(LockSettings::builder().on_lost(on_lost));
        drop_soon(first.with_lock(&key("k"), |held| async move { held.lost().await }.then(|_| sleep(ms(1)))))
            .await;
        if on_lost == OnLost::Abort {
            assert_eq!(first.drain(secs(1)).await.stopped(), 1);
        } else {
            assert_eq!(first.drain(secs(1)).await.unfinished(), 0);
        }
        assert_eq!(expires(&locker(store, LockSettings::builder()), &key("k")).await, stays);
    }
}

#[tokio::test(start_paused = true)]
async fn cut_work_keeps_its_key_for_hold_at_least_or_the_ttl_whichever_is_longer() {
    // The key was last renewed 4 s before the cut.
    for (at_least, busy_for) in [(10, 30), (32, 32), (100, 100)] {
        let ((store, locker), k) = (setup(LockSettings::builder()), key("k"));
        let work = |held: tower_redis_lock::HeldLock| {
            held.hold_at_least(secs(at_least));
            hang(())
        };
        assert!(timeout(secs(4), locker.with_lock_scoped(&k, work)).await.is_err());
        sleep(secs(busy_for - 4) - ms(100)).await;
        assert!(!store.is_free(&k), "{at_least}");
        sleep(ms(200)).await;
        assert!(store.is_free(&k), "{at_least}");
    }
}

#[tokio::test(start_paused = true)]
async fn run_neither_starts_nor_continues_work_on_a_released_lock() {
    let (gate, (store, locker)) = (Gate::new(), setup(LockSettings::builder()));
    let held = locker.acquire_unsupervised(&key("k")).await.unwrap().held().clone();
    assert_eq!(held.run(gate.pass()).await, Err(LostReason::Released));
    assert_eq!(gate.arrived(), 0);

    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let held = guard.held().clone();
    let release = sleep(secs(1)).then(|()| guard.release());
    let lost = timeout(secs(2), held.lost());
    let (ran, released, lost) = tokio::join!(timeout(secs(2), held.run(gate.pass())), release, lost);
    assert_eq!(ran, Ok(Err(LostReason::Released)));
    assert!(released.is_ok() && lost.is_err() && store.is_free(&key("k")));
}

#[tokio::test(start_paused = true)]
async fn work_that_releases_its_own_guard_keeps_the_lock_until_it_ends() {
    let (store, locker) = setup(LockSettings::builder());
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let held = guard.held().clone();
    let work = async {
        guard.release().await.unwrap();
        sleep(secs(1)).await;
        store.is_free(&key("k"))
    };
    assert_eq!(held.run(work).await, Ok(false));
    assert!(store.is_free(&key("k")));
}

#[tokio::test(start_paused = true)]
async fn with_lock_and_its_variants_stop_work_after_an_hour_unless_max_hold_is_chosen() {
    let (hour, default) = (secs(3600), LockSettings::builder);
    for (settings, limit) in
        [(default(), hour), (default().max_hold(2 * hour), 2 * hour), (default().max_hold(None), 9 * hour)]
    {
        let ((_, locker), k) = (setup(settings.max_wait(2 * TTL)), key("k"));
        for (time, is_stopped) in [(limit - secs(1), false), (limit + secs(1), limit < 9 * hour)] {
            let work = |_| sleep(time);
            assert_eq!(locker.with_lock(&k, work).await.is_err(), is_stopped);
            assert_eq!(locker.with_lock_scoped(&k, work).await.is_err(), is_stopped);
            assert_eq!(locker.no_wait().with_lock(&key("a"), work).await.unless_busy().is_err(), is_stopped);
            assert_eq!(
                locker.no_wait().with_lock_scoped(&key("b"), work).await.unless_busy().is_err(),
                is_stopped
            );
        }
    }
}
