//! An error says "not acquired", and a response has `Retry-After`, exactly if the work did not begin.

use std::convert::Infallible;
use std::future::ready;

use axum::routing::post;
use futures_util::FutureExt;
use test_support::doubles::gate::Gate;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker};
use test_support::eventually::{ms, secs};
use test_support::running::Running;
use test_support::service::{self, send};
use tokio::time::{Instant, sleep};
use tower::limit::ConcurrencyLimitLayer;
use tower::{ServiceBuilder, service_fn};
use tower_redis_lock::{LockError, LockLayer, LockSettings, Locker, OnStoreError, StoreErrorKind};

use super::cut::setup;
use super::enclosing::at;

const CALLS: [&str; 11] = [
    "with_lock",
    "with_lock_scoped",
    "spawn_with_lock",
    "run_once",
    "run_once_scoped",
    "single_flight",
    "single_flight_scoped",
    "with_locks",
    "with_locks_scoped",
    "layer with two keys",
    "layer before a full limit",
];

/// Runs work that waits at `gate` forever. Returns whether the failure claims that nothing ran.
async fn claims_nothing_ran(name: &str, locker: Locker, gate: Gate) -> bool {
    let (a, both, work) = (key("a"), [key("a"), key("b")], || at(&gate).map(Ok::<_, ()>));
    // A lookup that takes time lets the fill's lock be lost before the fill.
    let look_up = || sleep(ms(800)).map(|()| Ok(None));
    let error = match name {
        "with_lock" => locker.with_lock(&a, |_| work()).await.unwrap_err(),
        "with_lock_scoped" => locker.with_lock_scoped(&a, |_| work()).await.unwrap_err(),
        "spawn_with_lock" => match locker.spawn_with_lock(&a, |_| work()).await {
            Ok(task) => task.await.unwrap().unwrap_err(),
            Err(error) => error,
        },
        "run_once" => locker.no_wait().run_once(&a, secs(60), |_| work()).await.unwrap_err(),
        "run_once_scoped" => locker.no_wait().run_once_scoped(&a, secs(60), |_| work()).await.unwrap_err(),
        "single_flight" => locker.single_flight(&a, look_up, |_| work()).await.unwrap_err(),
        "single_flight_scoped" => locker.single_flight_scoped(&a, look_up, |_| work()).await.unwrap_err(),
        "with_locks" => locker.with_locks(&both, |_| work()).await.unwrap_err(),
        "with_locks_scoped" => locker.with_locks_scoped(&both, |_| work()).await.unwrap_err(),
        "layer with two keys" => {
            let locks = LockLayer::from_fn(locker, async || [key("a"), key("b")]);
            let handler = post(async move || gate.pass().await);
            let route = handler.layer::<_, Infallible>(locks.on_store_error(OnStoreError::Proceed));
            return send(&route, service::post("/")).await.headers.contains_key("retry-after");
        }
        _ => {
            let handler = service_fn(move |_| at(&gate).map(|()| service::done()));
            let stack =
                ServiceBuilder::new().layer(LockLayer::new(locker, a)).layer(ConcurrencyLimitLayer::new(0));
            return send(&stack.service(handler), service::post("/"))
                .await
                .headers
                .contains_key("retry-after");
        }
    };
    matches!(error, LockError::Acquire(_))
}

#[tokio::test(start_paused = true)]
async fn error_of_each_call_and_ending_says_whether_the_work_began() {
    let endings = ["busy", "store fails", "shutdown", "early loss", "late loss", "max_hold", "drain"];
    for (name, ending) in CALLS.into_iter().flat_map(|name| endings.map(|ending| (name, ending))) {
        let (gate, store) = (Gate::new(), ScriptedStore::with_watch());
        let locker = locker(store.clone(), LockSettings::builder().max_wait(secs(5)));
        let mut rival = None;
        match ending {
            "busy" => drop(store.rival_takes(&key("a"))),
            // In an outage, `Proceed` runs the handler on purpose.
            "store fails" if name == "layer with two keys" => continue,
            "store fails" => store.always(Op::Acquire, Act::Fail(StoreErrorKind::Connect)),
            "shutdown" => drop(locker.drain(secs(1)).await),
            "early loss" => rival = Some(store.rival_takes(&key("b"))),
            _ => {}
        }
        let call = Running::start(claims_nothing_ran(name, locker.clone(), gate.clone()));
        sleep(secs(if ending == "early loss" { 1 } else { 3 })).await;
        match ending {
            "early loss" | "late loss" => store.delete(&key("a")),
            "drain" => drop(locker.drain(secs(1)).await),
            _ => {}
        }
        if let Some(rival) = rival {
            sleep(secs(1)).await;
            store.free_as(&key("b"), &rival);
        }
        assert_eq!(call.end().await, gate.arrived() == 0, "{name}, {ending}");
    }
}

#[tokio::test(start_paused = true)]
async fn no_wait_returns_the_busy_error_of_run_once_and_of_a_fill_until_a_later_max_wait() {
    let wait = |locker: Locker, seconds| {
        locker.with_settings(LockSettings::builder().max_wait(secs(seconds)).build().unwrap())
    };
    for way in ["no_wait", "zero max_wait", "later max_wait", "later max_wait and then zero"] {
        let ((store, first), k) = (setup(LockSettings::builder()), key("k"));
        let _run = Running::start(async move {
            first.run_once(&key("k"), secs(900), |_| sleep(secs(60)).map(Ok::<_, ()>)).await
        });
        sleep(secs(1)).await;
        let (second, began) = (locker(store, LockSettings::builder()), Instant::now());
        let second = match way {
            "no_wait" => second.no_wait().with_name("renamed"),
            "zero max_wait" => wait(second, 0),
            "later max_wait" => wait(second.no_wait(), 1),
            _ => wait(wait(second.no_wait(), 1), 0),
        };
        if way == "no_wait" {
            assert!(second.run_once(&k, secs(900), |_| ready(Err(()))).await.unwrap_err().is_busy());
            let value = second.single_flight(&k, || ready(Ok(None::<()>)), |_| ready(Err(()))).await;
            assert!(value.unwrap_err().is_busy() && began.elapsed() < ms(100));
            sleep(secs(60)).await;
        }
        assert_eq!(second.run_once(&k, secs(900), |_| ready(Err(()))).await.unwrap(), Ok(false), "{way}");
    }
}
