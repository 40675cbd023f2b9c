//! The queue of waiting processes, which makes Redis grant a lock in order of arrival.
//!
//! A refused attempt leaves an entry in a key beside the lock (`scripts/queue.lua`). A release does
//! not free the lock while there are entries: it *offers* it, by writing the oldest token into the
//! key with a short expiry. The waiter claims the offer with an ordinary attempt, which finds its own
//! token and sets the full ttl.
//!
//! **Safety never depends on the queue.** An offer grants nothing, and only the answer to an attempt
//! lets work start. If Redis or a proxy refuses a script with the queue's key, the plain one is sent.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use super::commands::{self, number, span, token};
use super::connection::link::Reply;
use super::connection::optional::Optional;
use super::protocol::classify::is_split;
use super::protocol::request::Request;
use super::routing::router::Router;
use crate::clock::{Clock, Moment};
use crate::key::{LockKey, slot};
use crate::log;
use crate::store::queue::{Turn, Waiter};
use crate::store::{Attempt, Owned, OwnerToken, StoreError, StoreErrorKind};

/// How long an offer lasts for a nearby waiter. A process that was killed delays the next one by this.
const OFFER: Duration = Duration::from_millis(50);
/// After a refusal, the queue is not used for this time.
const AVOID: Duration = Duration::from_secs(30);
/// For how many seconds a key counts as contended.
const CONTENDED: u32 = 30;
const BUCKETS: usize = 1024;

/// What a store has learnt about the queues.
pub(super) struct Queue {
    scripts: Optional,
    has_released: AtomicBool,
    avoided_until: AtomicU64,
    /// Of the connection that has answered last, in nanoseconds.
    round_trip: AtomicU64,
    /// Until which second keys count as contended, by their slots. The last one stands for all keys.
    contended: [AtomicU32; BUCKETS + 1],
}

impl Default for Queue {
    fn default() -> Self {
        let contended = [const { AtomicU32::new(0) }; BUCKETS + 1];
        let (scripts, has_released) = Default::default();
        Self { scripts, has_released, avoided_until: 0.into(), round_trip: 0.into(), contended }
    }
}

fn second(now: Moment) -> u32 {
    u32::try_from(now.since(Moment(0)).as_secs()).unwrap_or(u32::MAX)
}

impl Queue {
    pub(super) fn is_used(&self) -> bool {
        let until = self.avoided_until.load(Ordering::Relaxed);
        until == 0 || Clock::system().now() >= Moment(until)
    }

    /// Whether other processes may wait for `key`. Then the first attempt is the script too: it saves
    /// a round trip, and `SET NX` would pass them while the lock is left to other rivals.
    pub(super) fn is_expected(&self, key: &LockKey, now: Moment) -> bool {
        let is_contended = |bucket: usize| second(now) < self.contended[bucket].load(Ordering::Relaxed);
        is_contended(BUCKETS) && is_contended(usize::from(slot(key.as_bytes())) % BUCKETS)
    }

    pub(super) fn note_contention(&self, key: &LockKey, reply: &Reply) {
        let until = second(Clock::system().now()).saturating_add(CONTENDED);
        for bucket in [usize::from(slot(key.as_bytes())) % BUCKETS, BUCKETS] {
            self.contended[bucket].store(until, Ordering::Relaxed);
        }
        self.round_trip.store((Moment(0) + reply.link.round_trip()).0, Ordering::Relaxed);
    }

    /// Sends an attempt for one of `places`. `None` if the plain script has to be sent instead.
    pub(super) async fn acquire(
        &self,
        router: &Router,
        (attempt, waiter): (&Attempt<'_>, Waiter),
        places: &[LockKey],
        limit: Duration,
    ) -> Option<Result<Reply, StoreError>> {
        // The report, the attempt and some margin.
        let offer = OFFER + Duration::from_nanos(self.round_trip.load(Ordering::Relaxed)) * 3;
        let args = [
            token(attempt.token),
            span(attempt.ttl),
            number(attempt.key.place_number()),
            span(waiter.waited),
            span(waiter.left),
            span(offer),
            span(waiter.step),
        ];
        let result = router.run(attempt.key, limit, &commands::acquire_queued(attempt, places, &args)).await;
        self.unless_refused(result)
    }

    /// Releases a lock, or hands it over if no other process is ahead.
    pub(super) fn release<'a>(&self, key: &'a LockKey, args: &'a commands::Args<'a>) -> Request<'a> {
        let mut request = commands::release_queued(key, args);
        // Saves the round trip for an unknown script. The script is long, so those that follow at once rely on it.
        request.in_full =
            !self.has_released.load(Ordering::Relaxed) && !self.has_released.swap(true, Ordering::Relaxed);
        request
    }

    /// `None` if the plain script has to be sent instead.
    pub(super) fn unless_refused(
        &self,
        result: Result<Reply, StoreError>,
    ) -> Option<Result<Reply, StoreError>> {
        match result {
            Ok(_) => {
                self.scripts.worked();
                Some(result)
            }
            Err(error) => self.failed(error).map(Err),
        }
    }

    #[cold]
    fn failed(&self, error: StoreError) -> Option<StoreError> {
        use StoreErrorKind::{Connect, Moved, NoPermission, Server, Timeout};
        let is_answered = match error.kind() {
            // Only this key is affected, and only while its slot moves.
            _ if is_split(&error) => return error.is_unresolved().then_some(error),
            NoPermission | Server | Moved => true,
            // A proxy can also refuse a command by closing the connection, or by not answering.
            Connect | Timeout if error.is_unresolved() && !self.scripts.has_worked() => false,
            _ => return Some(error),
        };
        if self.avoided_until.swap((Clock::system().now() + AVOID).0, Ordering::Relaxed) == 0 {
            let error = error.to_string();
            log::write(move || {
                tracing::info!(error, "lock queue not used for 30 s: processes are served in any order")
            });
        }
        (!is_answered).then_some(error)
    }
}

/// The arguments of `release_queued.lua`.
pub(super) fn release_args<'a>(
    owned: Owned<'a>,
    turn: &Turn,
    next: Option<(&'a OwnerToken, Duration)>,
) -> commands::Args<'a> {
    // The defaults of the script. Nearly each release has them, and each argument costs both sides time.
    let is_usual = turn.pause.as_millis() == 5 && turn.pause_after == Duration::from_millis(500);
    if is_usual && next.is_none() && owned.key.place_number() == 1 {
        return [token(owned.token), None, None, None, None, None, None];
    }
    [
        token(owned.token),
        number(owned.key.place_number()),
        span(turn.pause),
        span(turn.pause_after),
        next.and_then(|(next, _)| token(next)),
        next.and_then(|(_, ttl)| span(ttl)),
        next.and_then(|_| span(turn.next_waited)),
    ]
}
