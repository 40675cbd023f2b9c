//! Writes log lines about locks. The [`Event`] supplies the message, and the details are attached
//! as structured fields.
//!
//! Text that a client or another program can choose is logged as a string, which the formatter
//! quotes. This prevents a client from injecting log fields or lines.

use std::fmt::{self, Arguments, Display};
use std::time::Duration;

use jiff::Timestamp;
use tracing::Level;
use tracing::field::{DebugValue, debug};
use tracing::level_filters::LevelFilter;

use super::events::{EVENTS, Event, Rate, Row, cause_of_loss};
use super::throttle::{Throttle, contain_panic};
use crate::clock::{Clock, WallTime, unix_millis};
use crate::error::LostReason;
use crate::key::LockKey;
use crate::log;
use crate::store::{Holder, OwnerToken, StoreError};
use crate::telemetry::{KeyDisplay, ShownKey};

/// Logs the events of one lock name.
#[derive(Debug)]
pub(crate) struct LockLog {
    pub(crate) lock: &'static str,
    pub(crate) keys: KeyDisplay,
    /// One rate limiter per event, in the same order as [`EVENTS`].
    throttles: Vec<Throttle>,
    /// The same for lines that have the field `holding`. A deadlock also makes ordinary requests fail,
    /// whose lines would otherwise suppress the one that explains it.
    throttles_of_holding: Vec<Throttle>,
    /// The same for those of them that [can be a deadlock](HeldMeanwhile::is_nested). The refusals of calls for
    /// several keys, and those under a permit, are routine and would suppress that line too.
    throttles_of_nested: Vec<Throttle>,
}

/// The locks that a caller held while it waited for another one.
#[derive(Clone, Copy)]
pub(crate) struct HeldMeanwhile<'a> {
    pub(crate) names: &'a dyn fmt::Debug,
    /// Whether one of them is an ordinary lock of the enclosing work. The keys of one call are sorted, so they
    /// cannot deadlock with each other.
    pub(crate) is_nested: bool,
}

/// A log line's structured fields. Fields set to `None` are omitted.
#[derive(Clone, Copy, Default)]
pub(crate) struct Details<'a> {
    pub(crate) key: Option<&'a LockKey>,
    pub(crate) holding: Option<HeldMeanwhile<'a>>,
    /// When a scheduled run was due, which try this is, and how long that try has been running.
    pub(crate) tick: Option<WallTime>,
    pub(crate) try_number: Option<u32>,
    pub(crate) duration: Option<Duration>,
    pub(crate) reason: Option<&'a dyn Display>,
    pub(crate) outcome: Option<&'static str>,
    pub(crate) error: Option<&'a StoreError>,
    pub(crate) holder: Option<&'a Holder>,
    pub(crate) attempts: Option<u32>,
    pub(crate) wait: Option<Duration>,
    pub(crate) held_for: Option<Duration>,
    pub(crate) ttl: Option<Duration>,
    pub(crate) skip_for: Option<Duration>,
    pub(crate) max_wait: Option<Duration>,
    /// The token of this process's lock. Only its label is logged, never the token itself.
    pub(crate) owner: Option<&'a OwnerToken>,
}

impl<'a> Details<'a> {
    pub(crate) fn of(key: &'a LockKey) -> Self {
        Self { key: Some(key), ..Self::default() }
    }

    pub(crate) fn of_tick(tick: WallTime) -> Self {
        Self { tick: Some(tick), ..Self::default() }
    }
}

/// Formats `time` in UTC, as in `2026-12-27T02:00:00Z`. Milliseconds are included if nonzero.
fn date(time: WallTime) -> impl Display {
    let millis = i64::try_from(unix_millis(time)).unwrap_or(i64::MAX);
    // A `Timestamp` ends in the year 9999.
    let time = Timestamp::from_millisecond(millis).unwrap_or(Timestamp::MAX);
    let digits = if time.subsec_millisecond() == 0 { 0 } else { 3 };
    fmt::from_fn(move |f| write!(f, "{time:.digits$}"))
}

impl LockLog {
    pub(crate) fn new(lock: &'static str, keys: KeyDisplay, clock: &Clock) -> Self {
        let throttle = |row: &Row| Throttle::new(row.rate.lines(), row.rate.period(), clock);
        let throttles = || EVENTS.iter().map(throttle).collect();
        Self {
            lock,
            keys,
            throttles: throttles(),
            throttles_of_holding: throttles(),
            throttles_of_nested: throttles(),
        }
    }

