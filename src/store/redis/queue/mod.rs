//! The queue of waiting processes, which makes Redis grant a lock in order of arrival.
//!
//! An acquire attempt that finds the lock held adds its token to a queue, stored under a separate
//! key (`scripts/queue.lua`). While the queue is not empty, a release *offers* the lock to the
//! longest waiter by writing that waiter's token into the lock's key with a short TTL. The waiter's
//! next attempt finds its own token there, and accepts the offer by setting the full TTL.
//! Occasionally, a release leaves the lock free for a moment instead, so that clients that do not
//! use the queue are not starved.
//!
//! **An offer alone starts no work:** the waiter's own attempt must succeed first, so a lost or outdated
//! entry costs only the order. The queue's scripts write the lock's key, though, so exclusion depends on
//! them as much as on the other scripts.
//!
//! If Redis or a proxy rejects a queue script, the store falls back to the *plain* script, which performs
//! the same operation without the queue. The store does the same during an [`overload`] or a stall, and
//! always if the user has [turned the queue off](super::RedisStore::without_queue). The waiters of a
//! [slow](slowness) process poll before they join the queue.

mod overload;
mod slowness;

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use self::overload::Overload;
use self::slowness::{Slowness, Timing};
use super::commands::{self, number, span, token};
use super::connection::capability::Capability;
use super::connection::link::Reply;
use super::protocol::classify::is_split;
use super::routing::router::Router;
use crate::clock::{Clock, Moment};
use crate::key::{LockKey, slot};
use crate::log;
use crate::store::queue::{PassOn, QueueEntry, Suspension};
use crate::store::{Attempt, Evidence, Owned, OwnerToken, StoreError, StoreErrorKind};

/// How long a released lock stays reserved for the next waiting process. `acquire` adds three round
/// trips to this value. If that process has died, the other waiters are delayed until the
/// reservation expires.
const OFFER_LIFETIME: Duration = Duration::from_millis(50);
/// After Redis or a proxy refused a queue script, the store uses the scripts without a queue for
/// this long. Trying more often is costly, because a proxy may close the connection each time.
const AVOID_QUEUE_FOR: Duration = Duration::from_secs(30);
/// How many seconds a key counts as contended after another process was seen holding or waiting for
/// it. Acquiring a contended key skips `SET NX` and goes straight to the queue script. If the
/// contention ends sooner, the only cost is a script where a `SET` would have been enough.
const CONTENDED_FOR_SECS: u32 = 30;
/// The number of buckets in which contention is recorded. A key's hash slot selects its bucket, so
/// the table takes 4 KB however many keys there are.
const BUCKETS: usize = 1024;

/// What a store has learned about the queues in Redis: whether the server accepts the queue
/// scripts, and which keys other processes compete for.
pub(super) struct Queue {
    /// Whether the user has chosen a store without a queue. All its waiters poll.
    is_off: bool,
    scripts: Capability,
    /// The [`Moment`] until which the queue scripts are not sent, because one failed. Zero if they
    /// are not avoided.
    avoided_until: AtomicU64,
    overload: Overload,
    slowness: Slowness,
    doubt: Mutex<Option<UnexplainedFailure>>,
    has_plain_won: AtomicBool,
    has_logged: AtomicBool,
    /// The round-trip time to Redis, in nanoseconds. The longer it is, the longer Redis must
    /// reserve a released lock for this process. Every attempt that finds its lock held overwrites
    /// the value, so that it follows increases in latency.
    round_trip: AtomicU64,
    /// For each bucket of keys, the time (in seconds) until which those keys count as contended.
    /// The extra last element is the latest of these deadlines. It gives `is_contended` a fast
    /// path: if even that deadline has passed, there is no need to hash the key.
    contended: [AtomicU32; BUCKETS + 1],
}

/// A queue script failure whose cause is not yet known: either a proxy rejects queue scripts, or
/// the server that owns `slot` is down. `note_plain` decides later, based on whether a script
/// without the queue works on the same slot. Once any queue script has succeeded, the proxy is
/// ruled out and failures are no longer recorded.
struct UnexplainedFailure {
    slot: u16,
    error: StoreError,
}

/// Tells the caller that the queue script failed, and that it has to send the plain script, which
/// does not use the queue.
pub(super) struct Refused {
    /// Whether Redis may have executed the queue script despite the error.
    pub(super) was_sent: bool,
}

