//! A lock's default limit, which applies if no `max_hold` was chosen.
//!
//! **A default never overrides a choice.** A lock with a chosen `max_hold` is an *extension* of the default
//! limits of the work around it:
//!
//! - An extension that is longer than the whole default limit stops that limit's clock. The work keeps the
//!   time that it had left, to continue after the extension.
//! - A shorter extension that begins in time moves the limit to its own end. Later ones do not, so a loop of
//!   short inner calls still ends.
//!
//! # Example
//!
//! A call has the default limit of one hour. The last four columns are the moments of its [`Countdown`].
//!
//! | time | event | `paused_at` | `plain_end` | `extended_end` | `lost_at` |
//! |---|---|---|---|---|---|
//! | 0:00 | the call begins | | 1:00 | 1:00 | 1:00 |
//! | 0:50 | an inner call with a `max_hold` of 20 minutes begins, and may use all of them | | 1:00 | 1:10 | 1:10 |
//! | 0:55 | one with 2 hours stops the clock. If it hangs, the 15 minutes that are left follow those hours | 0:55 | 1:00 | 1:10 | 3:10 |
//! | 1:25 | that call ends. Both ends move by the 30 minutes of the pause | | 1:30 | 1:40 | 1:40 |
//! | 1:35 | another call with 20 minutes begins after `plain_end`, and so changes nothing | | 1:30 | 1:40 | 1:40 |

use std::iter::once;
use std::sync::Arc;
use std::time::Duration;

use super::Hold;
use crate::clock::Moment;

/// Whether a lock has a default limit, or extends those of other locks.
#[derive(Default)]
pub(super) enum Limit {
    #[default]
    None,
    Default(Defaults),
    /// The lock extends the default limits of these locks.
    Extension(Vec<Arc<Hold>>),
}

pub(super) struct Defaults {
    /// The limit for the whole work, counted from its start.
    whole: Countdown,
    /// A second limit, for the time after the work's call was dropped. Its clock is stopped until
    /// that drop. It exists from the start all the same, because it must count the extensions that
    /// begin earlier and are still running at the drop.
    grace: Option<Box<Countdown>>,
    /// Whether the work's call was dropped, so that `grace` applies.
    is_dropped: bool,
}

struct Countdown {
    /// The length of the limit. An extension that is longer than this stops the clock.
    seconds: u32,
    /// How many extensions are stopping the clock right now. The clock runs if this is zero.
    pauses: u32,
    /// When the clock was stopped. This has no meaning while the clock runs.
    paused_at: Moment,
    /// When the limit would end without any short extension. Only a short extension that begins
    /// before this moment is granted. A pause moves this moment when the pause ends.
    plain_end: Moment,
    /// When the limit ends with the short extensions that were granted. A pause moves it in the
    /// same way.
    extended_end: Moment,
    /// When the lease reports the lock as lost. While the clock runs, this is `extended_end`.
    /// During a pause, it assumes that the extension uses all of its `max_hold`, so that the work
    /// is stopped even if that extension never ends.
    lost_at: Moment,
}

impl Countdown {
    fn new(length: Duration, pauses: u32, now: Moment) -> Self {
        let (seconds, end) = (length.as_secs().try_into().unwrap_or(u32::MAX), now + length);
        Self { seconds, pauses, paused_at: now, plain_end: end, extended_end: end, lost_at: end }
    }

    fn is_exceeded_by(&self, length: Duration) -> bool {
        length > Duration::from_secs(self.seconds.into())
    }

    fn begin_extension(&mut self, length: Duration, now: Moment) {
        let (clock, mut pause) = (if self.pauses > 0 { self.paused_at } else { now }, Duration::ZERO);
        if self.is_exceeded_by(length) {
            (self.paused_at, self.pauses, pause) = (clock, self.pauses + 1, length);
        } else if clock < self.plain_end {
            self.extended_end = self.extended_end.max(clock + length);
        }
        self.lost_at = self.lost_at.max(now + pause + self.extended_end.since(clock));
    }