    pub(crate) fn key<'a>(&self, key: &'a LockKey) -> DebugValue<ShownKey<'a>> {
        debug(self.keys.show(key))
    }

    /// Logs an event whose only detail is its key.
    pub(crate) fn of_key(&self, event: Event, key: &LockKey) {
        self.write(event, Details::of(key));
    }

    /// Logs an infrequent lock lifecycle event, such as a handover, at `debug` level. The key is
    /// always shown hashed. Do not call this while holding the lock table's mutex, because logging
    /// can run the application's subscriber.
    #[inline]
    pub(crate) fn debug(&self, key: &LockKey, text: Arguments<'_>) {
        if LevelFilter::current() >= LevelFilter::DEBUG {
            self.write_debug(key.clone(), text.to_string());
        }
    }

    #[cold]
    fn write_debug(&self, key: LockKey, text: String) {
        let lock = self.lock;
        log::write(move || tracing::debug!(lock, key = %key.fingerprint(), "{text}"));
    }

    /// Logs an event whose only detail is its reason, such as why a request is refused.
    pub(crate) fn refused(&self, event: Event, reason: &dyn Display) {
        self.write(event, Details { reason: Some(reason), ..Details::default() });
    }

    #[cold]
    pub(crate) fn write(&self, event: Event, details: Details<'_>) {
        let throttles = match details.holding {
            Some(HeldMeanwhile { is_nested: true, .. }) => &self.throttles_of_nested,
            Some(_) => &self.throttles_of_holding,
            None => &self.throttles,
        };
        self.write_with(&throttles[event as usize], event, details);
    }

    /// Logs a lost lock with an explanation of `reason`. All reasons share one rate limit.
    #[cold]
    pub(crate) fn lost(&self, reason: LostReason, details: Details<'_>) {
        let row = &EVENTS[Event::Lost as usize];
        self.throttle(Event::Lost).log(|suppressed| {
            let text = format!("{}. {}", row.text, cause_of_loss(reason));
            self.line(row.level, &text, Details { reason: Some(&reason.as_str()), ..details }, suppressed);
        });
    }

    /// Returns the rate limiter for `event`, which is shared by all keys under this lock name.
    pub(crate) fn throttle(&self, event: Event) -> &Throttle {
        &self.throttles[event as usize]
    }

    pub(crate) fn write_with(&self, throttle: &Throttle, event: Event, details: Details<'_>) {
        let row = &EVENTS[event as usize];
        let line = |level, suppressed| self.line(level, row.text, details, suppressed);
        let is_logged = throttle.log(|suppressed| line(row.level, suppressed));
        if !is_logged && row.rate == Rate::OneInAMinute {
            contain_panic(|| line(Level::DEBUG, None));
        }
    }

    fn line(&self, level: Level, text: &str, details: Details<'_>, suppressed: Option<u64>) {
        // `tracing` needs the level as a constant.
        macro_rules! log {
            ($level:ident) => {
                tracing::$level!(
                    lock = self.lock,
                    key = details.key.map(|key| self.key(key)),
                    holding = details.holding.map(|held| debug(held.names)),
                    tick = details.tick.map(|tick| display(date(tick))),
                    "try" = details.try_number,
                    duration = details.duration.map(debug),
                    reason = details.reason.map(ToString::to_string),
                    outcome = details.outcome,
                    error = details.error.map(ToString::to_string),
                    holder = details.holder.map(Holder::log_text),
                    remaining = details.holder.and_then(Holder::remaining).map(debug),
                    attempts = details.attempts,
                    wait = details.wait.map(debug),
                    held_for = details.held_for.map(debug),
                    ttl = details.ttl.map(debug),
                    skip_for = details.skip_for.map(debug),
                    max_wait = details.max_wait.map(debug),
                    owner = details.owner.and_then(OwnerToken::label),
                    suppressed,
                    "{text}"
                )
            };
        }
        match level {
            Level::ERROR => log!(error),
            Level::WARN => log!(warn),
            Level::INFO => log!(info),
            _ => log!(debug),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::from_unix_millis;

    #[test]
    fn date_has_milliseconds_only_if_nonzero_and_ends_in_the_year_9999() {
        for (millis, text) in [
            (0, "1970-01-01T00:00:00Z"),
            (1_700_000_000_000, "2023-11-14T22:13:20Z"),
            (1_700_000_000_500, "2023-11-14T22:13:20.500Z"),
            (999_999_999_999_999, "9999-12-30T22:00:00.999Z"),
        ] {
            assert_eq!(date(from_unix_millis(millis)).to_string(), text);
        }
    }
}
