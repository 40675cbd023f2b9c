//! `Locker::inspect` in each state of a lock.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http::request::Parts;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, locker_builder, prefixed_locker_builder, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::running::{Running, ends};
use tokio::time::sleep;
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::telemetry::KeyDisplay;
use tower_redis_lock::telemetry::names::CONTENTION;
use tower_redis_lock::{KeeperMode, LockKey, LockLayer, LockSettings, Locker, MemoryStore};

use super::{HELD, RELEASING, held, is_empty, waiting};

#[tokio::test(start_paused = true)]
async fn inspection_of_a_held_lock_reports_all_its_details() {
    let store = ScriptedStore::new();
    let locker = prefixed_locker_builder(store.clone(), "shop:", quick()).name("orders").build().unwrap();
    let refunds = locker.with_name("refunds");
    let guard = refunds.acquire_unsupervised(&key("42")).await.unwrap();
    // Before its first renewal.
    sleep(ms(300)).await;

    let inspection = locker.inspect();
    let [entry] = inspection.held() else { panic!("one lock is held: {inspection:?}") };
    assert_eq!(entry.lock(), "refunds", "lockers from with_name are included");
    assert_eq!(entry.key(), key("42"), "without the prefix");
    assert_eq!(entry.token(), &store.calls(Op::Acquire)[0].token);
    assert!(!entry.is_releasing());
    assert_eq!(entry.held_for(), ms(300));
    assert_eq!(entry.remaining(), secs(3) - ms(32) - ms(300));
    assert_eq!((entry.fencing_token(), entry.failed_renewals()), (None, 0));
    let shown = entry.shown_key().to_string();
    assert!(shown.len() == 16 && shown.bytes().all(|byte| byte.is_ascii_hexdigit()), "{shown}");
    let debug = format!("{inspection:?}");
    assert!(!debug.contains("42\"") && !debug.contains(entry.token().as_str()), "{debug}");

    let number = guard.held().fencing_token().await.unwrap();
    store.always(Op::Renew, Act::Fail(StoreErrorKind::Connect));
    sleep(secs(1)).await;
    let inspection = locker.inspect();
    assert_eq!(inspection.held()[0].fencing_token(), Some(number));
    assert!(inspection.held()[0].failed_renewals() > 0);
    guard.release().await.unwrap();
    assert!(is_empty(&locker));
}

#[tokio::test(start_paused = true)]
async fn reported_remaining_time_of_a_held_lock_is_capped_by_max_hold() {
    let locker = locker(ScriptedStore::new(), quick().max_hold(secs(1)));
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    sleep(ms(300)).await;
    assert_eq!(locker.inspect().held()[0].remaining(), ms(700));
    assert_eq!(guard.held().remaining(), ms(700));
}

#[tokio::test(start_paused = true)]
async fn inspection_shows_unhashed_keys_if_show_keys_is_set() {
    let builder = prefixed_locker_builder(ScriptedStore::new(), "shop:", quick());
    let locker = builder.show_keys(KeyDisplay::Plain).build().unwrap();
    let _guard = locker.acquire_unsupervised(&key("42")).await.unwrap();
    assert_eq!(locker.inspect().held()[0].shown_key().to_string(), "shop:42");
}

/// `#[tracing::instrument]` logs the arguments of a handler with `Debug`.
#[tokio::test(start_paused = true)]
async fn debug_output_of_locks_and_lockers_contains_no_key() {
    let locker = locker(MemoryStore::new(), quick());
    let guard = locker.acquire_unsupervised(&key("secret")).await.unwrap();
    let guards = locker.keep_all(&[key("secret too")]).await.unwrap();
    let layer = LockLayer::new(locker.clone(), |_: &Parts| LockKey::new("k"));
    for shown in
        [format!("{guard:?}{:?}", guard.held()), format!("{guards:?}"), format!("{locker:?}{layer:?}")]
    {
        assert!(!shown.contains("secret"), "{shown}");
    }
}

