//! The metrics that are recorded per lock name.

use std::sync::Arc;
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram};

use crate::clock::{Clock, Moment};
use crate::error::LostReason;
use crate::key::{KeyError, LockKey};
use crate::log;
use crate::store::{Holder, OwnerToken, Release, StoreError};
use crate::telemetry::labels::*;
use crate::telemetry::log::events::Event;
use crate::telemetry::log::key_display::KeyDisplay;
use crate::telemetry::log::lock_log::{Details, LockLog};
use crate::telemetry::log::throttle::contain_panic;
use crate::telemetry::names::*;
use crate::telemetry::recorder::cached_handle::CachedHandle;
use crate::telemetry::recorder::once::OncePerRecorder;
use crate::telemetry::recorder::series_key::{SeriesKey, counter, histogram};

/// A deferred log line, written inside the lock's span when the lock is released or lost.
pub(crate) type LogLine = Box<dyn FnOnce() + Send>;

/// Counts and logs the events of one lock name. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct LockMetrics {
    shared: Arc<Shared>,
    /// Whether these are the metrics of a key that a call only tried. Its cleanup is routine, and
    /// counts only if it fails.
    is_of_tried_key: bool,
}

#[derive(Debug)]
struct Shared {
    log: LockLog,
    /// Whether these are the metrics of a leader's lock. Leaders wait and hold for days by design,
    /// so their durations and failed acquisitions are not recorded: they would distort the metrics.
    is_leader: bool,
    clock: Clock,
    registered: OncePerRecorder,
    series: CachedHandle<Series>,
    waiting: SeriesKey,
    held: SeriesKey,
    acquired: SeriesKey,
    called: TimedKeys,
    released: TimedKeys,
}

/// The series that every request updates.
pub(crate) struct Series {
    pub(crate) waiting: Gauge,
    pub(crate) held: Gauge,
    acquired: Counter,
    called: Timed,
    released: Timed,
}

/// The number of events of one kind, and how long each took.
struct Timed {
    count: Counter,
    duration: Histogram,
}

#[derive(Debug)]
struct TimedKeys {
    count: SeriesKey,
    duration: SeriesKey,
}

impl TimedKeys {
    fn calls(lock: &'static str, outcome: AcquisitionOutcome) -> Self {
        let labels = &[("lock", lock), ("outcome", outcome.as_str())];
        Self { count: SeriesKey::new(CALLS, labels), duration: SeriesKey::new(ACQUIRE_DURATION, labels) }
    }

    fn releases(lock: &'static str, outcome: ReleaseOutcome) -> Self {
        Self {
            count: SeriesKey::new(RELEASES, &[("lock", lock), ("outcome", outcome.as_str())]),
            duration: SeriesKey::new(HOLD_DURATION, &[("lock", lock)]),
        }
    }

    fn look_up(&self) -> Timed {
        Timed { count: self.count.counter(), duration: self.duration.histogram() }
    }
}

fn acquisitions(lock: &'static str, outcome: AcquisitionOutcome) -> SeriesKey {
    SeriesKey::new(ACQUISITIONS, &[("lock", lock), ("outcome", outcome.as_str())])
}

impl Timed {
    fn record(&self, took: Duration) {
        self.count.increment(1);
        self.duration.record(took);
    }
}

impl LockMetrics {
    pub(crate) fn new(lock: &'static str, keys: KeyDisplay, clock: Clock) -> Self {
        Self::with_role(lock, keys, clock, false)
    }

    fn with_role(lock: &'static str, keys: KeyDisplay, clock: Clock, is_leader: bool) -> Self {
        let shared = Arc::new(Shared {
            log: LockLog::new(lock, keys, &clock),
            is_leader,
            clock,
            registered: OncePerRecorder::default(),
            series: CachedHandle::default(),
            waiting: SeriesKey::new(WAITING, &[("lock", lock)]),
            held: SeriesKey::new(HELD, &[("lock", lock)]),
            acquired: acquisitions(lock, AcquisitionOutcome::Acquired),
            called: TimedKeys::calls(lock, AcquisitionOutcome::Acquired),
            released: TimedKeys::releases(lock, ReleaseOutcome::Released),
        });
        Self { shared, is_of_tried_key: false }
    }

    /// Returns metrics for a different lock name, keeping the clock and the `KeyDisplay` setting.
    pub(crate) fn renamed(&self, lock: &'static str) -> Self {
        let renamed = Self::new(lock, self.key_display(), self.shared.clock.clone());
        Self { is_of_tried_key: self.is_of_tried_key, ..renamed }
    }

    pub(crate) fn of_tried_key(&self) -> Self {
        Self { is_of_tried_key: true, ..self.clone() }
    }

    /// Returns the leader election variant of these metrics, with the same lock name.
    pub(crate) fn of_leader(&self) -> Self {
        Self::with_role(self.name(), self.key_display(), self.shared.clock.clone(), true)
    }

