//! If a metrics recorder panics, only the current request fails, and its lock is released.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use test_support::doubles::logged::Logged;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{ms, secs};
use tokio::time::{Instant, sleep};
use tower_redis_lock::store::MemoryStore;

use crate::scenarios::panicking_recorder::{PanickingRecorder, check_lock_is_released};

#[tokio::test]
async fn lock_is_released_even_if_any_metrics_recorder_call_panics() {
    check_lock_is_released(MemoryStore::new, async |store| store.is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn lock_is_renewed_as_usual_while_every_call_of_the_recorder_panics() {
    let store = ScriptedStore::new();
    // So that time passes between renewals, however many there are.
    store.always(Op::Renew, Act::Slow(ms(1)));
    let locker = locker(store.clone(), quick());
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let recorder = PanickingRecorder { until_panic: Arc::new(AtomicUsize::new(1)), panics_again: true };
    let recording = metrics::set_default_local_recorder(Box::leak(Box::new(recorder)));
    sleep(secs(30)).await;
    drop(recording);
    assert!(guard.held().is_held());
    let renewals = store.count(Op::Renew);
    assert!((29..=37).contains(&renewals), "{renewals} renewals in 30 s, one each 0.83 to 1 s");
}

#[tokio::test(start_paused = true)]
async fn lock_loss_is_still_noticed_promptly_after_any_metrics_recorder_call_panics() {
    for number in 1.. {
        let store = ScriptedStore::with_watch();
        let locker = locker(store.clone(), quick().ttl(secs(600)));
        let recorder = PanickingRecorder::once_at(number);
        let _recording = metrics::set_default_local_recorder(Box::leak(Box::new(recorder.clone())));
        let acquire = |name: &'static str| {
            let locker = locker.clone();
            tokio::spawn(async move { locker.acquire_unsupervised(&key(name)).await.unwrap() })
        };
        let _first = acquire("first").await;
        sleep(secs(5)).await;
        let Ok(guard) = acquire("k").await else { continue };
        sleep(secs(5)).await;
        store.take_over(&key("k"));
        let start = Instant::now();
        guard.held().lost().await;
        assert!(start.elapsed() < secs(5), "call {number}: {:?}", start.elapsed());
        if !recorder.has_panicked() {
            assert!(number > 20, "the recorder was called");
            return;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn release_that_finds_a_loss_logs_both_lines_even_if_any_metrics_recorder_call_panics() {
    for number in 1.. {
        let (store, logged) = (ScriptedStore::new(), Logged::start());
        let guard = locker(store.clone(), quick()).acquire_unsupervised(&key("k")).await.unwrap();
        store.delete(&key("k"));
        let recorder = PanickingRecorder::once_at(number);
        let _recording = metrics::set_default_local_recorder(Box::leak(Box::new(recorder.clone())));
        // A panic while the command is timed cancels the release, which then finds nothing.
        if tokio::spawn(guard.release()).await.is_ok() {
            let lines = ["lock lost", "lock release failed"].map(|text| logged.lines_with(text).len());
            assert_eq!(lines, [1, 1], "call {number}");
        }
        if !recorder.has_panicked() {
            return;
        }
    }
}
