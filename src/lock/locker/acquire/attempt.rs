//! Sends one attempt to acquire a lock.

use super::results::end_of;
use crate::clock::Moment;
use crate::error::AcquireError;
use crate::key::LockKey;
use crate::lock::engine::{AcquireOptions, Claim, LockContext};
use crate::lock::locker::holding::Holding;
use crate::lock::locker::wait::{RetryState, SHORTEST_INTERVAL};
use crate::store::queue::QueueEntry;
use crate::store::{Acquire, AcquirePlace, Attempt};

/// Sends the attempt that the claim's token state has begun, and records its end there. `number`
/// counts from 1.
///
/// Returns the result and the time of the reply. For an `at_most` semaphore, the result is the key
/// of the place that was granted.
pub(super) async fn send_attempt(
    claim: &Claim,
    options: &AcquireOptions,
    holding: &Holding<'_>,
    mut retry: Option<&mut RetryState>,
    number: u32,
    sent: Moment,
) -> (Result<Option<LockKey>, AcquireError>, Moment) {
    let LockContext { engine, settings, .. } = &*claim.context;
    let interval = retry.as_mut().map_or(SHORTEST_INTERVAL, |retry| retry.before_attempt());
    let waiter = (options.waits() && engine.store.has_queue()).then(|| QueueEntry {
        waited: sent.since(options.arrived),
        left: options.give_up_at.since(sent),
        interval,
        is_queued: retry.is_some_and(|retry| retry.position() > 0),
        is_unknown_to_store: number == 1 || !claim.token_state.traces().of_earlier_commands(),
        holds_a_lock: holding.has_ordinary_lock(),
    });
    let mut attempt = Attempt::new(
        claim.key(),
        claim.token(),
        settings.ttl(),
        settings.command_timeout(),
        &claim.token_state.unanswered,
    );
    attempt.number = number;
    attempt.waiter = waiter.as_ref();
    let mut place = None;
    let result = if claim.key().has_limit() {
        engine.store.acquire_place(attempt).await.map(|answer| match answer {
            AcquirePlace::Acquired(acquired) => {
                place = Some(acquired);
                Acquire::Acquired
            }
            AcquirePlace::Full(holder) => Acquire::Held(holder),
        })
    } else {
        engine.store.acquire(attempt).await
    };
    engine.note_answer(sent, result.as_ref(), settings.command_timeout());
    let result = match result {
        Ok(Acquire::Held(holder)) => Err(AcquireError::Contended(holder)),
        Ok(_) => Ok(place),
        Err(error) => Err(AcquireError::Store(error)),
    };
    let answered = engine.clock.now();
    claim.token_state.end_attempt(end_of(&result, answered + settings.ttl()));
    (result, answered)
}
