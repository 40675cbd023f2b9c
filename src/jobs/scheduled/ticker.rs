//! Sleeps until a [`Schedule`]'s next tick. Ticks are wall-clock times, so this module also handles
//! the system clock being adjusted.

use std::time::Duration;

use tokio::time::sleep;

use crate::clock::{Moment, WallTime};
use crate::jobs::schedule::{NoTick, Schedule, Tick, just_before};
use crate::lock::Locker;
use crate::telemetry::{Event, ExpectedRun, JobMetrics};

/// How often to re-read the wall clock while sleeping. Timers do not account for clock adjustments
/// or for time that the machine spends suspended.
pub(super) const READ_EVERY: Duration = Duration::from_secs(1);
/// If the wall clock and the monotonic clock diverge by at least this much between two readings,
/// the wall clock is assumed to have been adjusted.
const SET_BY: Duration = Duration::from_secs(1);
/// Decides what a job does when the system clock is set back. After a jump of up to this size, the
/// job waits for the clock to catch up, so that no run is repeated. After a larger jump, the job
/// assumes that the old time was wrong, and follows its schedule from the new time.
const LONGEST_CATCH_UP: Duration = Duration::from_hours(24);
/// The reason that is logged when waiting for tickets to send store commands costs a tick.
pub(super) const SLOW_STORE: &str = "the job waited behind other jobs to send its commands: the store is too slow or \
                                     too far away for this many jobs";

#[derive(Clone, Copy)]
pub(super) enum NextTick {
    /// The tick is due. The ticker does not return it again.
    Due(Tick),
    /// The tick is in the future. Sleep until then, and call `next` again.
    Ahead(Tick),
}

impl From<Tick> for ExpectedRun {
    fn from(Tick { due, window, period, .. }: Tick) -> Self {
        Self { due, window, period: period.unwrap_or(window) }
    }
}

pub(super) struct Ticker {
    schedule: Schedule,
    locker: Locker,
    metrics: JobMetrics,
    /// This process is done with all runs that were due up to this time. The time is kept in
    /// memory, so the process does not repeat those runs even if Redis loses its data.
    handled: WallTime,
    /// Only runs that were due after this time can be reported as missed. Starts at the ticker's
    /// creation time, because other processes may have done the earlier runs. Advances after each
    /// report, so that no run is reported twice.
    started: WallTime,
    /// The previous wall-clock and monotonic readings, used to detect wall-clock adjustments.
    read: (WallTime, Moment),
    /// When the job last finished with a tick that lost half of its window or more to a slow store.
    delayed_until: Option<WallTime>,
}

impl Ticker {
    pub(super) fn new(schedule: Schedule, locker: Locker, metrics: JobMetrics) -> Self {
        let now = locker.wall_time();
        Self {
            handled: schedule.earliest(now),
            started: now,
            delayed_until: None,
            read: (now, locker.now()),
            schedule,
            locker,
            metrics,
        }
    }

    /// Reads the wall clock, and logs if the clock was adjusted since the last call.
    pub(super) fn now(&mut self) -> WallTime {
        let (wall, monotonic) = (self.locker.wall_time(), self.locker.now());
        let unobserved = monotonic.since(self.read.1);
        let expected = self.read.0 + unobserved;
        self.read = (wall, monotonic);
        let (direction, distance) = match wall.duration_since(expected) {
            Ok(ahead) => ("forward", ahead),
            Err(behind) => ("back", behind.duration()),
        };
        if distance >= SET_BY {
            self.metrics.log(Event::ClockSet, &format_args!("{direction} by {distance:.1?}"));
        }
        if self.handled.duration_since(wall).is_ok_and(|ahead| ahead > LONGEST_CATCH_UP) {
            // The clock was set far back, so restart the schedule from the new time. The jump may
            // have happened as long as `unobserved` ago. Restart from that point, to include any
            // run that has become due since.
            self.handled = wall.checked_sub(unobserved).unwrap_or(wall);
            self.started = self.started.min(self.handled);
        }
        wall
    }

