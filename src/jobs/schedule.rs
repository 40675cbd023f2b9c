//! When a job is due: [`Schedule`]. This module is pure computation, without a clock or I/O.
//!
//! Cron expressions and time zones are not built in. Cron crates differ in how they handle weekdays
//! and daylight saving time, so the user picks one.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use crate::clock::{WallTime, from_1970, since_1970};
use crate::store::ConfigError;

const MILLISECOND: Duration = Duration::from_millis(1);
pub(super) const DAY: Duration = Duration::from_hours(24);
/// The maximum period of a schedule. Long enough for a yearly job, but below the 400-day limit on
/// the TTL of a job's stored record.
const LONGEST_PERIOD: Duration = DAY.saturating_mul(366);
/// How long a schedule's last tick may be retried. The job's record lasts longer.
const LAST_RETRY_WINDOW: Duration = DAY.saturating_mul(7);
const DEFAULT_START_WITHIN: Duration = Duration::from_hours(1);
/// The minimum value of `start_within`. Timers always fire slightly late, so with a smaller value
/// even on-time runs would count as missed.
const SHORTEST_START_WITHIN: Duration = Duration::from_millis(100);
pub(super) const DEFAULT_MAX_TRIES: u32 = 10;
/// Limits loops that step through a schedule's ticks (due times). If a frequent job has not run for
/// a long time, there can be billions of ticks to step through.
const MAX_TICKS: usize = 10_000;

type NextAfter = dyn Fn(WallTime) -> Option<WallTime> + Send + Sync;

/// The times at which [`Locker::run_on_schedule`](crate::Locker::run_on_schedule) runs a job. Each
/// of these times is called a *tick*.
///
/// ```
/// use std::time::Duration;
/// use tower_redis_lock::Schedule;
///
/// const HOUR: Duration = Duration::from_hours(1);
///
/// let often = Schedule::every(Duration::from_secs(5))?;
/// let nightly = Schedule::every(24 * HOUR)?.offset(2 * HOUR); // 02:00 UTC
/// // 1 January 1970 was a Thursday. Not after 06:00, because customers are awake then.
/// let on_mondays = Schedule::every(7 * 24 * HOUR)?.offset(4 * 24 * HOUR).start_within(6 * HOUR);
/// # Ok::<_, tower_redis_lock::ConfigError>(())
/// ```
///
/// To test a schedule, use [paused time](crate::guide::testing#paused-time).
#[derive(Clone)]
#[doc(alias = "cron")]
pub struct Schedule {
    next_after: Arc<NextAfter>,
    /// Whether the schedule was created by [`Schedule::every`]. If so, `next_after` is built in,
    /// and does not need the workarounds for user-supplied cron functions.
    is_periodic: bool,
    offset: Duration,
    pub(super) start_within: Duration,
    is_start_within_chosen: bool,
    /// How long before the next tick the retries after the window end. The job sets this.
    pub(super) reserve: Duration,
    pub(super) max_tries: u32,
    pub(super) max_concurrent: Option<u32>,
    not_before: Option<WallTime>,
}

/// Why a schedule has no more ticks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NoTick {
    /// The schedule ended: the user's function returned `None` instead of a next time.
    Ended,
    /// The schedule function failed to return a usable time. Contains the reason.
    Broken(&'static str),
}

/// One time at which the job is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Tick {
    pub(super) due: WallTime,
    /// The start window: how long after `due` a run may still start.
    pub(super) window: Duration,
    /// How long after `due` a run that has begun may be retried. Never shorter than `window`.
    pub(super) retry_window: Duration,
    /// The time from `due` to the next tick, if the schedule returns one.
    pub(super) period: Option<Duration>,
}

impl Tick {
    /// Returns how much of the start window remains at `now`. If the tick is not due yet, the whole
    /// window remains.
    pub(super) fn time_left(&self, now: WallTime) -> Duration {
        self.window.saturating_sub(self.age(now))
    }

