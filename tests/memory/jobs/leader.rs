//! `run_as_leader`: one instance works, and the others stand by.

use std::num::NonZeroU8;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt;
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{ms, secs};
use test_support::running::Running;
use tokio::time::{Instant, sleep};
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::telemetry::names::*;
use tower_redis_lock::{LockKey, Locker, OnLost};

/// An instance whose work returns 100 ms after a shutdown.
struct Instance {
    locker: Locker,
    /// The work has a clone while it exists.
    work: Arc<()>,
    call: Running<Option<&'static str>>,
}

impl Instance {
    async fn start(store: &ScriptedStore) -> Self {
        // Neither setting applies to a leader.
        Self::of(locker(store.clone(), quick().max_hold(secs(5)).on_lost(OnLost::Notify)), key("k")).await
    }

    async fn of(locker: Locker, key: LockKey) -> Self {
        let work = Arc::new(());
        let (candidate, weak) = (locker.clone(), Arc::downgrade(&work));
        let call = Running::start(async move {
            let call = candidate.run_as_leader(&key, |leader| {
                let running = weak.upgrade();
                async move {
                    leader.shutting_down().await;
                    sleep(ms(100)).await;
                    assert!(leader.is_shutting_down() && leader.held().is_held());
                    drop(running);
                    "finished"
                }
            });
            call.await
        });
        sleep(ms(10)).await;
        Self { locker, work, call }
    }

