//! Wraps a store in a trait object, so that the engine need not be generic over the store type. The
//! wrapper also records command metrics, and tracks the time of the last reply for outage
//! detection.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::Availability;
use crate::clock::{Clock, Moment};
use crate::key::LockKey;
use crate::store::{
    Acquire, AcquirePlace, Attempt, ChangeSink, Check, Fence, Holder, KeyWatch, LockStore, Looking,
    Operation, Owned, OwnerToken, Release, Renewal, ServerMonitor, StoreError, Unanswered,
};
use crate::telemetry::{StoreMetrics, contain_panic};

type Command<'a, T> = BoxFuture<'a, Result<T, StoreError>>;

/// The operations of [`LockStore`] with boxed futures, so that the engine can call any store
/// through a trait object.
pub(crate) trait MeteredStore: Debug + Send + Sync {
    fn acquire<'a>(&'a self, attempt: Attempt<'a>) -> Command<'a, Acquire>;
    fn acquire_place<'a>(&'a self, attempt: Attempt<'a>) -> Command<'a, AcquirePlace>;
    fn renew<'a>(&'a self, owned: Owned<'a>, ttl: Duration) -> Command<'a, Renewal>;
    fn release<'a>(&'a self, owned: Owned<'a>) -> Command<'a, Release>;
    fn hand_over<'a>(&'a self, owned: Owned<'a>, next: &'a OwnerToken, ttl: Duration)
    -> Command<'a, Release>;
    fn fence<'a>(&'a self, owned: Owned<'a>) -> Command<'a, Fence>;
    fn holder<'a>(&'a self, key: &'a LockKey, timeout: Duration) -> Command<'a, Option<Holder>>;
    /// Undoes an acquire attempt that got no reply, by sending a release after it on the same
    /// connection. This command is left out of the metrics. If it fails, the ordinary release that
    /// follows is counted instead.
    fn clean_up<'a>(&'a self, owned: Owned<'a>, unanswered: &'a Unanswered) -> Command<'a, Release>;
    /// Runs the startup check. The metrics omit this check, because its errors go directly to the
    /// caller.
    fn check<'a>(&'a self, check: Check<'a>) -> Command<'a, ()>;
    fn open_watch(&self, changes: ChangeSink) -> Command<'_, Option<Arc<dyn KeyWatch>>>;
    fn has_queue(&self) -> bool;
    fn server_monitor(&self) -> Option<ServerMonitor>;
    fn isolated(&self) -> Arc<dyn MeteredStore>;
}

/// A type-erased store held by the locker's builder. Instrumentation is deferred until `build`,
/// because the metric labels can change until then.
pub(crate) trait IntoMetered: Debug + Send + Sync {
    fn metered(self: Box<Self>, meter: Meter) -> Arc<dyn MeteredStore>;
}

impl<S: LockStore> IntoMetered for S {
    fn metered(self: Box<Self>, meter: Meter) -> Arc<dyn MeteredStore> {
        Arc::new(Metered { store: *self, meter, reconnects: AtomicU64::new(0) })
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Meter {
    pub(crate) availability: Arc<Availability>,
    pub(crate) metrics: StoreMetrics,
    pub(crate) clock: Clock,
}

impl Meter {
    /// Records a command's result for outage detection and metrics. Panics in the metrics recorder
    /// are caught, so that the caller still learns whether it acquired a lock.
    fn finished(&self, operation: Operation, started: Moment, error: Option<&StoreError>, reconnects: u64) {
        let now = self.clock.now();
        if error.is_none() {
            self.availability.any_answered(now);
        }
        contain_panic(|| {
            self.metrics.operation_finished(operation, now, now.since(started), error);
            if reconnects > 0 {
                self.metrics.reconnected(reconnects);
            }
        });
    }
}

#[derive(Debug)]
struct Metered<S> {
    store: S,
    meter: Meter,
    reconnects: AtomicU64,
}

impl<S: LockStore> Metered<S> {
    /// Runs a store command and records its metrics. The command is passed as a closure to keep the
    /// boxed future small. A future passed by value would occupy space twice: once as a captured
    /// argument, and once while it is awaited.
    fn run<'a, T, F: Future<Output = Result<T, StoreError>> + Send>(
        &'a self,
        operation: Operation,
        command: impl FnOnce() -> F + Send + 'a,
    ) -> Command<'a, T> {
        let started = self.meter.clock.now();
        Box::pin(async move {
            let result = command().await;
            let total = self.store.reconnects();
            // The store exposes only a cumulative reconnect count. Commands can finish in any
            // order, so the first one to see a higher count adds the difference to the metric.
            let counted = self.reconnects.try_update(Ordering::Relaxed, Ordering::Relaxed, |counted| {
                (total > counted).then_some(total)
            });
            let reconnects = counted.map_or(0, |counted| total - counted);
            self.meter.finished(operation, started, result.as_ref().err(), reconnects);
            result
        })
    }
}

