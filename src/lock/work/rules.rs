//! **The rules of each kind of work.** The table has the rows of "How work ends" in the guide. Nothing else
//! matches on a [`WorkKind`], so a new kind needs a variant and a row here, and the call that starts it.

use std::time::Duration;

use super::hold::Cause;

/// A client that stops reading its response would hold the lock forever. Few clients wait longer than this.
const FIVE_MINUTES: Duration = Duration::from_mins(5);
const HOUR: Duration = Duration::from_hours(1);
/// The highest `max_hold` that a user can set.
const WEEK: Duration = Duration::from_hours(7 * 24);

#[derive(Clone, Copy)]
pub(crate) enum WorkKind {
    Handler,
    /// A response body of unknown length. It shares the scope of its handler, and so its limit.
    Stream,
    /// The same, with a known length.
    SizedBody,
    /// `with_lock` and `with_locks`.
    Call,
    /// The fill of `single_flight`.
    Fill,
    /// `spawn_with_lock`. Its task owns it from the start, so only an abort drops it.
    Spawned,
    /// `run_once`, with its `skip_for`.
    Once(Duration),
    ScopedCall,
    ScopedFill,
    ScopedOnce(Duration),
    /// `HeldLock::run`.
    Supervised,
    /// A scheduled run, with the time until the next tick.
    Scheduled(Duration),
    Leader,
}

impl WorkKind {
    #[inline(always)] // each caller needs one or two columns
    #[rustfmt::skip]
    pub(super) fn rules(self) -> Rules {
        use {AfterDrop::*, Around::*, Effect::*, IfDropped::*};
        const CUT: IfDropped = Cut(Cause::Dropped);
        const CUT_STREAM: IfDropped = Cut(Cause::StreamDropped);
        let job = |allowed: Duration| Some(allowed.clamp(HOUR, WEEK));
        let (if_dropped, limit, after_drop, around, effect) = match self {
            //                        if dropped    default limit       after a drop   locks around  effect
            Self::Handler          => (FinishWrites, Some(FIVE_MINUTES), SameLimit,     Kept,         MayWrite),
            Self::Stream           => (CUT_STREAM,   None,               SameLimit,     Kept,         MayWrite),
            Self::SizedBody        => (FinishWrites, None,               SameLimit,     Kept,         MayWrite),
            Self::Call             => (Finish,       Some(HOUR),         GraceIfNested, Kept,         MayWrite),
            Self::Fill             => (Finish,       Some(HOUR),         Grace,         OnlyCallers,  Harmless),
            Self::Spawned          => (CUT,          Some(HOUR),         SameLimit,     Ignored,      MayWrite),
            Self::Once(time)       => (Finish,       job(time),          SameLimit,     Kept,         MayWrite),
            Self::ScopedCall       => (CUT,          Some(HOUR),         SameLimit,     Kept,         MayWrite),
            Self::ScopedFill       => (CUT,          Some(HOUR),         SameLimit,     Kept,         Harmless),
            Self::ScopedOnce(time) => (CUT,          job(time),          SameLimit,     Kept,         MayWrite),
            Self::Supervised       => (CUT,          None,               SameLimit,     Kept,         MayWrite),
            Self::Scheduled(time)  => (CUT,          job(time),          SameLimit,     Kept,         MayWrite),
            Self::Leader           => (CUT,          None,               SameLimit,     Kept,         MayWrite),
        };
        let ends_with_lock = matches!(self, Self::Supervised | Self::Leader);
        let is_served = matches!(self, Self::Handler);
        Rules { if_dropped, limit, after_drop, around, effect, ends_with_lock, is_served }
    }
}

pub(super) struct Rules {
    pub(super) if_dropped: IfDropped,
    /// The `max_hold` if none is chosen. Without one, work that hangs would keep its key forever.
    pub(super) limit: Option<Duration>,
    pub(super) after_drop: AfterDrop,
    pub(super) around: Around,
    /// The caller can still declare a piece of work harmless, as the layer does for a `GET` response.
    pub(super) effect: Effect,
    /// A loss stops the work even with `OnLost::Notify`. If the work gives up the lock's last reference
    /// itself, the release waits for a running `HeldLock::run`.
    pub(super) ends_with_lock: bool,
    /// A server polls the work's runtime, which therefore never counts as idle.
    pub(super) is_served: bool,
}

/// What becomes of work that has begun, if its caller leaves.
#[derive(Clone, Copy)]
pub(super) enum IfDropped {
    Cut(Cause),
    /// It runs to its end, in the task that [`Work::or_finish`](super::Work::or_finish) was given.
    Finish,
    /// The same if it may write. Harmless work is dropped.
    FinishWrites,
}

/// The default limit of work that runs on after its caller has left.
pub(super) enum AfterDrop {
    SameLimit,
    /// One TTL, and at least 30 s, because other callers wait for the work.
    Grace,
    /// The same inside other locked work, whose locks this work would block too.
    GraceIfNested,
}

/// How work depends on the locks of the work that starts it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Around {
    /// It keeps those locks, and is cut with that work.
    Kept,
    /// It is independent, because many callers wait for it. While its caller awaits it, it still counts as
    /// running under those locks: it must not wait for them, and a chosen `max_hold` extends their limits.
    OnlyCallers,
    Ignored,
}

/// Whether stopping some work can leave a write in flight.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    MayWrite,
    Harmless,
}