    /// How long the tick has been due at `now`.
    pub(super) fn age(&self, now: WallTime) -> Duration {
        now.duration_since(self.due).unwrap_or_default()
    }
}

impl Schedule {
    /// Creates a schedule that ticks at every multiple of `period` since the Unix epoch. For
    /// example, an hourly job is due on the hour, and a daily job at midnight UTC.
    ///
    /// # Errors
    ///
    /// If `period` is shorter than 1 ms, or longer than 366 days.
    pub fn every(period: Duration) -> Result<Self, ConfigError> {
        if !(MILLISECOND..=LONGEST_PERIOD).contains(&period) {
            return Err(ConfigError::new("period", "must be between 1 ms and 366 days"));
        }
        let schedule = Self::from_fn(move |time| {
            // For any time before 1970, the next tick is the Unix epoch. Such times occur in tests
            // whose clock starts at the epoch, because `after` subtracts the offset first.
            if let Some(epoch) = from_1970(Duration::ZERO).filter(|epoch| time < *epoch) {
                return Some(epoch);
            }
            let elapsed = since_1970(time);
            let into_period = u64::try_from(elapsed.as_nanos() % period.as_nanos()).ok()?;
            from_1970(elapsed - Duration::from_nanos(into_period) + period)
        });
        Ok(Self { is_periodic: true, ..schedule })
    }

    /// Creates a schedule from a function that returns the first tick after the given time, or
    /// `None` if there are no more ticks. Use it for cron expressions and time zones, as in the
    /// [guide](crate::guide::jobs#cron-and-time-zones).
    ///
    /// The function is called often, sometimes with times in the past. It must describe a fixed
    /// sequence of ticks that is the same on all instances. For example, `|time| Some(time + HOUR)`
    /// is logged as an error, because its ticks shift with the argument. An error is also logged if
    /// the function uses the current time instead of its argument, panics, or returns a time that
    /// is not after its argument.
    pub fn from_fn(next_after: impl Fn(WallTime) -> Option<WallTime> + Send + Sync + 'static) -> Self {
        Self {
            next_after: Arc::new(next_after),
            is_periodic: false,
            offset: Duration::ZERO,
            start_within: DEFAULT_START_WITHIN,
            is_start_within_chosen: false,
            reserve: Duration::ZERO,
            max_tries: DEFAULT_MAX_TRIES,
            max_concurrent: None,
            not_before: None,
        }
    }

    /// Moves all ticks later by `offset`. Default: zero.
    ///
    /// **The offset must be the same on all instances, and after a restart.** Each offset has its
    /// own ticks, so with a random one the job runs several times per period, without a warning.
    ///
    /// To spread many jobs, compute the offset from the tenant's id, as in
    /// `Duration::from_secs(id % 3600)`. If the id is text, use a fixed hash such as CRC-32:
    /// `RandomState` differs between processes, and `DefaultHasher` can differ between builds.
    ///
    /// For random jitter, sleep at the start of the run instead. A sleeping run holds its lock, and
    /// counts towards `max_hold` and [`max_concurrent`](Self::max_concurrent). Keep the sleep well
    /// below the period, or a run that fails is not retried.
    #[must_use]
    pub fn offset(self, offset: Duration) -> Self {
        Self { offset, ..self }
    }

    /// Sets how long after its tick a run may still start or be retried. By default, a run may start
    /// for one hour, and a run that has begun may be retried until one TTL before the next tick. A
    /// schedule's last tick may be retried for 7 days.
    ///
    /// The time in which a run may start is called the *window*. The window closes early if the
    /// next tick comes first. Values below 0.1 s are raised to 0.1 s. If the store is slow, a run
    /// may start up to 1 s after its tick, even with a shorter window.
    ///
    /// **With this setting, retries end with the window too,** so it must outlast a run and a restart.
    ///
    /// A killed run is retried only after its locks have expired, which must happen within the window. If the
    /// window is between 3 s and a minute, the job therefore lowers the default TTL to half of the window, or
    /// to 3 s if that is more. A stall of Redis for that long can then stop a run. The last try needs no
    /// retry, so it has the usual TTL. A TTL that you set is never lowered.
    #[must_use]
    pub fn start_within(self, start_within: Duration) -> Self {
        let start_within = start_within.clamp(SHORTEST_START_WITHIN, LONGEST_PERIOD);
        Self { start_within, is_start_within_chosen: true, ..self }
    }