    pub(crate) fn is_leader(&self) -> bool {
        self.shared.is_leader
    }

    pub(crate) fn name(&self) -> &'static str {
        self.shared.log.lock
    }

    pub(crate) fn key_display(&self) -> KeyDisplay {
        self.shared.log.keys
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.shared.clock
    }

    pub(crate) fn log(&self) -> &LockLog {
        &self.shared.log
    }

    pub(crate) fn once_per_recorder(&self, register: impl FnOnce()) {
        self.shared.registered.run(register);
    }

    pub(super) fn update<T>(&self, now: Moment, update: impl FnOnce(&Series) -> T) -> T {
        self.shared.series.with(now, || self.look_up(), update)
    }

    #[cold]
    fn look_up(&self) -> Series {
        let Shared { waiting, held, acquired, called, released, .. } = &*self.shared;
        Series {
            waiting: waiting.gauge(),
            held: held.gauge(),
            acquired: acquired.counter(),
            called: called.look_up(),
            released: released.look_up(),
        }
    }

    pub(crate) fn acquisition_ended(&self, outcome: AcquisitionOutcome, now: Moment) {
        match outcome {
            AcquisitionOutcome::Acquired => self.update(now, |series| series.acquired.increment(1)),
            _ if self.is_leader() => {}
            _ => acquisitions(self.name(), outcome).counter().increment(1),
        }
    }

    pub(super) fn call_ended(&self, outcome: AcquisitionOutcome, started: Moment) {
        let now = self.clock().now();
        match outcome {
            AcquisitionOutcome::Acquired => {
                self.update(now, |series| series.called.record(now.since(started)))
            }
            _ => TimedKeys::calls(self.name(), outcome).look_up().record(now.since(started)),
        }
    }

    /// Increments the waiters gauge for a `single_flight` caller. Dropping the returned guard
    /// decrements the gauge.
    pub(crate) fn waiting_for_fill(&self) -> RaisedGauge {
        self.update(self.clock().now(), |series| RaisedGauge::new(&series.waiting))
    }

    /// Counts an acquisition for a `single_flight` caller that never tried to take the lock,
    /// for example because another caller filled the cache.
    pub(crate) fn waited_for_fill(&self, outcome: AcquisitionOutcome) {
        contain_panic(|| self.acquisition_ended(outcome, self.clock().now()));
    }

    pub(crate) fn released(&self, outcome: ReleaseOutcome, now: Moment, held_for: Duration) {
        match outcome {
            _ if self.is_leader() => TimedKeys::releases(self.name(), outcome).look_up().count.increment(1),
            ReleaseOutcome::Released => self.update(now, |series| series.released.record(held_for)),
            _ => TimedKeys::releases(self.name(), outcome).look_up().record(held_for),
        }
    }

    /// Builds the log line for a failed release: either the store did not confirm the release, or
    /// the lock was no longer held.
    pub(crate) fn release_failed(
        &self,
        key: &LockKey,
        token: &OwnerToken,
        error: Option<&StoreError>,
        held_for: Duration,
    ) -> LogLine {
        let reason = error.map_or_else(
            || "the lock had already expired, or was deleted or taken over".to_owned(),
            ToString::to_string,
        );
        let (metrics, key, token) = (self.clone(), key.clone(), token.clone());
        Box::new(move || {
            let details = Details { held_for: Some(held_for), owner: Some(&token), ..Details::of(&key) };
            metrics.log().write(Event::ReleaseFailed, Details { reason: Some(&reason), ..details });
        })
    }

    pub(crate) fn renewal_finished(&self, outcome: RenewalOutcome) {
        counter(RENEWALS, &[("lock", self.name()), ("outcome", outcome.as_str())]).increment(1);
    }

    /// Records how close a lock was to expiring when it was renewed, as the fraction of its lease
    /// that was left (0 to 1).
    pub(crate) fn renewed_with(&self, fraction_left: f64) {
        histogram(RENEWAL_MARGIN, &[("lock", self.name())]).record(fraction_left);
    }

    /// Counts a lost lock, and returns its log line.
    pub(crate) fn lost(
        &self,
        key: &LockKey,
        token: &OwnerToken,
        reason: LostReason,
        held_for: Duration,
        ttl: Duration,
    ) -> LogLine {
        let labels = [("lock", self.name()), ("reason", CountedLoss::of(reason).as_str())];
        contain_panic(|| counter(LOST, &labels).increment(1));
        let (metrics, key, token) = (self.clone(), key.clone(), token.clone());
        Box::new(move || {
            let details = Details { held_for: Some(held_for), ttl: Some(ttl), ..Details::of(&key) };
            metrics.log().lost(reason, Details { owner: Some(&token), ..details });
        })
    }

    /// Reports an acquisition that failed because another program set the lock's key without a TTL.
    pub(crate) fn no_expiry(&self, key: &LockKey, holder: &Holder) {
        counter(KEYS_WITHOUT_EXPIRY, &[("lock", self.name())]).increment(1);
        self.log().write(Event::NoExpiry, Details { holder: Some(holder), ..Details::of(key) });
    }

    pub(crate) fn handed_over(&self) {
        counter(HANDOVERS, &[("lock", self.name())]).increment(1);
    }

    /// Records the result of a cleanup, which removes a leftover lock token from the store.
    pub(crate) fn cleaned_up(&self, key: &LockKey, result: &Result<Release, StoreError>) {
        self.count_clean_up(match result {
            Ok(_) if self.is_of_tried_key => return,
            Ok(Release::Released | Release::PassedOn) => CleanupOutcome::Removed,
            Ok(_) => CleanupOutcome::NotOwned,
            Err(error) => {
                self.log_clean_up(key, error.to_string());
                CleanupOutcome::Error
            }
        });
    }

    /// Records a cleanup that was skipped because too many releases and cleanups are already
    /// queued.
    pub(crate) fn clean_up_dropped(&self, key: &LockKey) {
        self.log_clean_up(
            key,
            "skipped, because too many releases and cleanups are already queued".to_owned(),
        );
        self.count_clean_up(CleanupOutcome::Dropped);
    }

    fn log_clean_up(&self, key: &LockKey, reason: String) {
        let (metrics, key) = (self.clone(), key.clone());
        log::write(move || {
            metrics.log().write(Event::CleanupFailed, Details { reason: Some(&reason), ..Details::of(&key) })
        });
    }

    fn count_clean_up(&self, outcome: CleanupOutcome) {
        counter(CLEANUPS, &[("lock", self.name()), ("outcome", outcome.as_str())]).increment(1);
    }

    /// Counts and logs a forced release. A call that was cancelled has no result, and counts as failed.
    pub(crate) fn forced_release(&self, key: &LockKey, result: Option<Result<Release, StoreError>>) {
        let outcome = match result {
            Some(Ok(Release::Released | Release::PassedOn)) => ForcedReleaseOutcome::Released,
            Some(Ok(Release::Missing)) => ForcedReleaseOutcome::Missing,
            Some(Ok(Release::NotOwned)) => ForcedReleaseOutcome::NotOwned,
            Some(Err(_)) | None => ForcedReleaseOutcome::Error,
        };
        let (outcome, error) = (outcome.as_str(), result.and_then(Result::err));
        let details = Details { outcome: Some(outcome), error: error.as_ref(), ..Details::of(key) };
        self.log().write(Event::ForcedRelease, details);
        contain_panic(|| {
            counter(FORCED_RELEASES, &[("lock", self.name()), ("outcome", outcome)]).increment(1)
        });
    }

    /// Logs that a request was rejected because no lock key could be derived from it. The level is
    /// `INFO` if the client omitted the key or sent an invalid one, and `ERROR` otherwise.
    pub(crate) fn without_key(&self, error: &KeyError) {
        let event = match error {
            KeyError::Missing | KeyError::Invalid(_) => Event::KeyMissing,
            _ => Event::KeyNotDerived,
        };
        self.log().refused(event, error);
    }

    pub(crate) fn bypassed(&self, reason: BypassReason) {
        counter(BYPASSED, &[("lock", self.name()), ("reason", reason.as_str())]).increment(1);
    }

    pub(crate) fn rejected(&self, status: RejectionStatus) {
        counter(REJECTIONS, &[("lock", self.name()), ("status", status.as_str())]).increment(1);
    }

    /// Counts a cancelled handler. Recorder panics are caught because this is called from a
    /// destructor, where a panic could abort the process.
    pub(crate) fn handler_cancelled(&self) {
        contain_panic(|| counter(HANDLERS_CANCELLED, &[("lock", self.name())]).increment(1));
    }

    pub(crate) fn detached_handler_ended(&self, outcome: DetachedOutcome) {
        let labels = [("lock", self.name()), ("outcome", outcome.as_str())];
        contain_panic(|| counter(HANDLERS_DETACHED, &labels).increment(1));
    }

    pub(crate) fn handler_aborted(&self) {
        counter(HANDLERS_ABORTED, &[("lock", self.name())]).increment(1);
    }
}

/// A guard that increments a gauge, and decrements it on drop. The guard keeps the gauge's handle,
/// so it decrements the same series even if another recorder was installed in between.
pub(crate) struct RaisedGauge(Gauge);

impl RaisedGauge {
    pub(crate) fn new(gauge: &Gauge) -> Self {
        gauge.increment(1);
        Self(gauge.clone())
    }
}

impl Drop for RaisedGauge {
    fn drop(&mut self) {
        contain_panic(|| self.0.decrement(1));
    }
}
