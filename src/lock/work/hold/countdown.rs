//! A lock's default limit, which applies if no `max_hold` was chosen.
//!
//! **A default never overrides a choice.** A lock with a chosen `max_hold` is an *extension* of the default
//! limits of the work around it:
//!
//! - An extension that is longer than the whole default limit stops that limit's clock. The work keeps the
//!   time that it had left, to continue after the extension.
//! - A shorter extension that begins in time moves the limit to its own end. Later ones do not, so a loop of
//!   short inner calls still ends.

use std::iter::once;
use std::sync::Arc;
use std::time::Duration;

use super::Hold;
use crate::clock::Moment;

/// A lock's part in the extension of default limits.
#[derive(Default)]
pub(super) enum Limit {
    #[default]
    None,
    Default(Defaults),
    /// The lock extends the default limits of these locks.
    Extension(Vec<Arc<Hold>>),
}

pub(super) struct Defaults {
    whole: Countdown,
    /// A second limit, for the time after the work's call was dropped. It exists from the start, with a
    /// stopped clock, so that it knows the extensions that are running at the drop.
    grace: Option<Box<Countdown>>,
    is_dropped: bool,
}

struct Countdown {
    seconds: u32,
    /// How many extensions have stopped the clock.
    pauses: u32,
    paused_at: Moment,
    /// When the limit ends without a short extension, and with it, if the clock runs.
    due: Moment,
    ends: Moment,
    /// When the lock is lost, even if an extension that has stopped the clock never ends.
    lost_at: Moment,
}

impl Countdown {
    fn new(length: Duration, pauses: u32, now: Moment) -> Self {
        let (seconds, end) = (length.as_secs().try_into().unwrap_or(u32::MAX), now + length);
        Self { seconds, pauses, paused_at: now, due: end, ends: end, lost_at: end }
    }

    fn is_exceeded_by(&self, length: Duration) -> bool {
        length > Duration::from_secs(self.seconds.into())
    }

    fn begin_extension(&mut self, length: Duration, now: Moment) {
        let (clock, mut pause) = (if self.pauses > 0 { self.paused_at } else { now }, Duration::ZERO);
        if self.is_exceeded_by(length) {
            (self.paused_at, self.pauses, pause) = (clock, self.pauses + 1, length);
        } else if clock < self.due {
            self.ends = self.ends.max(clock + length);
        }
        self.lost_at = self.lost_at.max(now + pause + self.ends.since(clock));
    }

    fn end_pause(&mut self, now: Moment) {
        self.pauses -= 1;
        let pause = now.since(self.paused_at);
        self.lost_at = self.lost_at.max(self.ends + pause);
        if self.pauses == 0 {
            (self.due, self.ends) = (self.due + pause, self.ends + pause);
            self.lost_at = self.ends;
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
        // The timer fires for the next renewal anyway, which is nearly always sooner.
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

    /// Called when the lock's last reference is dropped, or when the work around it no longer waits for it.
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
