//! The metrics and the span of one acquisition.

use std::time::Duration;

use tracing::Span;
use tracing::field::{Empty, debug};
use tracing::level_filters::LevelFilter;

use super::lock::RaisedGauge;
use crate::clock::Moment;
use crate::error::AcquireError;
use crate::key::LockKey;
use crate::telemetry::log::throttle::contain_panic;
use crate::telemetry::names::*;
use crate::telemetry::recorder::series_key::{counter, histogram};
use crate::telemetry::{AcquisitionOutcome, Details, Event, HeldMeanwhile, LockMetrics, WakeCause};

/// A guard that records a lock acquisition's metrics on drop. The outcome defaults to `Cancelled`.
pub(crate) struct AcquisitionMetrics<'a> {
    metrics: &'a LockMetrics,
    attempts: u32,
    outcome: AcquisitionOutcome,
    is_counted: bool,
    started: Moment,
    ended: Option<Moment>,
    /// `lock.acquire`, a child of the caller's span. `None` if no subscriber has enabled the span.
    span: Option<Span>,
    _waiting: RaisedGauge,
}

impl<'a> AcquisitionMetrics<'a> {
    pub(crate) fn new(metrics: &'a LockMetrics, key: &LockKey, started: Moment) -> Self {
        let waiting = metrics.update(started, |series| RaisedGauge::new(&series.waiting));
        let span = (LevelFilter::current() >= LevelFilter::DEBUG).then(|| {
            tracing::debug_span!(
                "lock.acquire",
                lock = metrics.name(),
                key = metrics.log().key(key),
                outcome = Empty,
                attempts = Empty,
                wait = Empty
            )
        });
        Self {
            metrics,
            attempts: 0,
            outcome: AcquisitionOutcome::Cancelled,
            is_counted: true,
            started,
            ended: None,
            span,
            _waiting: waiting,
        }
    }

    pub(crate) fn attempt_sent(&mut self) {
        self.attempts += 1;
    }

    /// Records the queue depth. `ahead` is the number of requests in this process that were already
    /// queued for the same key.
    pub(crate) fn queued(&self, ahead: usize) {
        let ahead = u32::try_from(ahead).unwrap_or(u32::MAX);
        histogram(QUEUE_DEPTH, &[("lock", self.metrics.name())]).record(ahead);
    }

    pub(crate) fn woken(&self, cause: WakeCause) {
        counter(WAKEUPS, &[("lock", self.metrics.name()), ("cause", cause.as_str())]).increment(1);
    }

    pub(crate) fn found_held(&self) {
        counter(CONTENTION, &[("lock", self.metrics.name())]).increment(1);
    }

    pub(crate) fn acquired(&mut self, at: Moment) {
        self.ended = Some(at);
        self.outcome = AcquisitionOutcome::Acquired;
    }

    /// Derives the outcome from `error`. Also logs the current holder if the lock was contended, or
    /// the rejection if the queue was full. `is_own` means that the caller itself already holds the
    /// lock. `holding` names the locks that the caller held while it waited, if any.
    #[cold]
    pub(crate) fn failed(
        &mut self,
        key: &LockKey,
        error: &AcquireError,
        is_own: bool,
        holding: Option<HeldMeanwhile<'_>>,
    ) {
        self.outcome = AcquisitionOutcome::of(error);
        let log = self.metrics.log();
        if let AcquireError::Contended(holder) = error {
            let wait = self.metrics.clock().now().since(self.started);
            let _span = self.span.as_ref().map(Span::enter);
            // Acquiring a lock that the caller already holds is a mistake, unless the key is a
            // semaphore: one handler may take several places.
            if is_own && !key.has_limit() {
                return log.of_key(Event::AcquiredTwice, key);
            }
            if holder.is_assumed {
                let reason = &"too many calls in this process are trying to acquire the key";
                return log.write(Event::QueueFull, Details { reason: Some(reason), ..Details::of(key) });
            }
            let event = if holder.is_in_this_process() {
                Event::HeldHere
            } else if holder.is_finished() {
                Event::InCooldown
            } else if key.has_limit() {
                Event::LimitReached
            } else {
                Event::HeldElsewhere
            };
            let details = Details { attempts: Some(self.attempts), wait: Some(wait), ..Details::of(key) };
            log.write(event, Details { holder: Some(holder), holding, ..details });
        } else if let AcquireError::QueueFull = error {
            let key = self.metrics.key_display().show(key);
            let reason = format_args!(
                "the queue for the key {key} has reached max_waiters, or too many requests are \
                     waiting across all keys"
            );
            log.refused(Event::QueueFull, &reason);
        }
    }

    /// Counts the acquisition as skipped instead of contended: the lock is held because another
    /// instance is running the job or has already run it, which is expected.
    pub(crate) fn skipped(&mut self) {
        self.outcome = AcquisitionOutcome::Skipped;
    }

    /// Sets the outcome when a scheduled job fails to acquire its lock. Finding the lock held is
    /// normal for a job, so nothing is logged.
    ///
    /// Store errors are not counted as failed acquisitions. A job retries throughout an outage, so
    /// counting them could use up a day's SLO error budget even though no request failed.
    #[cold]
    pub(crate) fn stood_by(&mut self, error: &AcquireError) {
        match error {
            AcquireError::Store(_) => (self.outcome, self.is_counted) = (AcquisitionOutcome::Error, false),
            error if error.is_busy() => self.outcome = AcquisitionOutcome::Skipped,
            _ => {}
        }
    }

    fn end(&self) {
        let now = self.ended.unwrap_or_else(|| self.metrics.clock().now());
        let wait: Duration = now.since(self.started);
        if let Some(span) = &self.span {
            span.record("outcome", self.outcome.as_str())
                .record("attempts", self.attempts)
                .record("wait", debug(wait));
        }
        if self.is_counted {
            self.metrics.acquisition_ended(self.outcome, now);
        }
    }
}

impl AcquisitionOutcome {
    pub(super) fn of(error: &AcquireError) -> Self {
        match error {
            AcquireError::Contended(_) | AcquireError::LimitReached(_) => Self::Contended,
            AcquireError::QueueFull => Self::QueueFull,
            AcquireError::Store(_) | AcquireError::Overloaded => Self::Error,
            AcquireError::ShuttingDown => Self::Cancelled,
        }
    }
}

impl Drop for AcquisitionMetrics<'_> {
    fn drop(&mut self) {
        contain_panic(|| self.end());
    }
}