    /// The maximum number of tries per tick, across all instances. Default: 10.
    ///
    /// Every try counts, even one that crashes or is stopped by a deployment. Set this to 1 if a
    /// partial run must not be repeated, such as one that has sent half of its emails. Such a run is
    /// then never completed. Zero is
    /// logged as an error and treated as 1.
    ///
    /// With clock skew, a tick can be tried more often than this, unless the limit is 1. The store
    /// counts tries only for the newest tick. When an instance with a fast clock starts the next
    /// tick early, it overwrites the count. The other instances then assume that the current tick
    /// was tried only once.
    ///
    /// After a failure, the job pauses for a tenth of the [window](Self::start_within). If
    /// `max_tries` is above 10, the pause is shortened to make room for the additional tries.
    #[must_use]
    pub fn max_tries(self, max_tries: u32) -> Self {
        Self { max_tries, ..self }
    }

    /// Limits how many jobs with the same [name](crate::Locker::with_name) run concurrently in this
    /// process. Default: no limit.
    ///
    /// Use this when [many jobs](crate::Locker::run_on_schedule_for) are due at the same time
    /// and share a resource, such as a connection pool. A waiting job holds no lock and uses none
    /// of its `max_tries`, so another instance can run it.
    ///
    /// If a job is still waiting when [`start_within`](Self::start_within) runs out, it misses the
    /// tick, and the log gives `max_concurrent` as the reason. The least recently tried jobs start
    /// first.
    ///
    /// Use the same limit for all jobs that share a name. Otherwise the jobs with a higher limit
    /// start first. The limit applies across all lockers derived from the same `Locker::new` call.
    /// Zero is logged as an error and treated as 1.
    ///
    /// # How long the window must be
    ///
    /// All jobs of a name have to start within the [window](Self::start_within). If their periods
    /// differ, use the shortest window in this formula:
    ///
    /// ```text
    /// window ≥ 2 × sum of all tries ÷ (healthy instances × max_concurrent) + 4 × longest try + 1 s
    /// ```
    ///
    /// The sum contains one try of each job. The duration of a try has three parts:
    ///
    /// - The time that the job's work needs. For a job that hangs, this is `max_hold`.
    /// - Twice the time that the job waits for its key, if requests also lock that key.
    /// - Seven round trips to Redis for each instance.
    ///
    /// For example, 900 reports take 2 s each, `max_concurrent` is 10, Redis is 1 ms away, and one of
    /// three instances is broken. A try takes 2.021 s, so the window needs
    /// 2 × 900 × 2.021 s ÷ 20 + 4 × 2.021 s + 1 s = 191 s.
    ///
    /// With a shorter window, tenants take turns at missing ticks, and a tenant whose key is often
    /// locked by requests can miss all of them. If a tenant's runs fail for a while, that tenant needs
    /// the computed time after it has recovered, plus a tenth of the window. If you need priorities,
    /// or runs that are never dropped, use a job queue.
    ///
    /// # If one instance is broken
    ///
    /// An instance is *broken* if every run on it fails, for example because it has a wrong password.
    /// Its failed runs count towards [`max_tries`](Self::max_tries). A broken instance can therefore
    /// take a job's last tries, and the job then misses its tick even if the window satisfies the
    /// formula. For example, if requests also lock the job's key, the broken instance can be the one
    /// that acquires the key for every try.
    ///
    /// To leave most tries to the healthy instances, an instance pauses after consecutive failures.
    /// It pauses even if it is the only instance, and can then need a quarter of the window to try
    /// each job once: 15 minutes by default. Retries are slower still. The pauses end when any run of
    /// that name succeeds on the instance. They do not delay a job whose window is at most half as
    /// long as the failing job's window.
    ///
    /// # If Redis is slow
    ///
    /// Once Redis is over 10 ms away, an instance starts at most about 450 jobs of one name per second.
    /// If Redis is too slow for all jobs, the jobs take turns at missing ticks, and the log names that
    /// cause.
    #[must_use]
    pub fn max_concurrent(self, max_concurrent: u32) -> Self {
        Self { max_concurrent: Some(max_concurrent), ..self }
    }