    /// Returns the tick that the job runs next, or `None` if the schedule has ended. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<NextTick> {
        loop {
            let now = self.now();
            self.metrics.forget_success_after(now + LONGEST_CATCH_UP);
            match self.schedule.current(self.handled, now) {
                Ok(tick) => {
                    self.metrics.awaits(tick.into());
                    if tick.due <= now {
                        self.count_missed_before(tick.due);
                        self.handled = tick.due;
                        return Some(NextTick::Due(tick));
                    }
                    self.count_missed_before(now);
                    if let Some(fault) = self.schedule.fault(now.max(self.handled), tick.due) {
                        self.metrics.log(Event::ScheduleBroken, &fault);
                    }
                    return Some(NextTick::Ahead(tick));
                }
                Err(NoTick::Ended) => return None,
                Err(NoTick::Broken(reason)) => {
                    self.metrics.log(Event::ScheduleBroken, &reason);
                    self.metrics.has_no_tick(now);
                    sleep(READ_EVERY).await;
                }
            }
        }
    }

    /// Makes [`next`](Self::next) return `tick` again. Used when the system clock is set back to
    /// before the tick's due time while the job is still handling the tick.
    pub(super) fn put_back(&mut self, tick: &Tick) {
        self.handled = self.handled.min(just_before(tick.due));
    }

    /// Records that a slow store has kept the job on its previous tick until now.
    pub(super) fn note_slow_store(&mut self) {
        self.delayed_until = Some(self.now());
    }

    /// Whether a slow store still kept the job on an earlier tick at `due`.
    pub(super) fn was_delayed_past(&self, due: WallTime) -> bool {
        !self.delay_past(due).is_zero()
    }

    /// How long after `due` a slow store still kept the job on an earlier tick.
    pub(super) fn delay_past(&self, due: WallTime) -> Duration {
        self.delayed_until.and_then(|until| until.duration_since(due).ok()).unwrap_or_default()
    }

    /// Reports unhandled ticks before `end` as missed. A long run, a slow store, a paused process
    /// or a clock jump can cause such gaps.
    fn count_missed_before(&mut self, end: WallTime) {
        let start = self.handled.max(self.started);
        let missed = self.schedule.count_between(start, end);
        if missed > 0
            && let Ok(first) = self.schedule.after(start)
        {
            let reason = if self.was_delayed_past(first) {
                SLOW_STORE
            } else {
                "the run could not start in time, because an earlier run was still in progress, the \
                 process was paused, or the clock jumped"
            };
            self.metrics.missed(first, missed, reason);
            self.started = end;
        }
    }

    /// Sleeps until `due + stagger()`. Returns early if the clock was set back, because an earlier
    /// tick may then be due first.
    pub(super) async fn sleep_until(&mut self, due: WallTime, stagger: impl Fn() -> Duration) {
        loop {
            // Keep the previous clock reading, to detect that the clock was set back. This also
            // catches a jump between `next` choosing `due` and this call. If a large jump went
            // unnoticed, the job could sleep for years.
            let previous = self.read.0;
            let now = self.now();
            let wake_at = due.checked_add(stagger()).unwrap_or(due);
            let rest = wake_at.duration_since(now).unwrap_or_default();
            if rest.is_zero() || now < previous {
                return;
            }
            // Republish the job's gauges before each sleep, so that a newly installed metrics
            // recorder does not have to wait for the next tick to receive them.
            self.metrics.publish();
            // Wake up every second to check the clock. Sleep the fraction first: 2.3 s becomes
            // 0.3 s, 1 s and 1 s. Jobs with different `wake_at` times then do their checks at
            // different instants.
            let slice = match rest.subsec_nanos() {
                _ if !self.locker.can_wall_time_jump() => rest,
                0 => READ_EVERY,
                nanos => Duration::from_nanos(nanos.into()),
            };
            sleep(slice).await;
        }
    }
}