    fn leads(&self) -> bool {
        Arc::strong_count(&self.work) > 1
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_lets_the_work_finish_and_another_instance_takes_over() {
    for (store, delay) in [(ScriptedStore::with_watch(), ms(5)), (ScriptedStore::new(), ms(255))] {
        let [a, b, c] =
            [Instance::start(&store).await, Instance::start(&store).await, Instance::start(&store).await];
        assert_eq!([a.leads(), b.leads(), c.leads()], [true, false, false]);
        let started = Instant::now();
        assert_eq!(c.locker.shutdown(secs(60)).await.unfinished(), 0);
        assert_eq!(c.call.end().await, None);
        assert_eq!(a.locker.shutdown(secs(60)).await.unfinished(), 0);
        assert_eq!((a.call.end().await, started.elapsed()), (Some("finished"), ms(100)));
        sleep(delay).await;
        assert!(b.leads());
    }
}

#[tokio::test(start_paused = true)]
async fn leader_that_loses_its_lock_stops_and_leads_again_when_the_lock_is_free() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let a = Instance::start(&store).await;
    let rival = store.take_over(&key("k"));
    sleep(secs(1)).await;
    assert_eq!((a.leads(), recorded.sum(LEADER, &[]), recorded.sum(LOST, &[])), (false, 0.0, 1.0));
    store.free_as(&key("k"), &rival);
    sleep(ms(255)).await;
    assert_eq!((a.leads(), recorded.sum(LEADER, &[])), (true, 1.0));
}

#[tokio::test(start_paused = true)]
async fn standby_becomes_leader_when_the_old_leaders_lock_expires() {
    let store = ScriptedStore::new();
    let guard = locker(store.clone(), quick()).acquire(&key("k")).await.unwrap();
    guard.held().hold_at_least(ms(2100));
    guard.release().await.unwrap();
    let a = Instance::start(&store).await;
    sleep(ms(2085)).await;
    assert!(!a.leads());
    sleep(ms(10)).await;
    assert!(a.leads());
}

#[tokio::test(start_paused = true)]
async fn standby_waits_through_a_store_outage_and_then_becomes_leader() {
    for kind in [StoreErrorKind::Connect, StoreErrorKind::Auth] {
        let (store, recorded, logged) = (ScriptedStore::new(), Recorded::start(), Logged::start());
        store.always(Op::Acquire, Act::Fail(kind));
        let a = Instance::start(&store).await;
        sleep(secs(50)).await;
        assert!(store.calls(Op::Acquire).iter().filter(|call| !call.by_keeper).count() <= 101);
        assert_eq!(logged.text().lines().count(), 1, "{}", logged.text());
        assert_eq!([LEADER, STORE_UP, ACQUISITIONS].map(|name| recorded.sum(name, &[])), [0.0; 3]);
        store.always(Op::Acquire, Act::Do);
        sleep(secs(1)).await;
        assert!(a.leads());
        a.locker.drain(secs(1)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn leader_lock_is_released_if_the_work_fails_panics_or_is_cancelled() {
    let (store, logged, k) = (ScriptedStore::new(), Logged::start(), key("k"));
    let locker = locker(store.clone(), quick());
    assert_eq!(locker.run_as_leader(&k, async |_| Err::<(), _>("broken")).await, Some(Err("broken")));
    assert!(store.is_free(&k));
    assert_eq!(logged.lines_with("leader's work returned").len(), 1);

    let panics = locker.run_as_leader(&k, async |_| panic!("in the work"));
    assert!(AssertUnwindSafe(panics).catch_unwind().await.is_err());
    let next = Instance::start(&store).await;
    assert!(next.leads());

    drop(next.call);
    sleep(locker.settings().ttl()).await; // an aborted leader's lock expires
    assert!(store.is_free(&k));
}

#[tokio::test(start_paused = true)]
async fn leader_election_does_not_affect_latency_contention_or_hold_age_metrics() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let [a, b] = [Instance::start(&store).await, Instance::start(&store).await];
    sleep(secs(700)).await;
    assert!(a.leads() && !b.leads());
    assert!(store.commands() - store.count(Op::Renew) <= 5 * 700);
    assert_eq!([LEADER, ACQUISITIONS].map(|name| recorded.sum(name, &[])), [1.0; 2]);
    assert_eq!([OLDEST_HOLD, CONTENTION, WAITING, LOST].map(|name| recorded.sum(name, &[])), [0.0; 4]);
    for instance in [b, a] {
        instance.locker.shutdown(secs(1)).await;
    }
    recorded.check_settled(1).await;
    for name in [HOLD_DURATION, ACQUIRE_DURATION] {
        assert_eq!(recorded.sum(&format!("{name}_count"), &[]), 0.0);
    }
}

#[tokio::test(start_paused = true)]
async fn leader_gauge_is_exported_to_a_recorder_installed_after_the_election() {
    let _leader = Instance::start(&ScriptedStore::new()).await;
    let recorded = Recorded::start();
    sleep(secs(5)).await;
    assert_eq!(recorded.sum(LEADER, &[]), 1.0);
}

#[tokio::test(start_paused = true)]
async fn semaphore_key_with_a_limit_of_two_elects_two_leaders() {
    let locker = locker(ScriptedStore::new(), quick());
    let start = || Instance::of(locker.clone(), key("k").at_most(NonZeroU8::new(2).unwrap()));
    let [a, b, c] = [start().await, start().await, start().await];
    assert_eq!([a.leads(), b.leads(), c.leads()], [true, true, false]);
    drop(b);
    sleep(locker.settings().ttl() + ms(255)).await;
    assert!(c.leads());
}

#[tokio::test(start_paused = true)]
async fn leader_work_that_returns_after_losing_its_lock_is_restarted() {
    let (store, k, mut terms) = (&ScriptedStore::new(), &key("k"), 0);
    let locker = locker(store.clone(), quick());
    let call = locker.run_as_leader(k, |leader| {
        terms += 1;
        async move {
            if terms == 1 {
                store.delete(k);
            }
            leader.held().fencing_token().await.map(|_| terms)
        }
    });
    assert_eq!(call.await.unwrap().unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn work_that_ignores_the_shutdown_keeps_its_lock_and_is_logged() {
    let (locker, logged) = (locker(ScriptedStore::new(), quick()), Logged::start());
    let leader = locker.clone();
    let _call = Running::start(async move { leader.run_as_leader(&key("k"), |_| sleep(secs(60))).await });
    sleep(ms(10)).await;
    assert_eq!(locker.shutdown(secs(1)).await.unfinished(), 1);
    assert_eq!(logged.lines_with("leader still works after shutdown").len(), 1);
}