impl Default for Queue {
    fn default() -> Self {
        Self {
            is_off: false,
            scripts: Capability::default(),
            avoided_until: 0.into(),
            overload: Overload::default(),
            slowness: Slowness::default(),
            doubt: Mutex::default(),
            has_plain_won: false.into(),
            has_logged: false.into(),
            round_trip: 0.into(),
            contended: [const { AtomicU32::new(0) }; BUCKETS + 1],
        }
    }
}

fn second(now: Moment) -> u32 {
    u32::try_from(now.since(Moment::ORIGIN).as_secs()).unwrap_or(u32::MAX)
}

impl Queue {
    pub(super) fn off() -> Self {
        Self { is_off: true, ..Self::default() }
    }

    pub(super) fn is_off(&self) -> bool {
        self.is_off
    }

    /// Whether the user wants the queue, and Redis accepts its scripts as far as the store knows.
    fn is_used(&self) -> bool {
        let until = self.avoided_until.load(Ordering::Relaxed);
        !self.is_off && (until == 0 || Clock::system().now() >= Moment(until))
    }

    /// Returns the parameters for a release through the queue, or `None` if the release must use
    /// the plain script. During a suspension, only a token that has an entry uses the queue, to
    /// remove that entry.
    pub(super) fn pass_on<'a>(&self, owned: Owned<'a>) -> Option<&'a PassOn> {
        owned.pass_on.filter(|pass_on| self.is_used() && (pass_on.is_queued || !self.is_suspended()))
    }

    /// Returns the parameters for an attempt through the queue, or `None` if the attempt must use
    /// the plain script.
    ///
    /// During a suspension, a request that has an entry removes it with one more queue script.
    /// Otherwise other processes would offer the lock to that entry after its request has ended.
    pub(super) fn entry(&self, attempt: &Attempt<'_>) -> Option<QueueEntry> {
        let waiter = *attempt.waiter.filter(|_| self.is_used())?;
        if self.is_suspended() {
            waiter.is_queued.then_some(QueueEntry { left: Duration::ZERO, ..waiter })
        } else {
            Some(waiter)
        }
    }

    /// Whether the attempt is only a poll, because the queue is off or this process is slow. A token that may
    /// already be in the store needs a script instead, which sets the whole TTL.
    pub(super) fn polls(&self, attempt: &Attempt<'_>, now: Moment) -> bool {
        let waiter = attempt.waiter.filter(|waiter| waiter.is_unknown_to_store);
        waiter.is_some_and(|waiter| self.is_off || self.slowness.polls(waiter, now))
    }

    /// What the refusal of a `SET` tells its caller about waiting.
    pub(super) fn suspension_after_set(&self, is_poll: bool) -> Option<Suspension> {
        if self.is_off { Some(Suspension::Off) } else { is_poll.then_some(Suspension::SlowProcess) }
    }

    /// What the refusal of a script tells its caller about waiting. If the queue is off, this does not depend
    /// on `attempt.waiter`: a key that a call tries ahead of its turn has none, and is awaited afterwards.
    pub(super) fn suspension(&self, attempt: &Attempt<'_>) -> Option<Suspension> {
        if self.is_off {
            return Some(Suspension::Off);
        }
        let is_confirmed = || self.overload.is_confirmed(Clock::system().now());
        let is_suspended = attempt.waiter.is_some() && self.is_suspended();
        is_suspended.then(|| if is_confirmed() { Suspension::Overload } else { Suspension::Stall })
    }

    fn is_suspended(&self) -> bool {
        self.overload.is_active(|| Clock::system().now())
    }

    /// Records the result of an acquire script that was sent at `sent`.
    pub(super) fn note_result(
        &self,
        attempt: &Attempt<'_>,
        result: &Result<Reply, StoreError>,
        sent: Moment,
    ) {
        let reply = match result {
            Ok(reply) => reply,
            Err(error) => return self.note_error(attempt, error),
        };
        let took = self.note_reply(reply, sent);
        if reply.is_refusal() {
            self.note_held(attempt, reply, took);
        }
    }

    /// Records the reply to any attempt that was sent at `sent`, and returns how long it took.
    pub(super) fn note_reply(&self, reply: &Reply, sent: Moment) -> Duration {
        let (latency, now) = (&reply.link.server.latency, Clock::system().now());
        latency.note(sent, now);
        let timing = Timing { took: now.since(sent), network: latency.fastest() };
        self.overload.note_reply(timing);
        self.slowness.note_reply(timing, now);
        timing.took
    }

    /// Records a timeout as a sign of a stall or an overload. A cluster node that hangs while the
    /// others work is no such sign, or the keys of all nodes would lose their order until it is
    /// replaced.
    #[cold]
    pub(super) fn note_error(&self, attempt: &Attempt<'_>, error: &StoreError) {
        let is_silent = error.kind() == StoreErrorKind::Timeout && error.evidence() != Evidence::KeyOnly;
        if is_silent && attempt.waiter.is_some() {
            self.overload.note_timeout(attempt.key.whole(), attempt.timeout, Clock::system().now());
        }
    }

    /// Whether other processes are probably waiting for `key`. If so, the caller skips `SET NX` and
    /// sends the queue script. `SET NX` would either fail and waste a round trip, or find the lock
    /// briefly free and take it ahead of the waiters.
    pub(super) fn is_contended(&self, key: &LockKey, now: Moment) -> bool {
        let is_marked = |bucket: usize| second(now) < self.contended[bucket].load(Ordering::Relaxed);
        is_marked(BUCKETS) && is_marked(usize::from(slot(key.as_bytes())) % BUCKETS)
    }

    pub(super) fn note_contention(&self, key: &LockKey) {
        let until = second(Clock::system().now()).saturating_add(CONTENDED_FOR_SECS);
        for bucket in [usize::from(slot(key.as_bytes())) % BUCKETS, BUCKETS] {
            self.contended[bucket].store(until, Ordering::Relaxed);
        }
    }

    /// Records that a waiter's attempt found its key held: the key counts as contended, and `took`
    /// becomes the estimate of a round trip.
    pub(super) fn note_held(&self, attempt: &Attempt<'_>, reply: &Reply, took: Duration) {
        // Without a queue, there is no offer to time, and no order to suspend.
        let Some(waiter) = attempt.waiter.filter(|_| !self.is_off) else { return };
        self.note_contention(attempt.key);
        let network = reply.link.server.latency.fastest();
        self.overload.note_refusal(
            attempt.key.whole(),
            waiter,
            Timing { took, network },
            Clock::system().now(),
        );
        // The slow replies of an overload would make offers last for up to 2 s. An offer to a
        // request that has ended would then block its key long after the overload.
        let round_trip = if self.overload.is_suspected() { network } else { took };
        self.round_trip.store((Moment::ORIGIN + round_trip).0, Ordering::Relaxed);
    }

    /// Tries to acquire a lock with the queue script, and joins the wait queue if the lock is held.
    /// `places` contains the lock's key, or one key per place for a semaphore. Returns `None` if
    /// the script was rejected, in which case the caller must retry without the queue.
    pub(super) async fn acquire(
        &self,
        router: &Router,
        attempt: &Attempt<'_>,
        waiter: &QueueEntry,
        places: &[LockKey],
        limit: Duration,
    ) -> Option<Result<Reply, StoreError>> {
        // `offer` is how long Redis will keep a released lock reserved for this process. It must
        // last until this process has learned of the release and its next attempt has reached
        // Redis. Three round trips cover both, with some margin.
        let offer = OFFER_LIFETIME + Duration::from_nanos(self.round_trip.load(Ordering::Relaxed)) * 3;
        let args = [
            token(attempt.token),
            span(attempt.ttl),
            number(attempt.key.place_number()),
            span(waiter.waited),
            span(waiter.left),
            span(offer),
            span(waiter.interval),
        ];
        let sent = Clock::system().now();
        let result = router.run(attempt.key, limit, &commands::acquire_queued(attempt, places, &args)).await;
        self.note_result(attempt, &result, sent);
        self.unless_refused(attempt.key, result).ok()
    }

    /// Checks whether Redis or a proxy rejected a queue script. If so, returns `Err(Refused)`, and
    /// the caller must retry without the queue. Any other reply or error is returned as
    /// `Ok(result)`.
    pub(super) fn unless_refused(
        &self,
        key: &LockKey,
        result: Result<Reply, StoreError>,
    ) -> Result<Result<Reply, StoreError>, Refused> {
        match result {
            Ok(_) => {
                self.scripts.worked();
                Ok(result)
            }
            Err(error) => self.failed(key, error).map(Err),
        }
    }

    #[cold]
    fn failed(&self, key: &LockKey, error: StoreError) -> Result<StoreError, Refused> {
        use StoreErrorKind::{Connect, Moved, NoPermission, Server, Timeout};
        let refused = Refused { was_sent: error.is_unresolved() };
        // Redis refused the script because the cluster is moving the slot, and the lock's key and
        // the queue's key are on two different nodes. The condition ends with the migration and
        // does not affect other slots, so the store does not avoid the queue.
        if is_split(&error) {
            return Err(refused);
        }
        let kind = error.kind();
        let is_script_error = kind == Server && error.to_string().contains("script");
        if matches!(kind, NoPermission | Moved) || is_script_error {
            self.avoid();
            self.log_refusal(&error);
            return Err(refused);
        }
        // If no queue script has succeeded yet, this error, disconnect or timeout is ambiguous: a
        // proxy may be rejecting queue scripts, or the server behind the proxy may be down. Avoid
        // the queue, so that the next script for this slot is a plain (non-queue) one. `note_plain`
        // uses that script's result to tell the two causes apart.
        let is_unanswered = matches!(kind, Connect | Timeout) && refused.was_sent;
        if !self.scripts.has_worked() && (kind == Server || is_unanswered) {
            self.avoid();
            *self.doubt.lock() =
                Some(UnexplainedFailure { slot: slot(key.as_bytes()), error: error.clone() });
        }
        if kind == Server { Err(refused) } else { Ok(error) }
    }

    /// Decides whether to resume the queue after a queue script failed for an unknown reason.
    /// `result` comes from a later plain (non-queue) script, and is ignored unless `key` is in the
    /// same hash slot as the failed script's key.
    ///
    /// If the plain script also failed, the server was at fault, so the queue is resumed. If it
    /// succeeded, either a proxy rejects queue scripts or the server has just recovered. The first
    /// time this happens, the store assumes a recovery and resumes the queue. After that, it blames
    /// the proxy and keeps avoiding the queue.
    pub(super) fn note_plain(&self, key: &LockKey, result: &Result<Reply, StoreError>) {
        let Some(doubt) = self.doubt.lock().take_if(|doubt| doubt.slot == slot(key.as_bytes())) else {
            return;
        };
        if result.is_ok() && self.has_plain_won.swap(true, Ordering::Relaxed) {
            self.log_refusal(&doubt.error);
        } else {
            self.avoided_until.store(0, Ordering::Relaxed);
        }
    }

    fn avoid(&self) {
        self.avoided_until.store((Clock::system().now() + AVOID_QUEUE_FOR).0, Ordering::Relaxed);
    }

    fn log_refusal(&self, error: &StoreError) {
        if !self.has_logged.swap(true, Ordering::Relaxed) {
            let error = error.to_string();
            log::write(move || {
                tracing::info!(
                    error,
                    "lock queue not used for 30 s, because Redis or a proxy rejected its script: \
                     locks still work, but waiters may run out of order"
                )
            });
        }
    }
}

