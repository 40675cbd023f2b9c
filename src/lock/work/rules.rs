//! **The rules of each kind of work.** The table has the rows of "How work ends" in the guide. Nothing else
//! matches on a [`WorkKind`], so a new kind needs a variant and a row here, and the call that starts it.

use std::time::Duration;

use super::hold::Cause;

/// The default limit of a request. Without one, a client that stops reading its response would hold
/// the lock forever. Few clients wait for longer than this.
const FIVE_MINUTES: Duration = Duration::from_mins(5);
const HOUR: Duration = Duration::from_hours(1);
/// The highest `max_hold` that a user can set.
const WEEK: Duration = Duration::from_hours(7 * 24);

#[derive(Clone, Copy)]
pub(crate) enum WorkKind {
    Handler,
    /// A response body of unknown length. It shares the scope of its handler, and so its limit.
    Stream,
    /// A response body of known length. It shares the scope of its handler too.
    SizedBody,
    /// `with_lock` and `with_locks`.
    Call,
    /// The fill of `single_flight`.
    Fill,
    /// `spawn_with_lock`. Its task owns it from the start, so only an abort drops it.
    Spawned,
    /// `HeldLocks::stream`. Its task owns it from the start, and nothing can abort that task.
    Streamed,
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
            Self::Streamed         => (CUT,          None,               SameLimit,     Kept,         MayWrite),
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
    /// Whether this kind of work can write. If so, its caller can still declare one piece of work
    /// harmless, as the layer does for a `GET` response.
    pub(super) effect: Effect,
    /// Whether the work must never run without its lock. A loss then stops it even with
    /// `OnLost::Notify`.
    ///
    /// Such work may also drop the lock's last reference itself, as by releasing its guard. The
    /// release is then postponed until `HeldLock::run` has returned, or it would stop the work that
    /// asked for it.
    pub(super) ends_with_lock: bool,
    /// Whether the work runs in a server's task. A server keeps polling its runtime, so the work's
    /// locks are renewed without the check in `hold/idle_runtime.rs`.
    pub(super) is_served: bool,
}

/// What becomes of work that has begun, if its caller leaves.
#[derive(Clone, Copy)]
pub(super) enum IfDropped {
    Cut(Cause),
    /// The work runs to its end, in the task that [`Work::or_finish`](super::Work::or_finish)
    /// provides.
    Finish,
    /// Work that may write runs to its end in the same way. Harmless work is dropped.
    FinishWrites,
}

impl IfDropped {
    /// The rule for work with this effect.
    pub(super) fn with(self, effect: Effect) -> Self {
        match self {
            Self::FinishWrites if effect == Effect::Harmless => Self::Cut(Cause::Dropped),
            rule => rule,
        }
    }
}

/// The default limit of work that runs on after its caller has left.
pub(super) enum AfterDrop {
    SameLimit,
    /// The work gets the grace: one TTL, and at least 30 s. Other callers wait for it, so it must
    /// end soon.
    Grace,
    /// The work gets the grace only if it runs inside other locked work, whose locks it keeps busy
    /// too.
    GraceIfNested,
}

/// How work depends on the locks of the work that starts it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Around {
    /// The work keeps those locks even after it is detached, and is cut if the work around it is
    /// cut.
    Kept,
    /// The work neither keeps those locks nor is cut with them, because callers other than the one
    /// that started it wait for its result.
    ///
    /// As long as that first caller awaits the work, the work still counts as running under the
    /// caller's locks. Asking for one of them is then reported as a mistake, and a chosen
    /// `max_hold` of the work extends their default limits.
    OnlyCallers,
    /// The work has nothing to do with those locks, as if another task had started it.
    Ignored,
}

/// Whether stopping some work can leave a write in flight.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Effect {
    MayWrite,
    Harmless,
}
