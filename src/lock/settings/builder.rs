//! Chooses and validates settings.

use std::time::Duration;

use super::{LockSettings, OnLost, Tuning};
use crate::store::ConfigError;

/// The minimum TTL. A shorter TTL would be used up by the clock drift margin and one round trip,
/// leaving no time for work.
const MIN_TTL: Duration = Duration::from_millis(10);
/// The maximum TTL. This limit catches milliseconds mistakenly passed as seconds, which would leave
/// a lock held for hours after a crash.
const MAX_TTL: Duration = Duration::from_hours(1);
/// The upper bound for `max_wait` and `max_hold`. A larger value was probably given in the wrong
/// unit.
const MAX_DURATION: Duration = Duration::from_hours(7 * 24);
/// The shortest `command_timeout`, which is the resolution of tokio's timers.
const MIN_COMMAND_TIMEOUT: Duration = Duration::from_millis(1);
/// The upper bound for `max_waiters`. It keeps a single key from using up the waiter limit that all
/// keys share (`MAX_WAITERS` in `engine/table/step.rs`).
const MAX_WAITERS_PER_KEY: usize = 1000;

/// A builder for [`LockSettings`]. The values are validated by [`build`](Self::build).
#[derive(Clone, Debug)]
#[must_use]
pub struct LockSettingsBuilder {
    settings: LockSettings,
    /// Whether `command_timeout` was called on this builder. Such a timeout must fit the TTL,
    /// whereas an inherited one is lowered.
    has_own_timeout: bool,
}

impl LockSettingsBuilder {
    pub(super) fn new(settings: LockSettings) -> Self {
        Self { settings, has_own_timeout: false }
    }

