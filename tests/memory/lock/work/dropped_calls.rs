//! A fill, or a call inside other locked work, gets one TTL after its future was dropped.

use std::future::{pending, ready};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use test_support::doubles::gate::Gate;
use test_support::doubles::logged::Logged;
use test_support::doubles::{key, locker};
use test_support::eventually::{ms, secs};
use test_support::running::Running;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};
use tower_redis_lock::{HeldLock, LockSettings, LockSettingsBuilder, Locker, OnLost, Schedule};

use super::cut::{TTL, setup};
use super::enclosing::{at, call};

const HOUR: Duration = secs(3600);

fn with(locker: &Locker, settings: LockSettingsBuilder) -> Locker {
    locker.with_settings(settings.build().unwrap())
}

/// A step of `length` seconds, with a `max_hold` of `limit` seconds.
fn step(locker: &Locker, limit: u64, length: u64) -> BoxFuture<'static, ()> {
    let limited = with(locker, LockSettings::builder().max_hold(secs(limit)));
    async move { limited.with_lock(&key("step"), |_| sleep(secs(length))).await.unwrap() }.boxed()
}

/// Returns `work`, followed by a hang, and a future that resolves when that is dropped.
fn hanging(work: BoxFuture<'static, ()>) -> (BoxFuture<'static, ()>, impl Future<Output = ()>) {
    let (is_alive, dropped) = oneshot::channel::<()>();
    (work.then(|()| pending::<()>()).map(|()| drop(is_alive)).boxed(), dropped.map(drop))
}