    /// Skips the ticks before `time`: they neither run nor count as missed. Default: none.
    ///
    /// Without this option, a new job runs immediately if its most recent tick was less than
    /// [`start_within`](Self::start_within) ago. Pass the same time on all instances, such as when
    /// the tenant was last activated. Avoid `SystemTime::now()`: a restarted process would skip a
    /// tick that is due but has not run yet.
    ///
    /// Calling this method again overwrites the previous value. If you need both a tenant's
    /// activation time and a cutoff for a schedule change,
    /// pass whichever is later, as in `activated_at.max(midnight)`.
    ///
    /// During a rolling restart, both the old and the new schedule are active. Without a cutoff, a
    /// change has these effects:
    ///
    /// | change | effect |
    /// |---|---|
    /// | at 03:00, you move the tick from 02:00 to 04:00 | the job runs a second time that day |
    /// | at 03:30, you move the tick from 04:00 to 02:00 | 02:00 is over an hour ago, so the job does not run that day: run it manually |
    /// | at 02:30, you change the name or the key | the new job repeats the 02:00 run, even if the old job is still running |
    ///
    /// To get one run each day, deploy after the day's run has succeeded, and pass tomorrow's date as a fixed
    /// `time`. If you deploy earlier, that day's run is skipped without an alert.
    #[must_use]
    pub fn not_before(self, time: WallTime) -> Self {
        Self { not_before: Some(time), ..self }
    }

    /// Returns `now` minus `start_within`. A run that was due at or before that time is too late to
    /// start.
    pub(super) fn earliest(&self, now: WallTime) -> WallTime {
        now.checked_sub(self.start_within).unwrap_or(now)
    }

    /// The first time after `time` at which the job is due, including the schedule's offset.
    pub(super) fn after(&self, time: WallTime) -> Result<WallTime, NoTick> {
        let out_of_range = NoTick::Broken("the schedule's offset or next run time is out of range");
        let time = self.not_before.map_or(time, |first| time.max(just_before(first)));
        let time = time.checked_sub(self.offset).ok_or(out_of_range)?;
        // Some cron functions copy their argument's fractional seconds into the result, which would
        // give each instance slightly different ticks. To avoid that, pass the function only whole
        // seconds or its own earlier results.
        let whole_second = from_1970(Duration::from_secs(since_1970(time).as_secs()));
        let mut tick = whole_second.filter(|_| !self.is_periodic).unwrap_or(time);
        for _ in 0..MAX_TICKS {
            tick = self.ask(tick)?;
            if tick > time {
                return tick.checked_add(self.offset).ok_or(out_of_range);
            }
        }
        Err(NoTick::Broken("the schedule function returned over 10,000 run times within one second"))
    }

    /// Calls the user's schedule function for the first tick after `time`. The offset is not added.
    fn ask(&self, time: WallTime) -> Result<WallTime, NoTick> {
        // Some cron functions return their argument unchanged if it falls exactly on a tick. In
        // that case, retry with a slightly later time.
        for nudge in [Duration::ZERO, MILLISECOND, Duration::from_secs(1)] {
            let Some(asked) = time.checked_add(nudge) else { break };
            let answer = catch_unwind(AssertUnwindSafe(|| (self.next_after)(asked)));
            let tick =
                answer.map_err(|_| NoTick::Broken("the schedule function panicked"))?.ok_or(NoTick::Ended)?;
            if tick > asked {
                return Ok(tick);
            }
        }
        Err(NoTick::Broken(
            "the schedule function did not advance: it must return the first run time after its argument, \
             not after the current time",
        ))
    }