    /// Time until the lock expires if it is not renewed: 10 ms to 1 hour, in whole milliseconds. Default 30 s.
    ///
    /// After a crash, the lock stays held for at most this long. A running process renews its locks
    /// every third of the TTL, so the TTL may be much shorter than the slowest handler.
    #[doc(alias = "watchdog")]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.settings.ttl = ttl;
        self.settings.chosen.ttl = true;
        self
    }

    /// How long to wait for a held lock: up to 7 days. Zero means a single attempt. Default 1 s.
    /// The wait and the handler together should stay below the client's timeout. Unless you set this or
    /// `max_hold`, [`single_flight`](crate::Locker::single_flight) waits for three TTLs, and at least 90 s.
    ///
    /// When this time is over and no holder is known, the caller sends one last attempt. That
    /// attempt takes up to one `command_timeout`, and may overtake earlier waiters. Three more
    /// `command_timeout`s can pass if the connection is still being opened, or if this process is
    /// still releasing the same lock in the background. A Redis restart or failover can add 0.5 s.
    pub fn max_wait(mut self, wait: Duration) -> Self {
        self.settings.max_wait = wait;
        self.settings.chosen.max_wait = true;
        self
    }

    /// How long a lock may be held: 10 ms to 7 days, or `None` for no limit. The time starts when
    /// the acquiring call returns. Once it has elapsed, renewal stops and the lock is reported as
    /// lost with [`LostReason::MaxHold`](crate::LostReason::MaxHold). The default
    /// [depends on the work](crate::guide::guarantees#how-work-ends): 5 minutes for a request, and at least
    /// 1 hour for a job. A guard has none. A value that you choose for an inner call extends the defaults
    /// around that call. A [leader](crate::Locker::run_as_leader) ignores this setting.
    pub fn max_hold(mut self, hold: impl Into<Option<Duration>>) -> Self {
        self.settings.max_hold = hold.into();
        self.settings.chosen.max_hold = true;
        self
    }

    /// Timeout of one store command: 1 ms to TTL / 3. Default 500 ms, or TTL / 3 if that is less.
    ///
    /// **With Redis, each command that acquires or releases a lock can take up to 0.9 s longer,** if its connection
    /// keeps answering earlier commands. The command is then only behind a backlog, so its timeout counts as no
    /// outage. Add that time wherever these pages count in `command_timeout`s. An attempt waits at most a third of
    /// the TTL longer. A store from a pool does not see the replies to attempts whose callers have left, so it can
    /// take a backlog of those for silence.
    ///
    /// After a command has taken half of its timeout, attempts can also
    /// [wait in the process](crate::guide::operations#after-a-stall) before they are sent. That replaces the
    /// longer wait, and lasts up to 0.9 s, or this timeout if it is longer.
    pub fn command_timeout(mut self, timeout: Duration) -> Self {
        self.settings.command_timeout = Some(timeout);
        self.has_own_timeout = true;
        self
    }

    /// What happens to the handler when its lock is lost. Default [`OnLost::Abort`].
    pub fn on_lost(mut self, policy: OnLost) -> Self {
        self.settings.on_lost = policy;
        self.settings.chosen.on_lost = true;
        self
    }

    /// How many requests per process may wait for the same key: up to 1000. Additional requests
    /// fail immediately with [`AcquireError::QueueFull`](crate::AcquireError::QueueFull), or with
    /// [`LimitReached`](crate::AcquireError::LimitReached) if the key is an `at_most` semaphore.
    /// Default 100.
    ///
    /// If another process holds the key, or the key is a semaphore, the first caller does not count, so
    /// `max_waiters(1)` admits two.
    ///
    /// The effective limit can be lower while thousands of requests are waiting for other keys.
    ///
    /// Callers that do not wait, or whose `max_wait` has elapsed, have a separate limit. While 100
    /// of them are trying to acquire the key, additional ones fail immediately with
    /// [`Contended`](crate::AcquireError::Contended), or `LimitReached`. The error then names no
    /// holder unless one is known. If `max_waiters` or the semaphore's limit is above 100, that
    /// number applies instead.
    pub fn max_waiters(mut self, waiters: usize) -> Self {
        self.settings.max_waiters = waiters;
        self.settings.chosen.max_waiters = true;
        self
    }

    #[doc(hidden)]
    pub fn tune(mut self, change: impl FnOnce(&mut Tuning)) -> Self {
        change(&mut self.settings.tuning);
        self.settings.chosen.tuning = true;
        self
    }

    /// Validates and returns the settings.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] naming the first setting that is out of range.
    pub fn build(self) -> Result<LockSettings, ConfigError> {
        let Self { mut settings, has_own_timeout } = self;
        let refuse = |field, rule| Err(ConfigError::new(field, rule));
        if !(MIN_TTL..=MAX_TTL).contains(&settings.ttl) {
            return refuse(
                "ttl",
                "must be between 10 ms and 1 hour (work may take longer, because locks are renewed \
                 automatically)",
            );
        }
        settings.ttl = Duration::from_millis(u64::try_from(settings.ttl.as_millis()).unwrap_or(u64::MAX));
        if settings.max_wait > MAX_DURATION {
            return refuse("max_wait", "must be at most 7 days");
        }
        if settings.max_hold().is_some_and(|limit| !(MIN_TTL..=MAX_DURATION).contains(&limit)) {
            return refuse("max_hold", "must be between 10 ms and 7 days");
        }
        if settings.max_waiters > MAX_WAITERS_PER_KEY {
            return refuse("max_waiters", "must be at most 1000");
        }
        let fits = |timeout| (MIN_COMMAND_TIMEOUT..=settings.ttl / 3).contains(&timeout);
        if has_own_timeout && !settings.command_timeout.is_some_and(fits) {
            return refuse("command_timeout", "must be between 1 ms and a third of the TTL");
        }
        Ok(settings.derive())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn check_refused(field: &str, set: impl FnOnce(LockSettingsBuilder) -> LockSettingsBuilder) {
        let error = set(LockSettings::builder()).build().expect_err("must be refused");
        assert_eq!(error.field(), field, "{error}");
    }

    #[test]
    fn out_of_range_setting_is_refused_with_an_error_that_names_the_field() {
        for ttl in [
            Duration::ZERO,
            Duration::from_nanos(1),
            Duration::from_micros(999),
            ms(9),
            Duration::from_mins(500), // 30 s in milliseconds
            Duration::MAX,
        ] {
            check_refused("ttl", |b| b.ttl(ttl));
        }
        check_refused("max_wait", |b| b.max_wait(Duration::MAX));
        check_refused("max_hold", |b| b.max_hold(Duration::ZERO));
        check_refused("max_hold", |b| b.max_hold(Duration::MAX));
        check_refused("max_waiters", |b| b.max_waiters(1001));
        check_refused("command_timeout", |b| b.command_timeout(Duration::ZERO));
        check_refused("command_timeout", |b| b.ttl(ms(900)).command_timeout(ms(301)));
    }

    #[test]
    fn renewal_interval_is_under_half_the_ttl_and_command_timeout_at_most_a_third() {
        for ttl in [ms(10), ms(500), ms(1500), MAX_TTL] {
            let settings = LockSettings::builder().ttl(ttl).build().expect("valid");
            assert_eq!(settings.ttl(), ttl);
            assert!(settings.renew_every() < ttl / 2);
            assert!(settings.command_timeout() <= ttl / 3);
        }
    }

    #[test]
    fn changing_one_setting_with_to_builder_keeps_the_other_settings() {
        let base = LockSettings::builder().ttl(ms(9000)).on_lost(OnLost::Notify).build().expect("valid");
        let changed = base.to_builder().max_wait(ms(20)).build().expect("valid");
        assert_eq!(
            (changed.ttl(), changed.on_lost(), changed.max_wait()),
            (ms(9000), OnLost::Notify, ms(20))
        );
        let shorter = base.to_builder().ttl(ms(300)).build().expect("valid");
        assert_eq!(shorter.command_timeout(), ms(100));
    }
}