impl<S: LockStore> MeteredStore for Metered<S> {
    fn acquire<'a>(&'a self, attempt: Attempt<'a>) -> Command<'a, Acquire> {
        self.run(Operation::Acquire, move || self.store.acquire(attempt))
    }

    fn acquire_place<'a>(&'a self, attempt: Attempt<'a>) -> Command<'a, AcquirePlace> {
        self.run(Operation::Acquire, move || self.store.acquire_place(attempt))
    }

    fn renew<'a>(&'a self, owned: Owned<'a>, ttl: Duration) -> Command<'a, Renewal> {
        self.run(Operation::Renew, move || self.store.renew(owned, ttl))
    }

    fn release<'a>(&'a self, owned: Owned<'a>) -> Command<'a, Release> {
        self.run(Operation::Release, move || self.store.release(owned))
    }

    fn hand_over<'a>(
        &'a self,
        owned: Owned<'a>,
        next: &'a OwnerToken,
        ttl: Duration,
    ) -> Command<'a, Release> {
        self.run(Operation::Release, move || self.store.hand_over(owned, next, ttl))
    }

    fn fence<'a>(&'a self, owned: Owned<'a>) -> Command<'a, Fence> {
        self.run(Operation::Fence, move || self.store.fence(owned))
    }

    fn holder<'a>(&'a self, key: &'a LockKey, timeout: Duration) -> Command<'a, Option<Holder>> {
        self.run(Operation::Watch, move || self.store.holder(key, timeout))
    }

    fn clean_up<'a>(&'a self, owned: Owned<'a>, unanswered: &'a Unanswered) -> Command<'a, Release> {
        Box::pin(self.store.clean_up(owned, unanswered).inspect(|result| {
            // If `unanswered` is empty, the store may return `Ok` without contacting the server.
            // Such a result must not count as evidence that the server is reachable.
            if result.is_ok() && !unanswered.is_empty() {
                self.meter.availability.any_answered(self.meter.clock.now());
            }
        }))
    }

    fn check<'a>(&'a self, check: Check<'a>) -> Command<'a, ()> {
        Box::pin(self.store.check(check))
    }

    fn open_watch(&self, changes: ChangeSink) -> Command<'_, Option<Arc<dyn KeyWatch>>> {
        let started = self.meter.clock.now();
        Box::pin(self.store.open_watch(changes).map(move |opened| {
            // Record only failures. A watch may connect lazily, so opening one successfully does
            // not prove that the server is reachable.
            let watch =
                opened.inspect_err(|error| self.meter.finished(Operation::Watch, started, Some(error), 0))?;
            Ok(watch.map(|watch| Arc::new(MeteredWatch { watch, meter: self.meter.clone() }) as _))
        }))
    }

    fn has_queue(&self) -> bool {
        self.store.has_queue()
    }

    fn server_monitor(&self) -> Option<ServerMonitor> {
        self.store.server_monitor()
    }

    fn isolated(&self) -> Arc<dyn MeteredStore> {
        Box::new(self.store.isolated()).metered(self.meter.clone())
    }
}

#[derive(Debug)]
struct MeteredWatch {
    watch: Arc<dyn KeyWatch>,
    meter: Meter,
}

impl KeyWatch for MeteredWatch {
    fn look<'a>(&'a self, owned: Owned<'a>) -> Looking<'a> {
        let Self { watch, meter } = self;
        let started = meter.clock.now();
        Box::pin(
            watch
                .look(owned)
                .inspect(move |result| meter.finished(Operation::Watch, started, result.as_ref().err(), 0)),
        )
    }
}
