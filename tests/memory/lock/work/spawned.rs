//! Work in a task of its own: `spawn_with_lock`, and `HeldLocks::run`.

use std::convert::Infallible;
use std::future::pending;

use axum::Extension;
use axum::body::Body;
use axum::extract::Request;
use axum::routing::post;
use futures_util::future::join_all;
use futures_util::{FutureExt, stream};
use test_support::doubles::gate::Gate;
use test_support::doubles::key;
use test_support::eventually::{ms, secs};
use test_support::running::Running;
use test_support::service;
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::{sleep, timeout};
use tower::ServiceExt;
use tower_redis_lock::{
    AcquireError, HeldLocks, LockError, LockLayer, LockSettings, LostReason, OnDisconnect, OnLost,
};

use super::cut::{TTL, expires, setup};
use super::enclosing::at;

#[tokio::test(start_paused = true)]
async fn spawned_work_has_its_lock_from_the_return_of_the_call_until_the_end_of_its_task() {
    let (gate, (store, locker), k) = (Gate::new(), setup(LockSettings::builder()), key("k"));
    let task = locker.spawn_with_lock(&k, |_| at(&gate).map(|()| 7)).await.unwrap();
    assert!(!store.is_free(&k));
    assert!(locker.spawn_with_lock(&k, |_| at(&gate)).await.unwrap_err().is_busy());
    sleep(3 * TTL).await;
    assert_eq!((gate.arrived(), store.is_free(&k)), (1, false));
    gate.open_for(1);
    assert_eq!(task.await.unwrap().unwrap(), 7);
    assert!(store.is_free(&k));
}

#[tokio::test(start_paused = true)]
async fn spawned_work_is_stopped_like_that_of_with_lock_and_an_abort_cuts_it() {
    for (way, reason) in
        [("loss", LostReason::Deleted), ("hang", LostReason::MaxHold), ("drain", LostReason::Drained)]
    {
        let ((store, locker), k) = (setup(LockSettings::builder()), key("k"));
        let task = locker.spawn_with_lock(&k, |_| pending::<()>()).await.unwrap();
        sleep(secs(1)).await;
        match way {
            "loss" => store.delete(&k),
            "drain" => assert_eq!(locker.drain(secs(1)).await.stopped(), 1),
            _ => {}
        }
        assert!(matches!(task.await.unwrap(), Err(LockError::Lost(lost)) if lost == reason), "{way}");
        assert_eq!(store.is_free(&k), way == "loss");
    }

    let ((_, locker), k) = (setup(LockSettings::builder()), key("k"));
    let task = locker.spawn_with_lock(&k, |_| pending::<()>()).await.unwrap();
    sleep(secs(1)).await;
    task.abort();
    assert!(task.await.unwrap_err().is_cancelled() && expires(&locker, &k).await);

    let (gate, (store, locker)) = (Gate::new(), setup(LockSettings::builder().on_lost(OnLost::Notify)));
    let task = locker.spawn_with_lock(&k, |_| at(&gate)).await.unwrap();
    store.delete(&k);
    sleep(TTL).await;
    let drain = Running::start(async move { locker.drain(secs(600)).await });
    sleep(TTL).await;
    assert!(!drain.has_ended());
    gate.open_for(1);
    task.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn spawned_work_is_independent_of_its_caller_but_a_drain_admits_it_with_that_caller() {
    for is_cut in [false, true] {
        let (gate, (store, locker), inner) = (Gate::new(), setup(LockSettings::builder()), key("inner"));
        let caller = async |_| {
            sleep(secs(2)).await;
            locker.spawn_with_lock(&inner, |_| at(&gate)).await.unwrap();
            sleep(secs(if is_cut { 9 } else { 1 })).await;
        };
        let own = locker.clone();
        let drain = Running::start(async move { (sleep(secs(1)).await, own.drain(secs(600)).await).1 });
        assert_eq!(timeout(secs(5), locker.with_lock_scoped(&key("outer"), caller)).await.is_err(), is_cut);
        let refused = locker.spawn_with_lock(&key("new"), |_| at(&gate)).await;
        assert!(matches!(refused, Err(LockError::Acquire(AcquireError::ShuttingDown))));
        sleep(3 * TTL).await;
        assert_eq!((store.held_keys(), drain.has_ended()), (vec![inner], false));
        gate.open_for(1);
        assert_eq!((drain.end().await.stopped(), store.held_keys()), (0, vec![]));
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_handles_of_1100_spawned_tasks_refuse_no_call() {
    let (store, locker) = setup(LockSettings::builder());
    let spawn = async |number| {
        drop(locker.spawn_with_lock(&key(&format!("{number}")), |_| pending::<()>()).await.unwrap())
    };
    join_all((0..1100).map(spawn)).await;
    sleep(secs(1)).await;
    locker.with_lock(&key("k"), async |_| ()).await.unwrap();
    assert_eq!(store.held_keys().len(), 1100);
}

#[tokio::test(start_paused = true)]
async fn task_in_run_keeps_the_locks_of_all_layers_and_stops_at_the_loss_of_any() {
    for (keys, lost) in
        [1, 2].into_iter().flat_map(|keys| [None, Some("a"), Some("outer")].map(|lost| (keys, lost)))
    {
        let (gate, (store, locker), (sender, mut tasks)) =
            (Gate::new(), setup(LockSettings::builder()), unbounded_channel());
        let passed = gate.clone();
        let handler = async move |request: Request| {
            let locks = request.extensions().get::<HeldLocks>().unwrap().clone();
            assert_eq!(locks.len(), keys);
            sender.send(tokio::spawn(async move { locks.run(passed.pass()).await })).unwrap();
            (
                Extension(OnDisconnect::Stop),
                Body::from_stream(stream::pending::<Result<String, Infallible>>()),
            )
        };
        let route = match keys {
            1 => post(handler).layer::<_, Infallible>(LockLayer::new(locker.clone(), key("a"))),
            _ => post(handler).layer(LockLayer::from_fn(locker.clone(), async || [key("b"), key("a")])),
        };
        let response = route
            .layer::<_, Infallible>(LockLayer::new(locker, key("outer")))
            .oneshot(service::post("/"))
            .await;
        assert_eq!(response.unwrap().status(), 200);
        sleep(3 * TTL).await;
        assert_eq!(store.held_keys().len(), keys + 1);
        match lost {
            Some(lost) => store.delete(&key(lost)),
            None => gate.open_for(1),
        }
        let ended = timeout(TTL, tasks.recv().await.unwrap()).await.unwrap().unwrap();
        sleep(ms(1)).await;
        let expected = if lost.is_some() { (Err(LostReason::Deleted), keys) } else { (Ok(()), 0) };
        assert_eq!((ended, store.held_keys().len()), expected, "{keys} {lost:?}");
    }
}
