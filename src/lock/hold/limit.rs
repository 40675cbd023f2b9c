//! The default `max_hold` of each kind of work. Without one, work that hangs would keep its key forever.
//!
//! **A default never overrides a choice.** A lock with a chosen `max_hold` is a *step* of the work
//! around it, and extends that work's default limits:
//!
//! - A step that may take longer than the whole default limit stops that limit's clock. The work keeps
//!   the time that it had left, to continue after the step.
//! - A shorter step that begins in time moves the limit to its own end. Later steps do not, so a loop
//!   of short steps still ends.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Hold;
use super::scope::Scope;
use crate::clock::Moment;
use crate::lock::settings::LockSettings;

const HOUR: Duration = Duration::from_hours(1);
/// The highest `max_hold` that a user can set.
const LONGEST: Duration = Duration::from_hours(7 * 24);

/// The kinds of work that differ in their default limit.
#[derive(Clone, Copy)]
pub(crate) enum WorkKind {
    /// A client that stops reading its response would hold the lock forever. Few clients wait more than
    /// five minutes for a response.
    Request,
    /// `with_lock`, `with_locks` or a cache fill.
    Call,
    /// A job, with the time that its schedule allows it.
    Job(Duration),
    Guard,
}

impl WorkKind {
    /// How long such work may run with these settings.
    pub(crate) fn limit(self, settings: &LockSettings) -> Duration {
        chosen_limit(settings).or(self.default_limit()).unwrap_or(Duration::MAX)
    }

    fn default_limit(self) -> Option<Duration> {
        match self {
            Self::Request => Some(Duration::from_mins(5)),
            Self::Call => Some(HOUR),
            Self::Job(allowed) => Some(allowed.clamp(HOUR, LONGEST)),
            Self::Guard => None,
        }
    }
}

fn chosen_limit(settings: &LockSettings) -> Option<Duration> {
    settings.is_max_hold_chosen().then(|| settings.max_hold().unwrap_or(Duration::MAX))
}

/// A lock's part in the extension of default limits.
pub(super) enum Limit {
    None,
    Default(DefaultLimit),
    /// The lock is a step of the work with this scope.
    Step(Arc<Scope>),
}

pub(super) struct DefaultLimit {
    seconds: u32,
    long_steps: u32,
    /// When the first of the running long steps began.
    paused_at: Moment,
    /// When the limit ends without the extension by a short step, and with it.
    due: Moment,
    ends: Moment,
}

impl DefaultLimit {
    fn is_exceeded_by(&self, step: Duration) -> bool {
        step > Duration::from_secs(self.seconds.into())
    }

    /// Returns the time until which the lock must now stay, at least.
    fn begin_step(&mut self, step: Duration, now: Moment) -> Moment {
        let clock = if self.long_steps > 0 { self.paused_at } else { now };
        if self.is_exceeded_by(step) {
            (self.paused_at, self.long_steps) = (clock, self.long_steps + 1);
            return now + step + self.ends.since(clock);
        }
        if clock < self.due {
            self.ends = self.ends.max(clock + step);
        }
        now + self.ends.since(clock)
    }

    /// Returns the new end if the limit's clock runs again.
    fn end_step(&mut self, step: Duration, now: Moment) -> Option<Moment> {
        if !self.is_exceeded_by(step) {
            return None;
        }
        self.long_steps -= 1;
        if self.long_steps > 0 {
            return None;
        }
        let pause = now.since(self.paused_at);
        (self.due, self.ends) = (self.due + pause, self.ends + pause);
        Some(self.ends)
    }
}

impl Hold {
    /// Called when work of this `kind` begins under a newly acquired lock. A chosen `max_hold` is
    /// already running by then.
    pub(crate) fn begin_limit(self: &Arc<Self>, kind: WorkKind) {
        if let Some(step) = chosen_limit(&self.context().settings) {
            let Some(around) = Scope::current() else { return };
            for hold in around.all_holds() {
                let now = hold.now();
                if let Limit::Default(limit) = &mut hold.state.lock().limit {
                    hold.max_hold_ends.fetch_max(limit.begin_step(step, now).0, Ordering::Relaxed);
                }
            }
            self.state.lock().limit = Limit::Step(around);
        } else if let Some(length) = kind.default_limit() {
            let (now, seconds) = (self.now(), length.as_secs().try_into().unwrap_or(u32::MAX));
            let (due, ends) = (now + length, now + length);
            let limit = DefaultLimit { seconds, long_steps: 0, paused_at: now, due, ends };
            self.state.lock().limit = Limit::Default(limit);
            self.max_hold_ends.store(ends.0, Ordering::Relaxed);
            // The timer fires for the next renewal anyway, which is nearly always sooner.
            if length < self.context().settings.renew_every() {
                self.background().schedule(self);
            }
        }
    }

    /// Called with the lock's [`Limit`] when its last reference is dropped.
    pub(super) fn end_limit(&self, limit: Limit) {
        let (Limit::Step(around), Some(step)) = (limit, chosen_limit(&self.context().settings)) else {
            return;
        };
        for hold in around.all_holds() {
            let now = hold.now();
            let mut state = hold.state.lock();
            if let Limit::Default(limit) = &mut state.limit
                && let Some(end) = limit.end_step(step, now)
            {
                hold.max_hold_ends.store(end.0, Ordering::Relaxed);
                drop(state);
                hold.background().schedule(hold);
            }
        }
    }

    /// Lets `max_hold` end within `time`, whatever the settings say. No step extends it afterwards.
    pub(crate) fn limit_to(self: &Arc<Self>, time: Duration) {
        if let limit @ Limit::Default(_) = &mut self.state.lock().limit {
            *limit = Limit::None;
        }
        self.max_hold_ends.fetch_min((self.now() + time).0, Ordering::Relaxed);
        self.background().schedule(self);
    }

    pub(crate) fn until_max_hold(&self) -> Duration {
        self.end_of_max_hold().since(self.now())
    }
}