    /// Returns the next tick (due time) to run. If ticks became due within the last `start_within`,
    /// returns the newest of them. Otherwise returns the first future tick. Only ticks later than
    /// `handled` are considered.
    pub(super) fn current(&self, handled: WallTime, now: WallTime) -> Result<Tick, NoTick> {
        let earliest = handled.max(self.earliest(now));
        // Find a recent tick by looking back 1 ms from `now`, then 2 ms, 4 ms and so on. Stepping
        // forward from `earliest` instead could visit millions of ticks.
        let mut span = MILLISECOND;
        let mut due = loop {
            let from = now.checked_sub(span).unwrap_or(earliest).max(earliest);
            match self.after(from) {
                Ok(tick) if tick <= now => break tick,
                result if from == earliest => break result?,
                _ => span *= 2,
            }
        };
        for _ in 0..MAX_TICKS {
            let Some(later) = self.after(due).ok().filter(|later| *later <= now) else { break };
            due = later;
        }
        Ok(self.tick(due))
    }

    /// Returns the first tick (due time) at or after `time`, even if it is too late to run it.
    pub(super) fn first_from(&self, time: WallTime) -> Option<Tick> {
        self.after(just_before(time)).ok().map(|due| self.tick(due))
    }

    fn tick(&self, due: WallTime) -> Tick {
        let next = self.after(due);
        let period = next.ok().and_then(|next| next.duration_since(due).ok());
        let window = self.start_within.min(period.unwrap_or(Duration::MAX));
        let retry_window = match next {
            _ if self.is_start_within_chosen => window,
            Err(NoTick::Ended) => LAST_RETRY_WINDOW,
            _ => period.unwrap_or_default().saturating_sub(self.reserve).max(window),
        };
        Tick { due, window, retry_window, period }
    }

    /// The number of ticks after `start` and before `end`, up to [`MAX_TICKS`].
    pub(super) fn count_between(&self, start: WallTime, end: WallTime) -> usize {
        let ticks = std::iter::successors(self.after(start).ok(), |tick| self.after(*tick).ok());
        ticks.take(MAX_TICKS).take_while(|tick| *tick < end).count()
    }

    /// Checks the user's schedule function for common mistakes, and describes the first one found.
    /// `tick` is what the function returned for `now`.
    pub(super) fn fault(&self, now: WallTime, tick: WallTime) -> Option<&'static str> {
        // Detect a function that uses the current time instead of its argument: asked for the tick
        // after `tick`, it returns `tick` again. Such a function only ever returns future ticks, so
        // the job would never run.
        if let Err(NoTick::Broken(reason)) = self.after(tick) {
            return Some(reason);
        }
        // Detect a function such as `|time| time + HOUR`. A correct function returns the same
        // `tick` for any argument between `now` and `tick`.
        let half = tick.duration_since(now).unwrap_or_default() / 2;
        let is_stable = half.is_zero() || self.after(now + half) == Ok(tick);
        (!is_stable).then_some(
            "the schedule function returns relative times (such as its argument plus an hour), so \
             instances disagree on when the job is due: return fixed times",
        )
    }
}

/// Returns `time` minus one microsecond, a step that every platform's clock can represent.
pub(super) fn just_before(time: WallTime) -> WallTime {
    time.checked_sub(Duration::from_micros(1)).unwrap_or(time)
}

