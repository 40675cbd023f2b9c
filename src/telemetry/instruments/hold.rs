//! The metrics and the span of one held lock.

use tracing::Span;
use tracing::field::Empty;
use tracing::level_filters::LevelFilter;

use super::lock::{LockMetrics, LogLine, RaisedGauge};
use super::process_wide::Age;
use crate::clock::Moment;
use crate::error::LostReason;
use crate::key::LockKey;
use crate::log;
use crate::telemetry::labels::ReleaseOutcome;
use crate::telemetry::log::throttle::contain_panic;
use crate::telemetry::names::LEADER;
use crate::telemetry::recorder::series_key::gauge;
use crate::telemetry::recorder::versions::current_recorder;

/// The metrics and span for one held lock. The lock is included in the held-locks gauge until this
/// value is dropped.
pub(crate) struct HoldMetrics {
    /// The span in which the lock's release or loss is logged. Normally `lock.hold`, a child of the
    /// caller's span. If `lock.hold` is disabled, the caller's span is used, so that lines from the
    /// background thread still identify the request. Boxed to save space when there is no span.
    span: Option<Box<HoldSpan>>,
    role: Role,
    _held: RaisedGauge,
}

struct HoldSpan {
    span: Span,
    /// `true` if `span` is this crate's `lock.hold` span, and `false` if it is the caller's. The
    /// `outcome` field is set only on `lock.hold`.
    is_own: bool,
}

enum Role {
    /// Any lock other than a leader's. The lock is added to the oldest-lock age gauge only at its
    /// first renewal, so short-lived locks avoid the cost of that tracking.
    Ordinary(Age),
    /// A leader's lock, which adds 1 to the leader gauge while it is held. The list has one entry
    /// per metrics recorder, because the application may install a new recorder in the meantime.
    Leader(Vec<(usize, RaisedGauge)>),
}

impl LockMetrics {
    /// Records that a lock was acquired. It counts as held until the returned value is dropped.
    pub(crate) fn hold_started(&self, key: &LockKey, now: Moment) -> HoldMetrics {
        let mut hold =
            HoldMetrics::new(self, key, now, self.update(now, |series| RaisedGauge::new(&series.held)));
        if self.is_leader() {
            hold.role = Role::Leader(Vec::new());
            hold.still_held(self);
        }
        hold
    }
}

impl HoldMetrics {
    fn new(metrics: &LockMetrics, key: &LockKey, started: Moment, held: RaisedGauge) -> Self {
        let level = LevelFilter::current();
        let own_span = (level >= LevelFilter::DEBUG).then(|| {
            tracing::debug_span!(
                "lock.hold",
                lock = metrics.name(),
                key = metrics.log().key(key),
                outcome = Empty,
                reason = Empty
            )
        });
        let own_span = own_span.filter(|span| !span.is_disabled());
        let is_own = own_span.is_some();
        let span = own_span.or_else(|| (level > LevelFilter::OFF).then(Span::current));
        let span = span.filter(|span| !span.is_none()).map(|span| Box::new(HoldSpan { span, is_own }));
        Self { span, role: Role::Ordinary(Age::new(started)), _held: held }
    }

    /// Updates the oldest-lock age gauge, or the leader gauge if this is a leader's lock. The
    /// engine calls this after each renewal attempt.
    pub(crate) fn still_held(&mut self, metrics: &LockMetrics) {
        contain_panic(|| match &mut self.role {
            Role::Ordinary(age) => age.publish(metrics),
            Role::Leader(raised) => {
                let recorder = current_recorder();
                if raised.iter().all(|(known, _)| *known != recorder) {
                    raised.push((recorder, RaisedGauge::new(&gauge(LEADER, &[("lock", metrics.name())]))));
                }
            }
        });
    }

    /// Closes the held lock's span. `reason` is set if the lock was lost. `report` updates the
    /// metrics, and may return a log line, which is written inside the span.
    pub(crate) fn ended(
        &mut self,
        outcome: ReleaseOutcome,
        reason: Option<LostReason>,
        report: impl FnOnce() -> Option<LogLine>,
    ) {
        let mut line = None;
        contain_panic(|| line = report());
        let (span, is_own_span) =
            self.span.take().map_or((Span::none(), false), |hold| (hold.span, hold.is_own));
        if line.is_some() || !span.is_none() {
            // Pass the span to `log::write` even if there is no line to log. Dropping the span here
            // would call the `tracing` subscriber, and a slow subscriber would delay lock renewals.
            log::write(move || {
                if is_own_span {
                    span.record("outcome", outcome.as_str()).record("reason", reason.map(LostReason::as_str));
                }
                if let Some(line) = line {
                    span.in_scope(line);
                }
            });
        }
    }
}