#[tokio::test(start_paused = true)]
async fn limit_of_a_dropped_call_is_a_default_that_settings_replace_and_steps_extend() {
    let default = LockSettings::builder;
    // The call is dropped after 1 s.
    let ways = [
        ("default", default(), 31),
        ("short TTL", default().ttl(secs(3)), 31),
        ("long TTL", default().ttl(secs(100)), 101),
        ("shorter max_hold", default().max_hold(secs(5)), 5),
        ("longer max_hold", default().max_hold(secs(500)), 500),
        ("step before the drop", default(), 330),
        ("step after the drop", default(), 331),
        ("loop of short steps", default(), 34),
        ("loop of long steps", default(), 3600 + 30),
    ];
    for (way, settings, ends_after) in ways {
        for name in ["with_lock", "with_locks", "single_flight"] {
            let (log, (_, locker), began) = (Logged::start(), setup(default()), Instant::now());
            let own = locker.clone();
            let (work, dropped) = hanging(Box::pin(async move {
                match way {
                    "step before the drop" => step(&own, 600, 300).await,
                    "step after the drop" => sleep(secs(2)).then(|()| step(&own, 600, 300)).await,
                    "loop of short steps" => loop {
                        step(&own, 10, 8).await
                    },
                    "loop of long steps" => loop {
                        step(&own, 60, 51).await
                    },
                    _ => {}
                }
            }));
            let inner = timeout(secs(1), call(name, with(&locker, settings.clone()), work));
            let outer = with(&locker, default().max_hold(9 * HOUR));
            outer.with_lock(&key("outer"), |_| inner).await.unwrap().unwrap_err();
            dropped.await;
            assert_eq!(began.elapsed().as_secs(), ends_after, "{way}, {name}");
            sleep(ms(1)).await;
            assert!(log.lines_with("lock lost")[0].contains("raise max_hold"), "{}", log.text());
            let explained = log.lines_with("after its call was dropped").len();
            assert_eq!(explained, usize::from(!way.contains("max_hold")), "{way}: {}", log.text());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_call_keeps_its_usual_limit_with_notify_after_a_term_and_for_a_moved_handle() {
    for way in ["Notify", "end of the term", "moved handle", "client leaves the handler"] {
        let ((store, locker), inner) = (setup(LockSettings::builder()), key("inner"));
        let own = locker.clone();
        let _task = Running::start(async move {
            match way {
                "Notify" => {
                    let notified = with(&own, LockSettings::builder().on_lost(OnLost::Notify));
                    drop(timeout(secs(1), call("single_flight", notified, pending())).await);
                }
                "end of the term" => {
                    let term = |leader: tower_redis_lock::Leadership| {
                        let step = timeout(secs(1), call("with_lock", own.clone(), pending()));
                        step.then(async move |_| {
                            leader.shutting_down().map(|()| Ok::<_, String>(leader.leave())).await
                        })
                    };
                    tokio::join!(own.run_as_leader(&key("outer"), term), async {
                        (sleep(secs(9)).await, own.drain(HOUR).await)
                    });
                }
                "moved handle" => {
                    let work = async |held: HeldLock| {
                        tokio::spawn(sleep(HOUR).map(|()| drop(held)));
                        sleep(secs(2)).await;
                    };
                    let step = async |_| timeout(secs(1), own.with_lock(&key("inner"), work)).await;
                    own.with_lock_scoped(&key("outer"), step).await.unwrap().unwrap_err();
                }
                _ => {
                    let step = own.clone();
                    let handler =
                        async move { drop(step.with_lock(&key("step"), |_| pending::<()>()).await) };
                    drop(timeout(secs(1), call("layer", own, handler)).await);
                }
            }
        });
        sleep(5 * TTL).await;
        assert!(!store.is_free(&inner), "{way}");
    }
}

#[tokio::test(start_paused = true)]
async fn job_that_times_out_one_hung_call_misses_no_tick() {
    let (gate, (_, locker)) = (Gate::new(), setup(LockSettings::builder()));
    let (own, runs) = (locker.clone(), gate.clone());
    gate.open_for(100);
    let run = move |_| {
        let step = (runs.arrived() == 1).then(|| timeout(secs(5), call("with_lock", own.clone(), pending())));
        at(&runs).then(|()| join_all(step)).map(|_| Ok::<_, String>(()))
    };
    let _job = Running::start(locker.run_on_schedule("sync", Schedule::every(secs(60)).unwrap(), run));
    sleep(secs(90 * 60)).await;
    assert!(gate.arrived() >= 90, "{}", gate.arrived());
}

#[tokio::test(start_paused = true)]
async fn fill_outlasts_a_cut_around_it_and_extends_outer_limits_only_while_it_is_awaited() {
    let (gate, (store, locker)) = (Gate::new(), setup(LockSettings::builder()));
    let fill = call(
        "single_flight",
        locker.clone(),
        at(&gate).then({
            let gate = gate.clone();
            move |()| at(&gate)
        }),
    );
    let (outer, lose) = (key("outer"), sleep(secs(1)).map(|()| store.delete(&key("outer"))));
    tokio::join!(locker.with_lock(&outer, |_| fill), lose).0.unwrap_err();
    gate.open_for(2);
    sleep(ms(1)).await;
    assert_eq!((gate.arrived(), store.held_keys()), (2, vec![]));

    for (patience, ends_after) in [(5 * HOUR, 4 * HOUR), (HOUR / 2, HOUR / 2 + HOUR)] {
        let ((_, locker), began) = (setup(LockSettings::builder()), Instant::now());
        let slow = with(&locker, LockSettings::builder().max_hold(6 * HOUR));
        let work = timeout(patience, call("single_flight", slow, sleep(3 * HOUR))).then(|_| pending::<()>());
        locker.with_lock(&outer, |_| work).await.unwrap_err();
        assert_eq!(began.elapsed().as_secs(), ends_after.as_secs());
    }
}

#[tokio::test(start_paused = true)]
async fn caller_waits_for_a_fill_for_three_ttls_and_at_least_90_s_unless_a_limit_is_chosen() {
    let default = LockSettings::builder;
    let ways = [
        (default(), 90),
        (default().ttl(secs(3)), 90),
        (default().ttl(secs(100)), 300),
        (default().max_wait(secs(500)), 500),
        (default().max_hold(secs(100)), 230),
    ];
    for (settings, waits) in ways {
        let (store, other) = setup(default());
        let _fill = Running::start(call("single_flight", other, pending()));
        sleep(secs(1)).await;
        let (waiter, began) = (locker(store, settings), Instant::now());
        let value = waiter.single_flight(&key("inner"), || ready(Ok(None)), |_| ready(Ok::<_, ()>(()))).await;
        assert!(value.unwrap_err().is_busy());
        assert_eq!(began.elapsed().as_secs(), waits);
    }
}