#[tokio::test(start_paused = true)]
async fn held_locks_are_sorted_by_age() {
    let locker = locker(ScriptedStore::new(), quick());
    let mut guards = Vec::new();
    for name in ["c", "a", "b"] {
        guards.push(locker.acquire_unsupervised(&key(name)).await.unwrap());
        sleep(ms(10)).await;
    }
    let order: Vec<_> = locker.inspect().held().iter().map(|entry| entry.key()).collect();
    assert_eq!(order, ["c", "a", "b"].map(key));
}

fn wait_for(locker: &Locker, name: &'static str) -> Running<()> {
    let locker = locker.clone();
    Running::start(
        async move { locker.acquire_unsupervised(&key(name)).await.unwrap().release().await.unwrap() },
    )
}

#[tokio::test(start_paused = true)]
async fn waiters_are_shown_in_order_until_they_acquire() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let rival = store.rival_takes(&key("k"));
    let locker = locker_builder(store.clone(), quick().max_wait(secs(60))).name("orders").build().unwrap();
    let front = wait_for(&locker, "k");
    sleep(secs(2)).await;
    let (second, third) = (wait_for(&locker, "k"), wait_for(&locker, "k"));
    eventually("all to wait", secs(5), async || recorded.sum(CONTENTION, &[]) == 3.0).await;

    let inspection = locker.inspect();
    let seen: Vec<_> =
        inspection.waiting().iter().map(|entry| (entry.position(), entry.refusals() > 0)).collect();
    assert_eq!(
        seen,
        [(0, true), (1, false), (2, false)],
        "the oldest first; only the first one sends commands"
    );
    let entry = &inspection.waiting()[0];
    assert_eq!((entry.lock(), entry.key()), ("orders", key("k")));
    assert!(entry.waited_for() >= secs(2), "{entry:?}");
    assert!(inspection.held().is_empty(), "another token holds it");

    drop(second);
    eventually("a waiter to leave", secs(5), async || waiting(&locker).len() == 2).await;
    assert_eq!(waiting(&locker), [("k".to_owned(), 0), ("k".to_owned(), 1)]);
    store.free_as(&key("k"), &rival);
    ends(vec![front, third]).await;
    assert!(is_empty(&locker));
}

#[tokio::test(start_paused = true)]
async fn waiters_behind_a_holder_of_this_process_start_at_position_1() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store, quick().max_wait(secs(60)));
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let waiters = vec![wait_for(&locker, "k"), wait_for(&locker, "k")];
    eventually("both to wait", secs(5), async || recorded.sum(CONTENTION, &[]) == 2.0).await;
    assert_eq!(held(&locker), [("k".to_owned(), HELD)]);
    assert_eq!(waiting(&locker), [("k".to_owned(), 1), ("k".to_owned(), 2)]);
    guard.release().await.unwrap();
    ends(waiters).await;
    assert!(is_empty(&locker));
}

#[tokio::test(start_paused = true)]
async fn inspection_lists_in_flight_try_acquire_calls_as_waiting() {
    let store = ScriptedStore::new();
    store.always(Op::Acquire, Act::Slow(ms(500)));
    let locker = locker(store.clone(), quick());
    let attempts: Vec<_> = (0..3)
        .map(|_| {
            let locker = locker.clone();
            Running::start(async move { locker.try_guard(&key("k")).await.map(drop).is_ok() })
        })
        .collect();
    sleep(ms(100)).await;
    assert_eq!(waiting(&locker), vec![("k".to_owned(), 0); 3]);
    let won = ends(attempts).await;
    assert_eq!(won.iter().filter(|won| **won).count(), 1);
    eventually("nothing to be left", secs(5), async || is_empty(&locker)).await;
}