    fn end_pause(&mut self, now: Moment) {
        self.pauses -= 1;
        let pause = now.since(self.paused_at);
        self.lost_at = self.lost_at.max(self.extended_end + pause);
        if self.pauses == 0 {
            (self.plain_end, self.extended_end) = (self.plain_end + pause, self.extended_end + pause);
            self.lost_at = self.extended_end;
        }
    }
}

impl Defaults {
    fn each(&mut self) -> impl Iterator<Item = &mut Countdown> {
        once(&mut self.whole).chain(self.grace.as_deref_mut())
    }

    fn lost_at(&self) -> Moment {
        let grace = self.grace.as_ref().filter(|_| self.is_dropped);
        self.whole.lost_at.min(grace.map_or(Moment::NEVER, |grace| grace.lost_at))
    }
}

impl Hold {
    /// Starts a default limit of this `length`. [`start_grace`](Self::start_grace) can add `grace` later.
    pub(crate) fn begin_limit(self: &Arc<Self>, length: Duration, grace: Option<Duration>) {
        let now = self.now();
        let grace = grace.map(|grace| Box::new(Countdown::new(grace, 1, now)));
        let whole = Countdown::new(length, 0, now);
        self.set_end_of_max_hold(whole.lost_at);
        self.lock().usage.limit = Limit::Default(Defaults { whole, grace, is_dropped: false });
        // The lease's timer is already set for the first renewal, and is then set again with this
        // limit in mind. It needs moving only if the limit ends before that renewal.
        if length < self.context().settings.renew_every() {
            self.reschedule();
        }
    }

    fn change_defaults(self: &Arc<Self>, change: impl FnOnce(&mut Defaults, Moment)) {
        let now = self.now();
        let mut state = self.lock();
        let Limit::Default(defaults) = &mut state.usage.limit else { return };
        change(defaults, now);
        let is_sooner = defaults.lost_at() < self.end_of_max_hold();
        self.set_end_of_max_hold(defaults.lost_at());
        drop(state);
        if is_sooner {
            self.reschedule();
        }
    }

    pub(crate) fn start_grace(self: &Arc<Self>) {
        self.change_defaults(|defaults, now| {
            if let Some(grace) = &mut defaults.grace {
                grace.end_pause(now);
                defaults.is_dropped = true;
            }
        });
    }

    pub(crate) fn lift_grace(self: &Arc<Self>) {
        self.change_defaults(|defaults, _| defaults.grace = None);
    }

    /// Makes this lock, whose `max_hold` is chosen, an extension of the locks `around` it.
    pub(crate) fn begin_extension(&self, around: Vec<Arc<Self>>) {
        let length = self.chosen_limit();
        for hold in &around {
            hold.change_defaults(|defaults, now| {
                defaults.each().for_each(|it| it.begin_extension(length, now))
            });
        }
        self.lock().usage.limit = Limit::Extension(around);
    }

    /// Restarts the clocks that this lock has stopped. Called when the lock's last reference is
    /// dropped, or when the work around it no longer waits for it.
    pub(crate) fn end_extension(&self) {
        let around = match &mut self.lock().usage.limit {
            Limit::Extension(around) => std::mem::take(around),
            _ => return,
        };
        let length = self.chosen_limit();
        for hold in around {
            hold.change_defaults(|defaults, now| {
                defaults.each().filter(|it| it.is_exceeded_by(length)).for_each(|it| it.end_pause(now));
            });
        }
    }

    fn chosen_limit(&self) -> Duration {
        self.context().settings.max_hold().unwrap_or(Duration::MAX)
    }

    /// Lets `max_hold` end within `time`, whatever the settings say. Nothing extends it afterwards.
    pub(crate) fn limit_to(self: &Arc<Self>, time: Duration) {
        if let limit @ Limit::Default(_) = &mut self.lock().usage.limit {
            *limit = Limit::None;
        }
        self.shorten_max_hold(time);
    }

    pub(crate) fn until_max_hold(&self) -> Duration {
        self.end_of_max_hold().since(self.now())
    }
}