/// Builds the arguments of `release_queued.lua`, the script that releases a lock through the queue.
/// `next` is the token and TTL of a request in this process to which the lock may be handed over.
pub(super) fn release_args<'a>(
    owned: Owned<'a>,
    pass_on: &PassOn,
    next: Option<(&'a OwnerToken, Duration)>,
) -> commands::Args<'a> {
    // 5 ms and 500 ms are the defaults in `release_queued.lua`. Nearly every release uses them, so
    // they are left out: each argument costs time in the client and in Redis.
    let is_usual = pass_on.pause.as_millis() == 5 && pass_on.pause_after == Duration::from_millis(500);
    if is_usual && next.is_none() && owned.key.place_number() == 1 {
        return [token(owned.token), None, None, None, None, None, None];
    }
    [
        token(owned.token),
        number(owned.key.place_number()),
        span(pass_on.pause),
        span(pass_on.pause_after),
        next.and_then(|(next, _)| token(next)),
        next.and_then(|(_, ttl)| span(ttl)),
        next.and_then(|_| span(pass_on.next_waited)),
    ]
}

#[cfg(test)]
mod tests {
    use redis::parse_redis_value;

    use super::*;
    use crate::store::redis::protocol::classify::refusal;

    #[test]
    fn lua_script_error_disables_the_redis_wait_queue_but_a_proxy_error_does_not() {
        for (reply, is_used) in [("ERR Error running script", false), ("ERR upstream failure", true)] {
            let queue = Queue::default();
            queue.scripts.worked();
            let error = refusal(&parse_redis_value(format!("-{reply}\r\n").as_bytes()).unwrap()).unwrap();
            assert!(queue.unless_refused(&LockKey::new("k").unwrap(), Err(error)).is_err());
            assert_eq!(queue.is_used(), is_used, "{reply}");
        }
    }
}
