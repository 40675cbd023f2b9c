//! The events that are logged about a lock: their text, their level, and how often they may appear.

use std::time::Duration;

use tracing::Level;

/// The log rate limit, applied per event and lock name. Lines over the limit are suppressed, and
/// the next logged line reports how many were skipped.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rate {
    /// For faults: enough lines to show whether one key is affected, or many.
    FiveIn10s,
    /// For a fault that every waiter hits on every attempt, where additional lines would only be
    /// duplicates.
    OneIn10s,
    /// For events that can continue for hours.
    FiveInAMinute,
    /// For events that are often harmless but useful for diagnosis, such as finding a lock held.
    /// Lines over the limit are logged at `debug` level.
    OneInAMinute,
    /// For rare events that clients cannot cause.
    Unlimited,
}

impl Rate {
    pub(crate) fn lines(self) -> u32 {
        match self {
            Self::FiveIn10s | Self::FiveInAMinute => 5,
            Self::OneIn10s | Self::OneInAMinute => 1,
            Self::Unlimited => u32::MAX,
        }
    }

    pub(crate) fn period(self) -> Duration {
        match self {
            Self::FiveIn10s | Self::OneIn10s | Self::Unlimited => Duration::from_secs(10),
            Self::FiveInAMinute | Self::OneInAMinute => Duration::from_secs(60),
        }
    }
}

/// How one [`Event`] is logged.
pub(crate) struct Row {
    pub(crate) level: Level,
    pub(crate) rate: Rate,
    pub(crate) text: &'static str,
}

macro_rules! events {
    ($($name:ident: $level:ident, $rate:ident, $text:literal;)+) => {
        /// Each event has its own throttle, so that a frequent event cannot suppress the others.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Event { $($name),+ }

        /// The log settings for each [`Event`], in variant order.
        pub(crate) const EVENTS: &[Row] = &[$(Row { level: Level::$level, rate: Rate::$rate, text: $text }),+];
    };
}