impl fmt::Debug for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Schedule")
            .field("offset", &self.offset)
            .field("start_within", &self.start_within)
            .field("max_tries", &self.max_tries)
            .field("max_concurrent", &self.max_concurrent)
            .field("not_before", &self.not_before)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_hours(1);

    fn at(minutes: u64) -> WallTime {
        from_1970(DAY * 20_000 + Duration::from_secs(minutes * 60)).expect("a time")
    }

    #[test]
    fn schedule_period_of_zero_1_ns_or_367_days_is_refused() {
        for period in [Duration::ZERO, Duration::from_nanos(1), DAY * 367, Duration::MAX] {
            assert_eq!(Schedule::every(period).expect_err("refused").field(), "period");
        }
    }

    #[test]
    fn schedule_returns_a_missed_run_until_it_is_too_late_to_start_and_then_the_next_run() {
        let nightly = Schedule::every(DAY).expect("valid").offset(2 * HOUR);
        let due = |now| nightly.current(at(0), at(now)).expect("a tick").due;
        assert_eq!([119, 120, 179, 180].map(due), [120, 120, 120, 120 + 1440].map(at));
    }

    #[test]
    fn schedule_returns_the_newest_tick_after_millions_of_missed_ticks() {
        let often = Schedule::every(MILLISECOND).expect("valid");
        let tick = often.current(at(0), at(600)).expect("a tick");
        assert_eq!((tick.due, tick.window), (at(600), MILLISECOND));
        assert_eq!(often.count_between(at(0), at(600)), MAX_TICKS);
    }

    #[test]
    fn final_tick_of_a_schedule_can_start_late_and_then_the_schedule_ends() {
        let once = Schedule::from_fn(|time| Some(at(10)).filter(|tick| *tick > time));
        let tick = Tick { due: at(10), window: HOUR, retry_window: 7 * DAY, period: None };
        assert_eq!(once.current(at(0), at(30)), Ok(tick));
        assert_eq!(once.current(at(10), at(30)), Err(NoTick::Ended));
    }

    #[test]
    fn schedule_function_may_round_up_its_argument_but_always_returning_it_is_an_error() {
        let hourly = Schedule::every(HOUR).expect("valid");
        let inclusive = Schedule::from_fn(move |time| hourly.after(time - Duration::from_nanos(1)).ok());
        assert_eq!(inclusive.after(at(60)), Ok(at(120)));
        assert!(matches!(Schedule::from_fn(Some).after(at(60)), Err(NoTick::Broken(_))));
    }

    #[test]
    fn schedule_function_that_keeps_subseconds_still_gives_the_same_tick_at_each_call() {
        let hourly = Schedule::every(HOUR).expect("valid");
        let with_fraction = Schedule::from_fn(move |time| {
            Some(hourly.after(time).ok()? + Duration::from_nanos(since_1970(time).subsec_nanos().into()))
        });
        for millis in [0, 276, 811] {
            let tick = with_fraction.current(at(0), at(61) + MILLISECOND * millis).expect("a tick");
            assert_eq!(tick.due, at(60));
        }
    }

    #[test]
    fn schedule_function_that_adds_an_hour_to_its_argument_is_reported_as_faulty() {
        assert!(Schedule::from_fn(|time| Some(time + HOUR)).fault(at(0), at(60)).is_some());
        assert_eq!(Schedule::every(HOUR).expect("valid").fault(at(0), at(60)), None);
    }

    #[test]
    fn daily_schedule_queried_at_the_unix_epoch_returns_the_tick_of_that_day() {
        let (nightly, epoch) = (Schedule::every(DAY).expect("valid").offset(2 * HOUR), at(0) - DAY * 20_000);
        assert_eq!(nightly.after(epoch), Ok(epoch + 2 * HOUR));
    }

    #[test]
    fn not_before_skips_earlier_scheduled_runs_but_keeps_a_run_at_exactly_that_time() {
        let nightly = Schedule::every(DAY).expect("valid").offset(2 * HOUR);
        let due = |first| nightly.clone().not_before(at(first)).current(at(0), at(150)).expect("a tick").due;
        assert_eq!([0, 120, 121, 1561].map(due), [120, 120, 120 + 1440, 120 + 2880].map(at));
        assert_eq!(nightly.not_before(at(3000)).count_between(at(0), at(5000)), 2);
    }
}
