//! All clocks that this crate reads.
//!
//! Lock deadlines use a monotonic clock that includes the time for which the machine is suspended
//! (`CLOCK_BOOTTIME` on Linux). Otherwise, a process that was suspended for longer than the TTL
//! would still treat its lock as held. Tests with paused time use [`Clock::tokio`].

#![allow(clippy::disallowed_methods, reason = "other modules read clocks through this one")]

use std::num::NonZeroU64;
use std::ops::Add;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

/// The clock that lock deadlines use.
#[derive(Clone, Debug)]
pub struct Clock(Source);

#[derive(Clone, Debug)]
enum Source {
    System,
    Tokio {
        origin: tokio::time::Instant,
        /// The date and time at `origin`, if the test chose one.
        date: Option<WallTime>,
    },
}

impl Clock {
    /// The system's monotonic clock, which is the default. On Linux, this is `CLOCK_BOOTTIME`,
    /// which keeps counting while the machine is suspended. Other platforms use
    /// [`std::time::Instant`], which may stop during a suspend.
    pub fn system() -> Self {
        Self(Source::System)
    }

    /// Tokio's clock, for tests that pause and advance time. A [`Schedule`](crate::Schedule) also
    /// follows the simulated time. Do not use this clock in production, because it stops while the
    /// machine is suspended.
    pub fn tokio() -> Self {
        Self(Source::Tokio { origin: tokio::time::Instant::now(), date: None })
    }

    /// Like [`tokio`](Self::tokio), but the date and time seen by schedules start at `now`. This
    /// makes job tests independent of the real time of day. Give every locker in the test a clone
    /// of the same clock, so that they agree on the time.
    pub fn tokio_at(now: std::time::SystemTime) -> Self {
        Self(Source::Tokio { origin: tokio::time::Instant::now(), date: Some(now) })
    }

    #[inline(never)]
    pub(crate) fn now(&self) -> Moment {
        match &self.0 {
            Source::System => Moment::ORIGIN + uptime(),
            Source::Tokio { origin, .. } => Moment::ORIGIN + origin.elapsed(),
        }
    }

    /// Returns the date and time that schedules use. With a tokio clock, the result follows tokio's
    /// simulated time.
    pub(crate) fn wall_time(&self) -> WallTime {
        // Tokio's clock has no date, so compute one: a starting date plus the simulated time since
        // then. The default starting date is static, so that all lockers in a test agree.
        static ORIGIN: LazyLock<(WallTime, Instant)> = LazyLock::new(|| (wall_time(), Instant::now()));
        let (wall, instant) = match self.0 {
            Source::System => return wall_time(),
            Source::Tokio { origin, date: Some(date) } => (date, origin.into_std()),
            Source::Tokio { date: None, .. } => *ORIGIN,
        };
        let now = tokio::time::Instant::now().into_std();
        // A paused tokio clock can be behind `instant`, so handle both positive and negative
        // offsets.
        wall + now.saturating_duration_since(instant) - instant.saturating_duration_since(now)
    }

    /// Whether [`wall_time`](Self::wall_time) follows the system's clock, which an operator or NTP
    /// can set forwards or back at any time.
    pub(crate) fn can_be_set(&self) -> bool {
        matches!(self.0, Source::System)
    }
}

#[cfg(all(target_os = "linux", not(tower_lock_portable_clock)))]
fn uptime() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Duration::new(now.tv_sec.cast_unsigned(), u32::try_from(now.tv_nsec).unwrap_or_default())
}

/// The time since the first call in this process, plus one day. The extra day lets other code treat
/// [`Moment::ORIGIN`] as the distant past, even just after startup.
#[cfg(any(not(target_os = "linux"), tower_lock_portable_clock))]
fn uptime() -> Duration {
    static FIRST_READING: LazyLock<Instant> = LazyLock::new(Instant::now);
    Duration::from_hours(24) + FIRST_READING.elapsed()
}

/// A wall-clock time, which can jump. Use it for display and schedules, never for deadlines.
pub(crate) type WallTime = std::time::SystemTime;