#[tokio::test(start_paused = true)]
async fn inspection_lists_a_lock_acquired_while_an_earlier_attempt_is_still_in_flight() {
    let store = ScriptedStore::new();
    store.next(Op::Acquire, [Act::Slow(ms(500)), Act::Do]);
    store.next(Op::Release, [Act::Slow(ms(500))]);
    let locker = locker(store, quick());
    let attempt = Running::start({
        let locker = locker.clone();
        async move { locker.try_guard(&key("k")).await.map(drop) }
    });
    sleep(ms(100)).await;
    let guard = locker.try_guard(&key("k")).await.unwrap();
    assert_eq!(held(&locker), [("k".to_owned(), HELD)]);
    assert_eq!(waiting(&locker), [("k".to_owned(), 0)]);
    attempt.end().await.unwrap_err();
    assert_eq!(held(&locker), [("k".to_owned(), HELD)]);
    let release = Running::start(guard.release());
    sleep(ms(100)).await;
    assert_eq!(held(&locker), [("k".to_owned(), RELEASING)]);
    release.end().await.unwrap();
    assert!(is_empty(&locker));
}

#[tokio::test(start_paused = true)]
async fn lock_is_shown_as_releasing_during_any_release() {
    let releasing = [("k".to_owned(), RELEASING)];
    for dropped in [false, true] {
        let store = ScriptedStore::new();
        store.next(Op::Release, [Act::Slow(ms(900))]);
        let locker = locker(store.clone(), quick());
        let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
        assert_eq!(held(&locker), [("k".to_owned(), HELD)]);
        let release = Running::start(async move {
            if !dropped {
                guard.release().await.unwrap();
            }
        });
        // Long enough for the background task to check the lock.
        sleep(ms(800)).await;
        assert_eq!(held(&locker), releasing, "dropped: {dropped}");
        release.end().await;
        eventually("nothing to be left", secs(5), async || is_empty(&locker)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn inspection_during_a_handover_shows_the_lock_releasing_and_the_next_holder_waiting() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    store.next(Op::HandOver, [Act::Slow(ms(500))]);
    let locker = locker(store, quick().max_wait(secs(60)));
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let waiter = wait_for(&locker, "k");
    eventually("a waiter", secs(5), async || recorded.sum(CONTENTION, &[]) == 1.0).await;
    let release = Running::start(guard.release());
    sleep(ms(100)).await;
    assert_eq!(held(&locker), [("k".to_owned(), RELEASING)]);
    assert_eq!(waiting(&locker), [("k".to_owned(), 0)]);
    release.end().await.unwrap();
    waiter.end().await;
    assert!(is_empty(&locker));
}

#[tokio::test(start_paused = true)]
async fn a_lost_lock_is_not_shown_as_held() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick());
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    store.delete(&key("k"));
    guard.held().lost().await;
    assert!(is_empty(&locker));
}

#[tokio::test]
async fn expired_lock_is_not_shown_as_held_although_no_task_has_noticed_its_loss() {
    let settings = LockSettings::builder().ttl(ms(500)).build().unwrap();
    let builder = Locker::builder(MemoryStore::new(), "lock:").settings(settings).keeper(KeeperMode::Task);
    let locker = builder.build().unwrap();
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    assert_eq!(held(&locker).len(), 1);
    // Blocks the whole process, including the background task.
    std::thread::sleep(ms(600));
    assert!(is_empty(&locker));
    assert!(!guard.held().is_held());
}

