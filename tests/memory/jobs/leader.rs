//! `run_as_leader`: one instance works, and the others stand by.

use std::future::{Ready, pending, ready};
use std::num::NonZeroU8;
use std::panic::resume_unwind;
use std::sync::Arc;

use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{ms, secs};
use test_support::running::Running;
use tokio::time::{Instant, sleep, timeout};
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::telemetry::names::*;
use tower_redis_lock::{Leadership, LockKey, Locker, OnLost, TermEnd};

/// An instance whose work returns 100 ms after a shutdown.
struct Instance {
    locker: Locker,
    /// The work has a clone while it exists.
    work: Arc<()>,
    call: Running<()>,
}

impl Instance {
    async fn start(store: &ScriptedStore) -> Self {
        // Neither setting applies to a leader.
        Self::of(locker(store.clone(), quick().max_hold(secs(5)).on_lost(OnLost::Notify)), key("k")).await
    }

    async fn of(locker: Locker, key: LockKey) -> Self {
        let work = Arc::new(());
        let weak = Arc::downgrade(&work);
        let call = Running::start(locker.run_as_leader(&key, move |leader| {
            let running = weak.upgrade();
            async move {
                leader.shutting_down().await;
                sleep(ms(100)).await;
                drop(running);
                // A failure shows in the log.
                if leader.is_shutting_down() && leader.held().is_held() {
                    Ok(leader.stand_by())
                } else {
                    Err("not held")
                }
            }
        }));
        sleep(ms(10)).await;
        Self { locker, work, call }
    }

    fn leads(&self) -> bool {
        Arc::strong_count(&self.work) > 1
    }
}

#[tokio::test(start_paused = true)]
async fn shutdown_lets_the_work_finish_and_another_instance_takes_over() {
    let logged = Logged::start();
    for (store, delay) in [(ScriptedStore::with_watch(), ms(5)), (ScriptedStore::new(), ms(255))] {
        let [a, b, c] =
            [Instance::start(&store).await, Instance::start(&store).await, Instance::start(&store).await];
        assert_eq!([a.leads(), b.leads(), c.leads()], [true, false, false]);
        let started = Instant::now();
        assert_eq!(c.locker.drain(secs(60)).await.unfinished(), 0);
        c.call.end().await;
        assert_eq!(a.locker.drain(secs(60)).await.unfinished(), 0);
        a.call.end().await;
        assert_eq!((started.elapsed(), logged.lines_with("leader's work").len()), (ms(100), 0));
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
    let guard = locker(store.clone(), quick()).acquire_unsupervised(&key("k")).await.unwrap();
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
async fn leader_whose_work_ends_immediately_logs_the_cause_and_leads_again_once_a_second() {
    type Work = fn(Leadership) -> Ready<Result<TermEnd, &'static str>>;
    let cases: [(Work, &str, &str); 3] = [
        (|leader| ready(Ok(leader.stand_by())), "leader's work returned", "succeeded"),
        (|_| ready(Err("the database is down")), "the database is down", "failed"),
        (|_| resume_unwind(Box::new("a defect")), "panic: a defect", "panicked"),
    ];
    for (work, cause, outcome) in cases {
        let recorded = Recorded::start();
        let (store, logged, mut terms) = (ScriptedStore::new(), Logged::start(), 0);
        let locker = locker(store.clone(), quick());
        let call = locker.run_as_leader(&key("k"), |leader| {
            terms += 1;
            work(leader)
        });
        timeout(ms(59_500), call).await.expect_err("only a shutdown ends the call");
        assert_eq!((terms, store.commands(), store.is_free(&key("k"))), (60, 120, true), "{cause}");
        assert_eq!(
            [&[("outcome", outcome)][..], &[]].map(|labels| recorded.sum(JOB_RUNS, labels)),
            [60.0; 2]
        );
        assert_eq!(logged.lines_with(cause).len(), 5, "{}", logged.text());
        assert!(logged.text().lines().count() <= 10, "{}", logged.text());
    }
}

#[tokio::test(start_paused = true)]
async fn standby_takes_over_from_a_leader_that_fails_and_a_shutdown_ends_the_pause() {
    for store in [ScriptedStore::with_watch(), ScriptedStore::new()] {
        let broken = locker(store.clone(), quick());
        let call = Running::start(broken.run_as_leader(&key("k"), async |_| {
            sleep(ms(100)).await;
            Err("the disk is full")
        }));
        sleep(ms(10)).await;
        let healthy = Instance::start(&store).await;
        sleep(ms(400)).await;
        assert!(healthy.leads() && !broken.is_leader(&key("k")));
        let started = Instant::now();
        broken.drain(secs(60)).await;
        call.end().await;
        assert_eq!(started.elapsed(), ms(0));
    }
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
        instance.locker.drain(secs(1)).await;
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
            leader.held().fencing_token().await.map(|_| leader.stand_by())
        }
    });
    timeout(ms(1500), call).await.unwrap_err();
    assert_eq!(terms, 2);
}

#[tokio::test(start_paused = true)]
async fn work_that_ignores_the_shutdown_is_logged_and_stopped() {
    let (locker, logged) = (locker(ScriptedStore::new(), quick()), Logged::start());
    let _call = Running::start(locker.run_as_leader(&key("k"), |_| pending::<std::io::Result<_>>()));
    sleep(ms(10)).await;
    assert_eq!(locker.drain(secs(1)).await.stopped(), 1);
    assert_eq!(logged.lines_with("leader still works after shutdown").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn leader_that_leaves_ends_its_call_and_a_standby_takes_over() {
    let (store, logged) = (ScriptedStore::new(), Logged::start());
    let leave = async |leader: Leadership| {
        sleep(secs(1)).await;
        Ok::<_, String>(leader.leave())
    };
    let call = Running::start(locker(store.clone(), quick()).run_as_leader(&key("k"), leave));
    sleep(ms(10)).await;
    let standby = Instance::start(&store).await;
    timeout(secs(1), call.end()).await.unwrap();
    sleep(ms(255)).await;
    assert!(standby.leads());
    assert_eq!(logged.lines_with("leader left the election").len(), 1);
}

#[tokio::test(start_paused = true)]
async fn end_of_a_term_during_a_drain_is_no_failure_and_no_warning() {
    for fails in [false, true] {
        let (recorded, logged) = (Recorded::start(), Logged::start());
        let locker = locker(ScriptedStore::new(), quick());
        let call = Running::start(locker.run_as_leader(&key("k"), move |leader| async move {
            leader.shutting_down().await;
            if fails { Err("interrupted") } else { Ok(leader.leave()) }
        }));
        sleep(ms(10)).await;
        locker.drain(secs(1)).await;
        call.end().await;
        assert_eq!(recorded.sum(JOB_RUNS, &[("outcome", "failed")]), 0.0);
        assert_eq!(logged.lines_with("leader left").len(), 0);
    }
}
