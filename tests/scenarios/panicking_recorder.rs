//! If a metrics recorder panics, only the current request fails, and its lock is released.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use metrics::{
    Counter, CounterFn, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder,
    SharedString, Unit,
};
use test_support::doubles::key;
use test_support::eventually::{eventually, secs};
use tower_redis_lock::store::LockStore;
use tower_redis_lock::{LockSettings, Locker};

/// Panics at one of its calls, or from then on.
#[derive(Clone)]
pub(crate) struct PanickingRecorder {
    pub(crate) until_panic: Arc<AtomicUsize>,
    pub(crate) panics_again: bool,
}

impl PanickingRecorder {
    pub(crate) fn once_at(call: usize) -> Self {
        Self { until_panic: Arc::new(AtomicUsize::new(call)), panics_again: false }
    }

    fn call(&self) {
        let panics_again = self.panics_again && self.has_panicked();
        let panics = self.until_panic.fetch_sub(1, Ordering::Relaxed) == 1;
        assert!(!panics && !panics_again, "the recorder panics");
    }

    pub(crate) fn has_panicked(&self) -> bool {
        let until_panic = self.until_panic.load(Ordering::Relaxed);
        until_panic > usize::MAX / 2 || until_panic == 0
    }
}

impl CounterFn for PanickingRecorder {
    fn increment(&self, _: u64) {
        self.call();
    }

    fn absolute(&self, _: u64) {
        self.call();
    }
}

impl GaugeFn for PanickingRecorder {
    fn increment(&self, _: f64) {
        self.call();
    }

    fn decrement(&self, _: f64) {
        self.call();
    }

    fn set(&self, _: f64) {
        self.call();
    }
}

impl HistogramFn for PanickingRecorder {
    fn record(&self, _: f64) {
        self.call();
    }
}

impl Recorder for PanickingRecorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        self.call();
        Counter::from_arc(Arc::new(self.clone()))
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        self.call();
        Gauge::from_arc(Arc::new(self.clone()))
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        self.call();
        Histogram::from_arc(Arc::new(self.clone()))
    }
}

pub(crate) async fn check_lock_is_released<S: LockStore>(
    new_store: impl Fn() -> S,
    is_empty: impl AsyncFn(&S) -> bool,
) {
    test_support::process::raise_file_limit();
    for number in 1.. {
        let store = new_store();
        let settings = LockSettings::builder()
            .ttl(secs(60))
            .max_wait(secs(20))
            .command_timeout(secs(5))
            .build()
            .unwrap();
        let locker = Locker::builder(store.isolated(), "").settings(settings).build().unwrap();
        let recorder = PanickingRecorder::once_at(number);
        let _recording = metrics::set_default_local_recorder(Box::leak(Box::new(recorder.clone())));
        let requests = [(); 3].map(|()| {
            let locker = locker.clone();
            tokio::spawn(async move {
                locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.unwrap()
            })
        });
        let mut panics = 0;
        for request in requests {
            panics += usize::from(request.await.is_err());
        }
        assert!(panics <= usize::from(recorder.has_panicked()), "call {number}: {panics} requests failed");
        eventually(&format!("the lock to be free after call {number}"), secs(20), async || {
            is_empty(&store).await
        })
        .await;
        if !recorder.has_panicked() {
            assert!(number > 20, "the recorder was called");
            return;
        }
    }
}
