//! The work of `HeldLocks::stream`, and the end of its stream. `response_body/fed_by_task.rs` adds the layers.

use std::future::pending;
use std::panic::AssertUnwindSafe;

use futures_util::{FutureExt, StreamExt};
use test_support::doubles::gate::Gate;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker};
use test_support::eventually::{ms, secs};
use tokio::sync::mpsc::UnboundedSender;
use tokio::time::sleep;
use tower::BoxError;
use tower_redis_lock::{HeldLocks, LockSettings, LockedStream, Locker, LostReason, OnLost};

type Numbers = LockedStream<u32, BoxError>;

fn setup(on_lost: OnLost) -> (ScriptedStore, Locker, Gate) {
    let store = ScriptedStore::with_watch();
    (store.clone(), locker(store, LockSettings::builder().on_lost(on_lost)), Gate::new())
}

/// Sends 1, waits at the gate, and sends 2.
fn one_and_two(locks: &HeldLocks, gate: &Gate) -> Numbers {
    let gate = gate.clone();
    locks.stream(async move |items| {
        let _ = items.send(1);
        gate.pass().await;
        let _ = items.send(2);
        Ok(())
    })
}

async fn under<F>(locker: &Locker, work: impl FnOnce(UnboundedSender<u32>) -> F + Send + 'static) -> Numbers
where
    F: Future<Output = Result<(), BoxError>> + Send + 'static,
{
    locker.with_locks(&[key("k")], async move |locks| locks.stream(work)).await.unwrap()
}

async fn texts(stream: Numbers) -> Vec<String> {
    stream
        .map(|item| item.map_or_else(|error| error.to_string(), |number| number.to_string()))
        .collect()
        .await
}

fn lost(reason: LostReason) -> String {
    format!("lock was lost: {reason}")
}

#[tokio::test(start_paused = true)]
async fn work_starts_without_a_poll_and_keeps_the_locks_of_its_handle_and_its_caller_until_it_returns() {
    for keys in [vec![key("inner")], vec![]] {
        let (store, locker, gate) = setup(OnLost::Abort);
        let inner = |_| locker.with_locks_scoped(&keys, async |locks| one_and_two(&locks, &gate));
        let stream = locker.with_lock_scoped(&key("outer"), inner).await.unwrap().unwrap();
        gate.until_started(1).await;
        sleep(secs(100)).await;
        assert_eq!(store.held_keys().len(), keys.len() + 1);
        gate.open_for(1);
        assert_eq!(texts(stream).await, ["1", "2"]);
        assert_eq!(store.held_keys(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn items_precede_the_error_or_the_panic_of_the_work_and_its_key_is_freed() {
    let (store, locker, _) = setup(OnLost::Abort);
    let fail = async |items: UnboundedSender<u32>, panics: bool| {
        items.send(1).unwrap();
        drop(items);
        sleep(secs(1)).await;
        if panics { std::panic::resume_unwind(Box::new(7_u8)) } else { Err("no credit".into()) }
    };
    assert_eq!(texts(under(&locker, move |items| fail(items, false)).await).await, ["1", "no credit"]);
    let mut stream = under(&locker, move |items| fail(items, true)).await;
    sleep(secs(2)).await;
    assert_eq!(stream.next().await.unwrap().unwrap(), 1);
    assert!(stream.next().now_or_never().is_none(), "the server gets a chance to send that item");
    let panic = AssertUnwindSafe(stream.next()).catch_unwind().await.unwrap_err();
    assert_eq!((panic.downcast_ref(), store.held_keys()), (Some(&7_u8), vec![]));
}

#[tokio::test(start_paused = true)]
async fn loss_stops_the_work_and_ends_the_stream_unless_the_lock_only_notifies() {
    for (on_lost, last) in [(OnLost::Abort, lost(LostReason::Deleted)), (OnLost::Notify, "2".to_owned())] {
        for name in ["inner", "outer"] {
            let ((store, locker, gate), keys) = (setup(on_lost), [key("inner")]);
            let inner = |_| locker.with_locks_scoped(&keys, async |locks| one_and_two(&locks, &gate));
            let stream = locker.with_lock_scoped(&key("outer"), inner).await.unwrap().unwrap();
            sleep(secs(1)).await;
            store.delete(&key(name));
            sleep(secs(1)).await;
            gate.open_for(1);
            assert_eq!(texts(stream).await, ["1", &last], "{name}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn work_is_not_called_under_a_released_lock_or_under_a_lost_one_unless_that_only_notifies() {
    for (on_lost, is_lost, is_released, expected) in [
        (OnLost::Abort, false, true, vec![lost(LostReason::Released)]),
        (OnLost::Abort, true, false, vec![lost(LostReason::Deleted)]),
        (OnLost::Notify, false, true, vec![lost(LostReason::Released)]),
        (OnLost::Notify, true, true, vec![lost(LostReason::Released)]),
        (OnLost::Notify, true, false, vec![]),
    ] {
        let (store, locker, _) = setup(on_lost);
        let mut guards = vec![];
        for name in ["held", "k"] {
            guards.push(locker.acquire_unsupervised(&key(name)).await.unwrap());
        }
        let locks: HeldLocks = guards.iter().map(|guard| guard.held().clone()).collect();
        sleep(secs(1)).await;
        if is_lost {
            store.delete(&key("k"));
        }
        sleep(secs(1)).await;
        if is_released {
            guards.pop();
        }
        let mut was_called = false;
        let stream = locks.stream(|_| {
            was_called = true;
            async { Ok(()) }
        });
        assert_eq!((was_called, texts(stream).await), (expected.is_empty(), expected));
        drop(guards);
        sleep(secs(1)).await;
        assert_eq!(store.held_keys(), []);
    }
}

#[tokio::test(start_paused = true)]
async fn sender_that_outlives_the_work_does_not_keep_the_stream_open_even_if_it_keeps_sending() {
    let (_, locker, _) = setup(OnLost::Abort);
    let (lend, lent) = tokio::sync::oneshot::channel();
    let mut stream = under(&locker, async |items| lend.send(items).or(Err("no receiver".into()))).await;
    let items = lent.await.unwrap();
    sleep(ms(10)).await;
    items.send(1).unwrap();
    assert_eq!(stream.next().await.unwrap().unwrap(), 1);
    assert!(items.send(2).is_err());
    assert!(stream.next().await.is_none() && stream.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn drain_waits_for_the_work_which_can_acquire_another_lock() {
    for on_lost in [OnLost::Abort, OnLost::Notify] {
        let (store, locker, _) = setup(on_lost);
        let own = locker.clone();
        let work = async move |items: UnboundedSender<u32>| {
            own.shutting_down().await;
            sleep(secs(5)).await;
            Ok(items.send(own.with_lock(&key("credits"), async |_| 1).await?)?)
        };
        let stream = under(&locker, work).await;
        assert_eq!(locker.drain(secs(20)).await.stopped(), 0);
        assert_eq!(store.held_keys(), []);
        assert_eq!(texts(stream).await, ["1"]);
    }
}

#[tokio::test(start_paused = true)]
async fn work_without_any_lock_is_a_plain_task() {
    let gate = Gate::new();
    let stream = one_and_two(&HeldLocks::from_iter([]), &gate);
    gate.until_started(1).await;
    gate.open_for(1);
    assert_eq!(texts(stream).await, ["1", "2"]);
}

#[tokio::test]
async fn stream_ends_with_an_error_if_the_runtime_of_its_work_ends() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let stream = {
        let _entered = runtime.enter();
        HeldLocks::from_iter([]).stream(|_| pending())
    };
    runtime.shutdown_background();
    assert_eq!(texts(stream).await, [lost(LostReason::Released)]);
}
