//! Results that may surprise a user, and that the API documentation therefore states.

use std::num::NonZeroU8;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::join_all;
use http::header::RETRY_AFTER;
use test_support::doubles::UnlessBusy;
use test_support::doubles::{key, locker, locker_builder, quick};
use test_support::eventually::{ms, secs};
use test_support::guards::Guards;
use test_support::running::Running;
use test_support::service::{by_path, done, post, send};
use tokio::time::{Instant, sleep, timeout};
use tower::{Layer, service_fn};
use tower_redis_lock::{Clock, HeldLock, LockLayer, LockSettings, MemoryStore, Rejection, Schedule};

const THREE: NonZeroU8 = NonZeroU8::new(3).unwrap();

fn store() -> MemoryStore {
    MemoryStore::with_clock(Clock::tokio())
}

#[tokio::test(start_paused = true)]
async fn restart_at_0229_repeats_the_run_of_0200_only_with_a_new_memory_store() {
    for (is_new, expected) in [(true, 2), (false, 1)] {
        let clock = Clock::tokio_at(UNIX_EPOCH + secs((20_000 * 24 + 2) * 3600));
        let nightly = Schedule::every(secs(24 * 3600)).unwrap().offset(secs(2 * 3600));
        let (first, runs) = (store(), Arc::new(AtomicU32::new(0)));
        let mut cooled_runs = 0;
        for store in [first.clone(), if is_new { store() } else { first }] {
            let locker = locker_builder(store, quick()).clock(clock.clone()).build().unwrap();
            if let Ok(guard) = locker.try_guard(&key("cooldown")).await {
                cooled_runs += 1;
                guard.held().hold_at_least(secs(3600));
            }
            let job = locker.run_on_schedule("bills", nightly.clone(), |_| {
                runs.fetch_add(1, SeqCst);
                async { std::io::Result::Ok(()) }
            });
            timeout(secs(29 * 60), job).await.unwrap_err();
        }
        assert_eq!((runs.load(SeqCst), cooled_runs), (expected, expected));
    }
}

#[tokio::test(start_paused = true)]
async fn len_of_a_memory_store_counts_the_record_of_an_idle_job() {
    let (store, clock) = (store(), Clock::tokio_at(UNIX_EPOCH + secs(20_000 * 24 * 3600)));
    let locker = locker_builder(store.clone(), quick()).clock(clock).build().unwrap();
    let daily = Schedule::every(secs(24 * 3600)).unwrap();
    tokio::spawn(locker.run_on_schedule("bills", daily, async |_| std::io::Result::Ok(())));
    sleep(secs(2 * 3600)).await;
    assert_eq!((locker.inspect().held().len(), store.len()), (0, 1));
}

#[tokio::test(start_paused = true)]
async fn after_holds_of_4500_ms_the_layer_says_retry_after_5_and_a_converted_error_says_1() {
    let locker = locker(store(), quick().ttl(secs(30)));
    let service = LockLayer::new(locker.clone(), by_path).layer(service_fn(async |_| {
        sleep(ms(4500)).await;
        done()
    }));
    for _ in 0..3 {
        assert_eq!(send(&service, post("/k")).await.status, 200);
    }
    let converted =
        async || Rejection::from(locker.acquire_unsupervised(&key("/k")).await.unwrap_err()).retry_after();
    let guard = locker.acquire_unsupervised(&key("/k")).await.unwrap();
    assert_eq!(send(&service, post("/k")).await.headers[RETRY_AFTER], "5");
    assert_eq!(converted().await, Some(secs(1)));

    guard.held().hold_at_least(secs(60));
    guard.release().await.unwrap();
    assert_eq!(converted().await, Some(secs(60)));
}

