//! Work whose caller has left always ends, and its amount is bounded.

use std::future::pending;

use axum::Router;
use axum::routing::post;
use futures_util::future::{join, join_all};
use test_support::doubles::gate::Gate;
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::eventually::{eventually, ms, secs};
use test_support::service::{self, send};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{sleep, timeout};
use tower_redis_lock::{AcquireError, LockError, LockLayer, LockSettings, Locker, MemoryStore};

use super::cut::setup;
use super::enclosing::{at, call};

#[tokio::test(start_paused = true)]
async fn calls_of_one_name_are_refused_while_1000_run_without_their_callers() {
    let (gate, (_, locker)) = (Gate::new(), setup(LockSettings::builder()));
    let (hung, k) = (locker.with_name("hung"), key("k"));
    let leave =
        async |number| timeout(secs(1), hung.with_lock(&key(&format!("{number}")), |_| at(&gate))).await;
    assert!(join_all((0..1000).map(leave)).await.iter().all(Result::is_err));

    let error = locker.with_name("hung").with_lock(&k, async |_| ()).await.unwrap_err();
    assert!(matches!(error, LockError::Acquire(AcquireError::Overloaded)) && !error.is_busy(), "{error:?}");
    assert!(error.to_string().contains("after their callers left"), "{error}");
    hung.with_name("other").with_lock(&k, async |_| ()).await.unwrap();
    hung.with_lock_scoped(&k, async |_| ()).await.unwrap();

    gate.open_for(1);
    sleep(ms(1)).await;
    hung.with_lock(&k, async |_| ()).await.unwrap();
}

fn one_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn locker_with_a_thread(store: &MemoryStore) -> Locker {
    Locker::builder(store.clone(), "p:")
        .settings(LockSettings::builder().ttl(secs(3)).build().unwrap())
        .build()
        .unwrap()
}

#[test]
fn lock_of_detached_work_expires_unless_its_runtime_runs() {
    let (store, runtime, k) = (MemoryStore::new(), one_thread(), key("k"));
    let locker = locker_with_a_thread(&store);
    runtime.block_on(async {
        timeout(ms(50), locker.with_lock(&k, |_| pending::<()>())).await.unwrap_err();
        sleep(secs(4)).await;
        assert!(locker.holder(&k).await.unwrap().is_some());
    });
    one_thread()
        .block_on(eventually("the expiry", secs(20), async || locker.holder(&k).await.unwrap().is_none()));
}

#[test]
fn call_that_is_dropped_outside_block_on_continues_on_its_runtime() {
    let (store, gate, log, k) = (MemoryStore::new(), Gate::new(), Logged::start(), key("k"));
    let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let locker = Locker::new(store.clone(), "p:").unwrap();
    let mut call = Box::pin(locker.with_lock(&k, |_| at(&gate)));
    runtime.block_on(async {
        while gate.arrived() == 0 {
            timeout(ms(10), &mut call).await.unwrap_err();
        }
    });
    drop(call);
    gate.open_for(1);
    runtime.block_on(eventually("the release", secs(15), async || store.is_empty()));
    assert_eq!(log.lines_with("left to expire"), [""; 0]);
}

#[test]
fn handler_whose_client_left_keeps_its_lock_while_another_task_blocks_the_only_thread() {
    let (store, gate, k) = (MemoryStore::new(), Gate::new(), key("k"));
    let (locker, passed) = (locker_with_a_thread(&store), gate.clone());
    let handler = post(move || at(&passed)).route_layer(LockLayer::new(locker.clone(), k.clone()));
    let app = Router::new().route("/", handler);
    one_thread().block_on(async {
        let connection = tokio::spawn(async move { send(&app, service::post("/")).await });
        eventually("the handler", secs(15), async || gate.arrived() == 1).await;
        connection.abort();
        sleep(ms(10)).await;
        std::thread::sleep(secs(4));
        assert!(locker.holder(&k).await.unwrap().is_some());
    });
}

#[test]
fn thread_ends_without_a_panic_while_its_thread_local_runtime_has_detached_work() {
    thread_local!(static RUNTIME: Runtime = one_thread());
    let (store, log) = (MemoryStore::new(), Logged::start());
    let (locker, inner) = (locker_with_a_thread(&store), locker_with_a_thread(&store));
    let work = |_| async move {
        join(call("with_lock", inner.clone(), pending()), inner.with_lock(&key("b"), |_| pending::<()>()))
            .await
    };
    let client = async move { timeout(ms(200), locker.with_lock(&key("a"), work)).await.is_err() };
    // A second panic in a destructor would abort this process.
    assert!(std::thread::spawn(|| RUNTIME.with(|runtime| runtime.block_on(client))).join().unwrap());
    assert!(!store.is_empty(), "the locks are left to expire: {}", log.text());
}
