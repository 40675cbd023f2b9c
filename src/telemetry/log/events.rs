//! The events that are logged about a lock: their text, their level, and how often they may appear.

use std::time::Duration;

use tracing::Level;

use crate::error::LostReason;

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
            Self::FiveInAMinute | Self::OneInAMinute => Duration::from_mins(1),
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
    Lost: WARN, FiveIn10s, "lock lost: its work is no longer protected";
    ReleaseFailed: WARN, FiveInAMinute,
        "lock release failed: if the key is still in the store, it expires after its TTL";
    CleanupFailed: WARN, FiveInAMinute,
        "lock clean-up failed: a command to the store got no reply, and the lock that it may have set \
         could not be removed. The key may stay locked until its TTL expires";
    LeftToExpire: WARN, FiveIn10s,
        "lock left to expire: its work was stopped while it waited, and a write that it sent may still take \
         effect. The key stays busy for up to one TTL";
    GraceEnded: WARN, FiveIn10s,
        "work stopped after its call was dropped: a fill, or a call inside other locked work, then gets one TTL, \
         and at least 30 s. For more time, set max_hold";
    RuntimeIsIdle: WARN, FiveIn10s,
        "lock not renewed: its caller has left, and the current_thread runtime of its work does not run. In a \
         blocking client, limit the work with max_hold instead of a timeout, or use a _scoped call";
    ForcedRelease: WARN, Unlimited, "lock released by force";

    // A lock could not be acquired.
    HeldHere: INFO, OneInAMinute,
        "lock not acquired: lock held by this process, for another request or task";
    HeldElsewhere: INFO, OneInAMinute,
        "lock not acquired: lock held by another process, or left to expire by work that was cut";
    InCooldown: INFO, OneInAMinute,
        "lock not acquired: lock kept on purpose after an earlier run finished, so that the same work does \
         not repeat too soon";
    LimitReached: INFO, OneInAMinute,
        "lock limit reached: the lock was not acquired, because the key already has its maximum number of \
         concurrent holders (at_most)";
    QueueFull: INFO, OneInAMinute, "lock queue full: the request was rejected without waiting";
    LongWait: INFO, FiveInAMinute,
        "still waiting for a lock: if this wait is unexpected, check what the holder is doing";
    NoExpiry: WARN, OneIn10s,
        "lock key has no expiry: another program set it without a TTL, so the lock cannot be acquired. \
         The key may be that program's data: delete it only if it is a lock whose work has finished";

    // Mistakes in the application.
    ReleasedDuringWork: ERROR, FiveIn10s,
        "lock released before its work has ended: the work is now unprotected. The handle of a guard, a \
         leader or a fill, and one from HeldLock::watch, does not keep its lock in a task or thread";
    AcquiredTwice: ERROR, FiveIn10s,
        "lock requested by the work that already holds it: the second acquisition failed. Acquire the key \
         only once, and use a single Locker";
    Forked: ERROR, FiveInAMinute,
        "locker was built before the process forked, so its locks are not renewed or cleaned up: build it \
         after the fork";
    DetachedFailed: WARN, FiveIn10s, "handler failed after its client had disconnected, so no client saw the error";
    NoKey: INFO, Unlimited,
        "request runs without a lock, because its key is Keys::unlocked. Each layer logs this once";
    KeyNotDerived: ERROR, FiveIn10s,
        "lock key cannot be derived, so the request was rejected: check how the lock is set up for this \
         route";

    // A request is refused. The level is `WARN` if the cause may be a limit that is set too low.
    KeyMissing: INFO, OneInAMinute,
        "invalid lock key, or lock key missing in request: the request was rejected";
    StoreUnusable: INFO, OneInAMinute, "request refused: lock store cannot be used";
    ShuttingDown: INFO, OneInAMinute, "request refused: locker is shutting down";
    TooManyHandlers: WARN, OneInAMinute,
        "request refused: too many handlers are still running after their clients disconnected";
    TooManyCalls: WARN, OneInAMinute,
        "call refused: too many calls with this lock name are still running after their callers left. Look \
         for work that hangs, and limit it with max_hold";
    Disconnected: INFO, OneInAMinute, "request refused: client has disconnected";
    KeyFunction: INFO, OneInAMinute,
        "request refused by the key function (the application code that chooses which keys to lock)";
    TooManyKeys: INFO, OneInAMinute, "request refused: too many keys";
    BodyTooLarge: WARN, OneInAMinute, "request refused: body too large";
    BodyTimeout: INFO, OneInAMinute, "request refused: body did not arrive in time";
    BodyUnreadable: INFO, OneInAMinute, "request refused: body cannot be read";
    MaxBuffered: WARN, OneInAMinute, "request refused: the memory for buffering request bodies is full";

    // Jobs, leaders and cache fills. These are logged because the caller may ignore the result, or
    // may have been dropped.
    JobFailed: WARN, FiveIn10s, "job returned an error: a waiting or later call of run_once runs it again";
    JobCanRepeat: ERROR, FiveIn10s,
        "job took longer than skip_for, the period in which run_once prevents a repeat, so a later call may \
         run it again. Set skip_for well above the job's duration";
    Scheduled: INFO, Unlimited, "job scheduled";
    RunStarted: DEBUG, Unlimited, "job run started";
    RunSucceeded: INFO, Unlimited, "job succeeded";
    FrequentRunSucceeded: DEBUG, Unlimited, "job succeeded";
    RunFailed: ERROR, FiveIn10s,
        "job failed: it will be retried after a backoff, unless the next tick or a chosen start_within comes first";
    RunStopped: WARN, FiveIn10s,
        "job stopped before it finished: this or another instance will retry it, unless the next tick \
         or a chosen start_within comes first";
    LastRunFailed: ERROR, FiveIn10s, "job failed: this scheduled run will not be retried";
    LastRunStopped: WARN, FiveIn10s,
        "job stopped before it finished: this scheduled run will not be retried";
    RetryStopped: WARN, FiveIn10s,
        "job retry stopped, whatever max_hold is, so that the next tick starts on time";
    RunInterrupted: ERROR, FiveIn10s,
        "job interrupted: the process that ran it crashed, lost the lock or cancelled the job";
    JobStartedTwice: ERROR, FiveIn10s,
        "job started twice with one key: two scheduled jobs share a lock key, so only one of them runs \
         each time. Give each job its own key with run_on_schedule_for";
    RecordInFuture: WARN, OneInAMinute,
        "job's record is ignored: the job state saved in the store has a run time in the future. Check the \
         system clocks of all instances";
    SuccessInFuture: WARN, FiveInAMinute,
        "job succeeded for a tick in the future: the store records a success for a scheduled time that has \
         not come yet, so runs until then are skipped. Check the system clocks of all instances";
    RecordUnusable: ERROR, OneIn10s,
        "job's record cannot be read: the job does not run. Its key that ends in `:record` may be another \
         program's data: delete that key only if no program needs it";
    TicksMissed: WARN, FiveInAMinute, "job missed a tick (a scheduled run)";
    ClockSet: WARN, FiveInAMinute,
        "job's clock was set: the system clock jumped, so scheduled runs may be missed, but none runs twice";
    ScheduleBroken: ERROR, OneIn10s, "job's schedule is faulty";
    ScheduleEnded: INFO, Unlimited, "job ended: its schedule has no more runs";
    Leading: INFO, FiveInAMinute, "leader started: this instance won the leader election";
    Resigned: WARN, FiveInAMinute,
        "leader's work returned before a shutdown: this instance rejoins the election after a pause";
    LeaderLeft: WARN, FiveInAMinute,
        "leader left the election before a shutdown: this instance does not lead again";
    LeaderFailed: ERROR, FiveInAMinute,
        "leader's work failed: unless it is shutting down, this instance rejoins the election after a pause";
    LeaderContinues: WARN, Unlimited,
        "leader still works after shutdown began, which delays the exit: make the function passed to \
         run_as_leader return when Leadership::shutting_down completes";
    NoFill: WARN, FiveInAMinute,
        "cache value not filled within max_wait: gave up waiting for another caller to compute it";
    FillFailed: WARN, FiveInAMinute, "cache fill failed: the next caller will try to compute the value";
    FillDropped: WARN, FiveInAMinute,
        "cache fill dropped with its caller: the caller was cancelled before the value was computed. Unless \
         the process is exiting, use single_flight instead of single_flight_scoped to let the fill finish";
    FillIsSlow: WARN, FiveInAMinute,
        "cache fill runs for longer than max_wait, so callers that wait for the value may time out: raise \
         max_wait, or speed up the fill";
    FillNotFound: WARN, FiveInAMinute,
        "cache value missing after its fill: the value was computed, but a later lookup did not find it. \
         Check that the `fill` callback writes the cache entry that `look_up` reads";

    // Graceful shutdown.
    ServerDropped: WARN, Unlimited,
        "server dropped by serve_until: the server's graceful shutdown did not finish in time. End open \
         streams at Locker::shutting_down, and pass the StopSignal to the server's graceful shutdown";
    DrainWaitsForWork: INFO, FiveInAMinute,
        "shutting down: drain waits for the work that holds this lock to finish";
    DrainWaitsForRelease: INFO, FiveInAMinute,
        "shutting down: drain waits until the store confirms that this lock is released";
    UsedAfterDrain: WARN, FiveInAMinute,
        "lock not released by drain (graceful shutdown): the work that holds the lock did not stop at the \
         timeout. Raise the shutdown timeout, or make the work cancellable with HeldLock::run";
}

/// The sentence that follows the text of [`Event::Lost`], and explains its `reason` field.
pub(super) fn cause_of_loss(reason: LostReason) -> &'static str {
    match reason {
        LostReason::Expired => "The TTL ran out before a renewal: check whether the process was paused",
        LostReason::Deleted => {
            "The key vanished from the store: check for a restart, eviction or deletion, including a flush"
        }
        LostReason::TakenOver => "Another holder has the lock now: check for duplicate work",
        LostReason::Unconfirmed => "The store confirmed no renewal in time: check that it is reachable",
        LostReason::MaxHold => "The work exceeded its time limit: look for a slow call, or raise max_hold",
        LostReason::Drained => "The work outlasted the shutdown timeout: raise that timeout to let it finish",
        LostReason::Released => "The lock was released before its work had ended",
    }
}