#[tokio::test(start_paused = true)]
async fn inspected_keys_of_a_semaphore_are_the_names_of_places_without_a_limit() {
    let (locker, limited) = (locker(store(), quick()), key("k").at_most(THREE));
    let _guards = [
        locker.acquire_unsupervised(&limited).await.unwrap(),
        locker.acquire_unsupervised(&limited).await.unwrap(),
    ];
    let mut keys: Vec<_> = locker.inspect().held().iter().flat_map(|entry| entry.key().places()).collect();
    keys.sort();
    assert_eq!(keys, [key("k"), key("place:2:{k}")]);
}

#[tokio::test(start_paused = true)]
async fn at_most_does_nothing_on_a_place_or_on_the_held_key_of_a_semaphore() {
    let locker = locker(store(), quick());
    let limited = key("k").at_most(THREE);
    let guard = locker.acquire_unsupervised(&limited).await.unwrap();
    for place in [limited.places()[0].clone(), guard.held().key().clone()] {
        assert!(locker.try_guard(&place.at_most(THREE)).await.unwrap_err().is_busy());
    }
    let _second = locker.try_guard(&limited).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn nested_layers_share_a_lock_only_with_clones_of_one_locker() {
    let store = store();
    let outer = locker(store.clone(), quick());
    for (inner, status) in [(outer.with_name("inner"), 200), (locker(store, quick()), 409)] {
        let inner = LockLayer::new(inner, by_path).layer(service_fn(async |_| done()));
        let service = LockLayer::new(outer.clone(), by_path).layer(inner);
        assert_eq!(send(&service, post("/k")).await.status, status);
    }
}

#[tokio::test(start_paused = true)]
async fn nested_layers_share_a_second_place_only_with_the_same_limit() {
    let locker = locker(store(), quick());
    let _first_place = locker.acquire_unsupervised(&key("/k")).await.unwrap();
    let limited = LockLayer::new(locker, by_path).at_most(THREE);
    for (limit, status) in [(THREE, 200), (NonZeroU8::MIN, 429)] {
        let inner = limited.clone().at_most(limit).layer(service_fn(async |_| done()));
        assert_eq!(send(&limited.layer(inner), post("/k")).await.status, status);
    }
}

#[tokio::test(start_paused = true)]
async fn hot_keys_count_a_busy_acquire_but_no_busy_no_wait() {
    let (locker, key) = (locker(store(), quick()), key("k"));
    let _guard = locker.acquire_unsupervised(&key).await.unwrap();
    assert_eq!(locker.no_wait().with_lock(&key, async |_| ()).await.unless_busy().unwrap(), None);
    locker.acquire_unsupervised(&key).await.unwrap_err();
    assert_eq!(locker.hot_keys()[0].count(), 1);
}

#[tokio::test(start_paused = true)]
async fn max_waiters_of_1_admits_two_callers_for_a_semaphore_or_if_another_process_holds_the_key() {
    let store = store();
    let own = locker(store.clone(), quick().max_wait(secs(1)).max_waiters(1));
    let other = locker(store, quick());
    let cases = [(&other, key("a"), 2), (&own, key("b"), 1), (&own, key("c").at_most(THREE), 2)];
    for (holder, key, admitted) in cases {
        let _guards = holder.keep_all(&key.places()).await.unwrap();
        let results = join_all((0..4).map(|_| timeout(ms(500), own.acquire_unsupervised(&key)))).await;
        let still_waiting = results.iter().filter(|result| result.is_err());
        assert_eq!(still_waiting.count(), admitted, "{key}");
    }
}

/// The handler's layer would hold the lock in the same way, so `with_lock` stands for it.
#[tokio::test(start_paused = true)]
async fn task_with_a_kept_lock_overlaps_with_the_next_holder_only_if_it_outlasts_max_hold() {
    for (minutes, expected) in [(6, 2), (4, 1)] {
        let settings = LockSettings::builder().max_hold(secs(300)).max_wait(secs(3600));
        let (store, running) = (store(), Arc::new(AtomicU32::new(0)));
        let [first, second] = [(); 2].map(|()| locker(store.clone(), settings.clone()));
        let start_import = |held: HeldLock| {
            let (kept, running) = (held, Arc::clone(&running));
            running.fetch_add(1, SeqCst);
            std::future::ready(Running::start(async move {
                sleep(secs(minutes * 60)).await;
                running.fetch_sub(1, SeqCst);
                drop(kept);
            }))
        };
        let _import = first.with_lock(&key("k"), start_import).await.unwrap();
        let _next = second.with_lock(&key("k"), start_import).await.unwrap();
        assert_eq!(running.load(SeqCst), expected, "an import of {minutes} minutes");
    }
}

#[tokio::test(start_paused = true)]
async fn running_request_without_a_lock_is_refused_from_a_tenth_of_the_shutdown_timeout_on() {
    for (step, is_refused) in [(ms(1900), false), (ms(2100), true)] {
        let locker = locker(store(), quick());
        let mut result = None;
        let server = async |_stop| {
            sleep(step).await;
            result = Some(locker.with_lock(&key("k"), async |_| ()).await);
            Ok::<_, std::convert::Infallible>(())
        };
        locker.serve_until(async {}, secs(20), server).await.unwrap();
        let status = result.unwrap().err().map(|error| Rejection::from(error).status().as_u16());
        assert_eq!(status, is_refused.then_some(503), "after a step of {step:?}");
    }
}

/// Two tenants send 20 exports of 300 ms each. Returns how long a third tenant's export then waits.
async fn wait_of_a_third_tenant(export: impl AsyncFn(&'static str)) -> Duration {
    let busy = join_all(["a", "b"].repeat(20).into_iter().map(|tenant| export(tenant)));
    let third = async {
        sleep(ms(10)).await;
        let started = Instant::now();
        export("c").await;
        started.elapsed() - EXPORT
    };
    tokio::join!(busy, third).1
}

const EXPORT: Duration = ms(300);
const PER_TENANT: NonZeroU8 = NonZeroU8::new(2).unwrap();
const IN_TOTAL: NonZeroU8 = NonZeroU8::new(4).unwrap();

#[tokio::test(start_paused = true)]
async fn call_waits_first_for_the_semaphore_whose_key_sorts_first() {
    for (common, first) in [("exports", "exports"), ("total", "exports:a")] {
        let locker = locker(store(), quick().max_wait(secs(60)));
        let keys = ["exports:a", common].map(|name| key(name).at_most(NonZeroU8::MIN));
        let _both = locker.keep_all(&keys).await.unwrap();
        let waiter = locker.clone();
        let _waiting = Running::start(async move { waiter.keep_all(&keys).await });
        sleep(ms(10)).await;
        assert_eq!(Vec::from_iter(locker.inspect().waiting().iter().map(|seen| seen.key())), [key(first)]);
    }
}

#[tokio::test(start_paused = true)]
async fn third_tenant_waits_behind_all_exports_if_one_call_takes_the_common_key_first() {
    let locker = locker(store(), quick().max_wait(secs(60)));
    let export = async |tenant| {
        let keys = [key(&format!("exports:{tenant}")).at_most(PER_TENANT), key("exports").at_most(IN_TOTAL)];
        let guards = locker.keep_all(&keys).await.unwrap();
        sleep(EXPORT).await;
        guards.release().await.unwrap();
    };
    let waited = wait_of_a_third_tenant(export).await;
    assert!(waited > 9 * EXPORT, "{waited:?}");
}

#[tokio::test(start_paused = true)]
async fn third_tenant_waits_for_one_export_if_the_tenants_layer_is_outside_the_common_one() {
    let locker = locker(store(), quick().max_wait(secs(60)));
    let common = LockLayer::new(locker.clone(), key("/")).at_most(IN_TOTAL).layer(service_fn(async |_| {
        sleep(EXPORT).await;
        done()
    }));
    let service = LockLayer::new(locker, by_path).at_most(PER_TENANT).layer(common);
    let export = async |tenant| assert_eq!(send(&service, post(&format!("/{tenant}"))).await.status, 200);
    let waited = wait_of_a_third_tenant(export).await;
    assert!(waited < 2 * EXPORT, "{waited:?}");
}