#[tokio::test(start_paused = true)]
async fn dropped_acquisitions_disappear_from_the_inspection() {
    let acts = [Act::Do, Act::Pend(3), Act::PendReply(3), Act::Slow(ms(10)), Act::LoseReply, Act::Hang];
    for act in acts {
        for turns in 0..10 {
            let store = ScriptedStore::new();
            for op in [Op::Acquire, Op::HandOver, Op::Release] {
                store.next(op, [act]);
            }
            let locker = locker(store.clone(), quick().max_wait(secs(10)));
            let tasks: Vec<_> = (0..3).map(|_| wait_for(&locker, "k")).collect();
            let one = Running::start({
                let locker = locker.clone();
                async move { locker.try_guard(&key("k")).await.map(drop) }
            });
            for _ in 0..turns {
                tokio::task::yield_now().await;
                let _inspection = locker.inspect();
            }
            drop((tasks, one));
            eventually("nothing to be left", secs(20), async || is_empty(&locker)).await;
            sleep(secs(5)).await;
            assert!(is_empty(&locker), "{act:?} dropped after {turns} turns: {:?}", locker.inspect());
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn inspections_under_load_show_one_holder_for_each_key_and_block_no_request() {
    const ROUNDS: usize = 300;
    let settings = LockSettings::builder().max_wait(secs(30)).build().unwrap();
    let locker = Locker::builder(MemoryStore::new(), "lock:").settings(settings).build().unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let observer = Running::start({
        let (locker, stop) = (locker.clone(), Arc::clone(&stop));
        async move {
            let mut most = 0;
            while !stop.load(Ordering::Relaxed) {
                let inspection = locker.inspect();
                let mut holders = HashMap::new();
                for entry in inspection.held().iter().filter(|entry| !entry.is_releasing()) {
                    *holders.entry(entry.key()).or_insert(0) += 1;
                }
                assert!(holders.values().all(|holders| *holders == 1), "{inspection:?}");
                most = most.max(inspection.held().len() + inspection.waiting().len());
                tokio::task::yield_now().await;
            }
            most
        }
    });
    let workers = (0..16).map(|number| {
        let locker = locker.clone();
        Running::start(async move {
            for round in 0..ROUNDS {
                let guard =
                    locker.acquire_unsupervised(&key(&format!("k{}", (number + round) % 5))).await.unwrap();
                tokio::task::yield_now().await;
                match round % 3 {
                    0 => drop(guard),
                    1 => drop(tokio::time::timeout(ms(0), guard.release()).await),
                    _ => guard.release().await.unwrap(),
                }
            }
        })
    });
    ends(workers.collect()).await;
    stop.store(true, Ordering::Relaxed);
    assert!(observer.end().await > 5, "entries seen at once");
    eventually("nothing to be left", secs(20), async || is_empty(&locker)).await;
}

#[tokio::test(start_paused = true)]
async fn hot_keys_lists_only_keys_that_were_contended_in_the_last_ten_minutes() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = prefixed_locker_builder(store.clone(), "shop:", quick().max_wait(secs(60))).name("orders");
    let locker = locker.build().unwrap();
    locker.acquire_unsupervised(&key("calm")).await.unwrap().release().await.unwrap();
    assert!(locker.hot_keys().is_empty(), "uncontended traffic does not count");

    let guard = locker.acquire_unsupervised(&key("hot")).await.unwrap();
    let waiters: Vec<_> = (0..3).map(|_| wait_for(&locker, "hot")).collect();
    eventually("all to wait", secs(5), async || recorded.sum(CONTENTION, &[]) == 3.0).await;
    locker.with_name("orders").try_guard(&key("hot")).await.unwrap_err();
    locker.with_name("refunds").try_guard(&key("hot")).await.unwrap_err();
    store.rival_takes(&key("shop:warm"));
    locker.try_guard(&key("warm")).await.unwrap_err();

    let hot_keys = |locker: &Locker| -> Vec<_> {
        locker.hot_keys().iter().map(|hot| (hot.key(), hot.count(), hot.error())).collect()
    };
    assert_eq!(hot_keys(&locker), [(key("hot"), 4, 0), (key("warm"), 1, 0)]);
    assert_eq!(hot_keys(&locker.with_name("orders")), hot_keys(&locker), "one name, one sketch");
    assert_eq!(hot_keys(&locker.with_name("refunds")), [(key("hot"), 1, 0)]);
    let counted: u64 = hot_keys(&locker).iter().map(|(_, count, _)| count).sum();
    assert_eq!(counted as f64, recorded.sum(CONTENTION, &[("lock", "orders")]), "as the metric says");
    guard.release().await.unwrap();
    ends(waiters).await;
    sleep(secs(600)).await;
    assert!(locker.hot_keys().is_empty(), "after ten minutes");
}
