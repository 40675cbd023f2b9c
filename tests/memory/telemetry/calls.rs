//! Each request or public call is counted and timed once, however many keys and attempts it has.

use std::future::pending;

use futures_util::future::join_all;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{ms, secs};
use test_support::guards::Guards;
use tokio::time::{sleep, timeout};
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::{Locker, Schedule};

const CALLS: &str = "tower_lock_calls_total";
const TIMED: &str = "tower_lock_acquire_duration_seconds_count";

async fn call(locker: &Locker, method: &str) {
    let (k, work) = (key("k"), async |_| Ok::<_, ()>(()));
    match method {
        "acquire" => drop(locker.acquire_unsupervised(&k).await),
        "try_acquire" => drop(locker.try_guard(&k).await),
        "with_lock" => drop(locker.with_lock(&k, work).await),
        "no_wait" => drop(locker.no_wait().with_lock(&k, work).await),
        "run_once" => drop(locker.run_once(&k, secs(9), work).await),
        "single_flight" => drop(locker.single_flight(&k, async || Ok(None), work).await),
        "keys" => drop(locker.keep_all(&["a", "b", "k", "z"].map(key)).await),
        _ => drop(locker.keep_all(&k.at_most(8.try_into().unwrap()).places()).await),
    }
}

#[tokio::test(start_paused = true)]
async fn each_lock_method_increments_the_call_metric_once_for_any_outcome() {
    let skipping = ["no_wait", "run_once"];
    for method in
        ["acquire", "try_acquire", "with_lock", "single_flight", "keys", "places"].iter().chain(&skipping)
    {
        let busy = if skipping.contains(method) { "skipped" } else { "contended" };
        for outcome in ["acquired", busy, "error", "cancelled"] {
            let (store, recorded) = (ScriptedStore::distant(ms(5)), Recorded::start());
            if outcome == busy {
                store.rival_takes(&key("k"));
            } else if outcome == "error" {
                store.always(Op::Acquire, Act::Fail(StoreErrorKind::Connect));
            }
            let patience = if outcome == "cancelled" { ms(1) } else { secs(60) };
            let _ = timeout(patience, call(&locker(store, quick().max_wait(secs(1))), method)).await;
            for name in [CALLS, TIMED] {
                let counts = (recorded.sum(name, &[]), recorded.sum(name, &[("outcome", outcome)]));
                assert_eq!(counts, (1.0, 1.0), "{name} {method} {outcome}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn call_with_four_keys_is_timed_as_a_whole_and_counts_four_acquisitions() {
    let (store, recorded) = (ScriptedStore::distant(ms(90)), Recorded::start());
    call(&locker(store, quick().max_wait(secs(1))), "keys").await;
    let took = recorded.sum("tower_lock_acquire_duration_seconds_sum", &[]);
    assert_eq!((took, recorded.sum(TIMED, &[]), recorded.acquisitions("acquired")), (0.18, 1.0, 4.0));
}

#[tokio::test(start_paused = true)]
async fn callers_dropped_during_a_slow_cache_fill_are_counted_as_cancelled() {
    let (recorded, k) = (Recorded::start(), key("k"));
    let locker = locker(ScriptedStore::new(), quick().max_wait(secs(9)));
    let fly = |_| locker.single_flight(&k, async || Ok(None), |_| pending::<Result<(), ()>>());
    let _ = timeout(ms(500), join_all((0..20).map(fly))).await;
    assert_eq!((recorded.sum(CALLS, &[]), recorded.sum(CALLS, &[("outcome", "cancelled")])), (20.0, 19.0));
}

#[tokio::test(start_paused = true)]
async fn scheduled_jobs_and_leader_election_do_not_increment_the_call_metric() {
    let (recorded, k) = (Recorded::start(), key("k"));
    let locker = locker(ScriptedStore::new(), quick());
    tokio::select! {
        _ = locker.run_on_schedule("job", Schedule::every(secs(1)).unwrap(), async |_| Ok::<_, String>(())) => {}
        _ = locker.run_as_leader(&k, |_| pending::<std::io::Result<_>>()) => {}
        () = sleep(secs(5)) => {}
    }
    assert!(recorded.acquisitions("acquired") > 2.0);
    assert_eq!((recorded.sum(CALLS, &[]), recorded.sum(TIMED, &[])), (0.0, 0.0));
}