events! {
    // A lock is lost or released.
    Lost: WARN, FiveIn10s, "lock lost";
    ReleaseFailed: WARN, FiveInAMinute, "lock release failed";
    CleanupFailed: WARN, FiveInAMinute, "lock clean-up failed";
    ForcedRelease: WARN, Unlimited, "lock released by force";

    // A lock could not be acquired.
    HeldHere: INFO, OneInAMinute, "lock held by this process";
    HeldElsewhere: INFO, OneInAMinute, "lock held by another process";
    Kept: INFO, OneInAMinute, "lock kept on purpose: its work is done, and must not run again yet";
    LimitReached: INFO, OneInAMinute, "lock limit reached";
    QueueFull: INFO, OneInAMinute, "lock queue full";
    NoExpiry: WARN, OneIn10s, "lock key has no expiry";

    // Mistakes in the application.
    ReleasedDuringWork: ERROR, FiveIn10s,
        "lock released before its work has ended: call HeldLock::keep before tokio::spawn";
    AcquiredTwice: ERROR, FiveIn10s,
        "lock requested by the work that already holds it: acquire it once, with one Locker";
    Forked: ERROR, FiveInAMinute,
        "locker was built before a fork, so its locks are not renewed or cleaned up: build it after the fork";
    HandlerCancelled: WARN, Unlimited,
        "handler cancelled by a disconnect or an outer timeout: its lock is released, but a write that it has sent can \
         still complete. Call on_disconnect with OnDisconnect::RunToEnd to let handlers finish, or with \
         OnDisconnect::Stop to accept this";
    DetachedFailed: WARN, FiveIn10s, "handler failed after its client had disconnected, so no client saw the error";
    KeyNotDerived: ERROR, FiveIn10s, "lock key cannot be derived";

    // A request is refused. The level is `WARN` if the cause may be a limit that is set too low.
    KeyMissing: INFO, OneInAMinute, "lock key missing in request";
    StoreUnusable: INFO, OneInAMinute, "request refused: lock store cannot be used";
    ShuttingDown: INFO, OneInAMinute, "request refused: locker is shutting down";
    Detached: WARN, OneInAMinute, "request refused: too many handlers run without a client";
    Disconnected: INFO, OneInAMinute, "request refused: client has disconnected";
    KeyFunction: INFO, OneInAMinute, "request refused by the key function";
    TooManyKeys: INFO, OneInAMinute, "request refused: too many keys";
    BodyTooLarge: WARN, OneInAMinute, "request refused: body too large";
    BodyTimeout: INFO, OneInAMinute, "request refused: body too slow";
    BodyUnreadable: INFO, OneInAMinute, "request refused: body cannot be read";
    MaxBuffered: WARN, OneInAMinute, "request refused: max_buffered is full";

    // Jobs, leaders and cache fills. These are logged because the caller may ignore the result, or
    // may have been dropped.
    JobFailed: WARN, FiveIn10s, "job returned an error: the next call of run_once runs it again";
    JobCanRepeat: ERROR, FiveIn10s, "job took longer than at_least: the next call of run_once runs it again";
    Scheduled: INFO, Unlimited, "job scheduled";
    RunStarted: DEBUG, Unlimited, "job's run started";
    RunSucceeded: INFO, Unlimited, "job succeeded";
    FrequentRunSucceeded: DEBUG, Unlimited, "job succeeded";
    RunFailed: ERROR, FiveIn10s, "job failed: it is repeated after a pause, until start_within has passed";
    RunStopped: WARN, FiveIn10s, "job stopped: an instance runs it again, unless start_within has passed";
    LastRunFailed: ERROR, FiveIn10s, "job failed: no try is left for this tick";
    LastRunStopped: WARN, FiveIn10s, "job stopped: no try is left for this tick";
    RunInterrupted: ERROR, FiveIn10s,
        "job interrupted: its process has crashed, or has lost its lock or dropped the job";
    JobStartedTwice: ERROR, FiveIn10s,
        "job started twice with one key: only one of them runs each tick, so give each its own key with run_on_schedule_for";
    RecordInFuture: WARN, OneInAMinute,
        "job's record is ignored, because its tick is in the future: the clock of an instance is or was wrong";
    SuccessInFuture: WARN, FiveInAMinute,
        "job succeeded for a tick in the future, so earlier ticks are skipped: the clock of an instance is or was wrong";
    RecordUnusable: ERROR, OneIn10s, "job's record cannot be read, so the job does not run: delete its key";
    TicksMissed: WARN, FiveInAMinute, "job missed a tick";
    ClockSet: WARN, FiveInAMinute, "job's clock was set: ticks can be missed, and none runs a second time";
    ScheduleBroken: ERROR, OneIn10s, "job's schedule is faulty";
    ScheduleEnded: INFO, Unlimited, "job ended: its schedule has no further tick";
    Leading: INFO, FiveInAMinute, "leader started";
    Resigned: WARN, Unlimited,
        "leader's work returned: this instance does not stand by until it calls run_as_leader again";
    LeaderContinues: WARN, Unlimited,
        "leader still works after shutdown: let it return after Leadership::shutting_down";
    NoFill: WARN, FiveInAMinute, "value not filled within max_wait";
    FillFailed: WARN, FiveInAMinute, "fill failed: the next caller fills the cache";
    FillDropped: WARN, FiveInAMinute, "fill dropped with its caller: use single_flight_to_end";
    FillIsSlow: WARN, FiveInAMinute, "fill runs for longer than max_wait";
    FillNotFound: WARN, FiveInAMinute, "value missing after its fill: let fill store it where look_up reads";

    // Graceful shutdown.
    ServerDropped: WARN, Unlimited,
        "server dropped by serve_until, because it has not ended: let it stop at its StopSignal, or increase the limit";
    LeftToExpire: WARN, FiveIn10s,
        "lock left to expire, because the runtime ended before the work had finished: shut down with \
         Locker::serve_until or Locker::drain, and give it a timeout that is longer than the work";
    DrainWaitsForWork: INFO, FiveInAMinute, "drain waits for the work of this lock";
    DrainWaitsForRelease: INFO, FiveInAMinute, "drain waits until the store confirms that this lock is released";
    UsedAfterDrain: WARN, FiveInAMinute,
        "lock not released by drain, because its work still runs: increase the limit, or let the work stop at a loss";
}