pub(crate) fn wall_time() -> WallTime {
    WallTime::now()
}

/// The duration from 1970 to `time`, or zero if `time` is before 1970.
pub(crate) fn since_1970(time: WallTime) -> Duration {
    time.duration_since(std::time::UNIX_EPOCH).unwrap_or_default()
}

/// The time `elapsed` after the start of 1970, or `None` if the system cannot represent it.
pub(crate) fn from_1970(elapsed: Duration) -> Option<WallTime> {
    std::time::UNIX_EPOCH.checked_add(elapsed)
}

/// Returns whole milliseconds since the Unix epoch. The result is capped at 15 digits so that it
/// fits in a job's stored record. The cap is well beyond the year 9999.
pub(crate) fn unix_millis(time: WallTime) -> u64 {
    const MOST: u64 = 999_999_999_999_999;
    u64::try_from(since_1970(time).as_millis()).map_or(MOST, |millis| millis.min(MOST))
}

/// The inverse of [`unix_millis`].
pub(crate) fn from_unix_millis(millis: u64) -> WallTime {
    from_1970(Duration::from_millis(millis)).unwrap_or(std::time::UNIX_EPOCH)
}

/// Returns wall-clock microseconds since the Unix epoch. `MemoryStore` bases its fencing tokens on
/// this value, so that they keep increasing across process restarts.
pub(crate) fn unix_micros() -> u64 {
    u64::try_from(since_1970(wall_time()).as_micros()).unwrap_or(u64::MAX)
}

/// A [`Moment`] that may be missing. Unlike an `Option<Moment>`, it is no larger than a `Moment`,
/// which keeps the state of each held lock small.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct OptionalMoment(Option<NonZeroU64>);

impl OptionalMoment {
    pub(crate) const NONE: Self = Self(None);

    /// Wraps `moment`. Zero is reserved for `NONE`, so [`Moment::ORIGIN`] is rounded up by 1 ns.
    pub(crate) fn of(moment: Moment) -> Self {
        Self(NonZeroU64::new(moment.0.max(1)))
    }

    pub(crate) fn get(self) -> Option<Moment> {
        self.0.map(|nanos| Moment(nanos.get()))
    }
}

/// A reading of a [`Clock`], in nanoseconds. All system clocks have the same origin. Each tokio
/// clock has its own, so do not compare its times with those of another clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment(pub(crate) u64);

impl Moment {
    /// The earliest possible reading. A deadline set to this value has always expired.
    pub(crate) const ORIGIN: Self = Self(0);
    /// A time that is never reached. Used instead of `None` where an `Option` would make the state
    /// of each held lock larger.
    pub(crate) const NEVER: Self = Self(u64::MAX);

    /// Time from `earlier` to `self`; zero if `earlier` is later.
    pub(crate) fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Moment {
    type Output = Self;

    fn add(self, span: Duration) -> Self {
        let nanos = span.as_secs().saturating_mul(1_000_000_000).saturating_add(span.subsec_nanos().into());
        Self(self.0.saturating_add(nanos))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn system_time_moves_forward_only() {
        let clock = Clock::system();
        let first = clock.now();
        let second = clock.now();
        assert!(second >= first);
        assert_eq!(first.since(second + Duration::from_secs(1)), Duration::ZERO);
    }

    #[test]
    fn newer_system_clock_never_reads_earlier_than_an_older_one() {
        let older = Clock::system();
        std::thread::sleep(Duration::from_millis(5));
        let earlier = older.now();
        assert!(Clock::system().now() >= earlier);
        assert!(earlier.since(Moment::ORIGIN) > Duration::from_secs(1));
    }

    #[tokio::test(start_paused = true)]
    async fn tokio_time_can_be_advanced() {
        let clock = Clock::tokio();
        let start = clock.now();
        tokio::time::advance(Duration::from_secs(3)).await;
        assert_eq!(clock.now().since(start), Duration::from_secs(3));
    }
}
