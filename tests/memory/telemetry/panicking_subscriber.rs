//! A panic of the application's `tracing` subscriber does not keep a lock held.

use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick, subscribe};
use test_support::eventually::{eventually, secs};
use tower_redis_lock::store::StoreErrorKind;
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

/// Panics at every event, and counts its panics.
struct FullDisk(Arc<AtomicUsize>);

impl<S: Subscriber> Layer<S> for FullDisk {
    fn on_event(&self, _: &Event<'_>, _: Context<'_, S>) {
        self.0.fetch_add(1, SeqCst);
        resume_unwind(Box::new("no space left on device"));
    }
}

#[tokio::test(start_paused = true)]
async fn lock_is_released_even_if_the_tracing_subscriber_panics() {
    let (store, panics) = (ScriptedStore::new(), Arc::new(AtomicUsize::new(0)));
    let recorded = Recorded::start();
    let locker = locker(store.clone(), quick().ttl(secs(600)));
    let _subscribed = subscribe(tracing_subscriber::registry().with(FullDisk(Arc::clone(&panics))));
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    assert!(!store.is_free(&key("k")));

    // The first release fails, so that a warning is logged while the lock is still in the store.
    store.next(Op::Release, [Act::Fail(StoreErrorKind::Protocol)]);
    let panics_before = panics.load(SeqCst);
    assert!(guard.release().await.is_err());
    assert!(panics.load(SeqCst) > panics_before, "the failed release was logged");
    assert_eq!(recorded.releases("error"), 1.0, "the panic did not skip the metrics");

    eventually("the release to be retried", secs(10), async || store.is_free(&key("k"))).await;
    locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.unwrap();
    assert!(store.is_free(&key("k")));
}
