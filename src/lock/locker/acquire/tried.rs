//! Sends the first attempt for a key before the call has its earlier keys, so that free keys take
//! one round trip together.
//!
//! A key's *turn* comes when the call has acquired all earlier keys without waiting. Until then, the
//! key is only *tried*: it has a claim, but no hold and no metrics. In its turn, an ordinary
//! acquisition takes over the claim and the reply. If an earlier key has to wait instead, the claim
//! is dropped, and its cleanup removes the token. **A call therefore never keeps a key while it
//! waits for an earlier one,** which could deadlock.
//!
//! A key that is ahead of its turn joins no queue, and its claim waits for the reply. A busy key then
//! needs no cleanup. The cleanup of an unanswered attempt would send a script's whole source, 6 kB.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use parking_lot::Mutex;
use tokio::sync::oneshot::{Receiver, Sender};

use super::attempt::send_attempt;
use super::{Acquisition, Call};
use crate::clock::Moment;
use crate::error::AcquireError;
use crate::key::LockKey;
use crate::lock::engine::{AcquireOptions, Claim, LockContext, Next, Step};
use crate::lock::locker::Locker;
use crate::lock::work::Reference;

/// A grant that has waited this long for its turn is confirmed by another attempt. Only a hold
/// checks its key after a failover, so the hold must begin within the start delay of 0.5 s.
const CONFIRM_AFTER: Duration = Duration::from_millis(250);

/// A key whose first attempt is about to be sent.
pub(in crate::lock::locker) struct Tried<'a> {
    locker: &'a Locker,
    claim: Claim,
    options: AcquireOptions,
    /// Whether the call has all earlier keys already.
    is_first: bool,
}

/// A tried key whose first attempt has ended.
pub(super) struct Answered {
    claim: Claim,
    refusal: Option<AcquireError>,
    at: Moment,
}

impl<'a> Tried<'a> {
    /// Creates the claims for as many of `keys` as may be tried now, from the first one on.
    pub(in crate::lock::locker) fn batch<'k>(
        locker: &'a Locker,
        keys: impl Iterator<Item = &'k LockKey>,
        options: AcquireOptions,
    ) -> Vec<Self> {
        let LockContext { engine, metrics, .. } = &*locker.context;
        let (now, mut batch) = (options.since, Vec::new());
        // An ordinary acquisition would send no attempt either.
        if engine.refuses_caller()
            || engine.availability.fails_fast(now).is_some()
            || engine.background.backlog().is_crowded()
        {
            return batch;
        }
        locker.context.register_metrics();
        // A dropped claim passes the metrics of its context to its cleanup.
        let of_tried = Arc::new(LockContext { metrics: metrics.of_tried_key(), ..(*locker.context).clone() });
        // The call would have to wait for a key that is in the table. If it tried the later keys,
        // clients that retry such a call would keep those keys busy.
        for key in keys.take_while(|key| !engine.table.has(key)) {
            let Some(counted) = engine.tried_keys.admit(now) else { break };
            let (mut claim, next) =
                Claim::new(&locker.context, key.clone(), locker.new_token(), &options, now);
            if !matches!(next.step, Step::Attempt) {
                break;
            }
            claim.context = Arc::clone(&of_tried);
            claim.token_state.set_tried(Some(counted));
            batch.push(Self { locker, claim, options, is_first: batch.is_empty() });
        }
        batch
    }

    /// Sends the attempt, and finishes the acquisition after `turn` has received its message. Sends
    /// a message to `next_turn` if the key was acquired without waiting, and drops that sender as
    /// soon as the key has to wait.
    ///
    /// Returns `None` if the sender of `turn` was dropped. That drops `next_turn` immediately, so a late
    /// reply for this key does not delay the release of the later ones.
    pub(in crate::lock::locker) async fn acquire(
        self,
        turn: Receiver<()>,
        next_turn: Sender<()>,
        call: Call<'_>,
    ) -> Option<Result<Reference, AcquireError>> {
        let Self { locker, claim, options, is_first } = self;
        let (key, next_turn) = (claim.key().clone(), Mutex::new(Some(next_turn)));
        let end_batch = || drop(next_turn.lock().take());
        let in_turn = async {
            turn.await.inspect_err(|_| end_batch()).ok()?;
            Some(Acquisition::among_several(locker, &key, options, call))
        };
        let answered = async {
            // The background task has revoked the token if this thread has been blocked since `batch`.
            claim.token_state.begin_attempt()?;
            let of_attempt = if is_first { options } else { options.without_time() };
            let (result, at) = send_attempt(&claim, &of_attempt, &call.holding, None, 1, options.since).await;
            let refusal = result.inspect_err(|_| end_batch()).err();
            Some(Box::new(Answered { claim, refusal, at }))
        };
        let (acquisition, answered) = join(in_turn, answered).await;
        let mut finishing = pin!(acquisition?.finish(key, answered));
        let result = poll_fn(|cx| {
            let polled = finishing.as_mut().poll(cx);
            if polled.is_pending() {
                end_batch();
            }
            polled
        })
        .await;
        if let (Ok(_), Some(next_turn)) = (&result, next_turn.lock().take()) {
            let _has_receiver = next_turn.send(());
        }
        Some(result)
    }
}

impl Acquisition<'_> {
    /// Takes over a tried key in its turn. Returns its claim, its next step, and the current time.
    pub(super) fn take_over(&mut self, answered: Answered) -> (Claim, Next, Moment) {
        let Answered { mut claim, refusal, at } = answered;
        claim.context = Arc::clone(&self.locker.context);
        claim.token_state.set_tried(None);
        self.count_attempt();
        let engine = &self.context().engine;
        let (sent, now) = (self.options.since, engine.clock.now());
        let next = match refusal {
            // With the time of the reply, a refusal from before `max_wait` ended is not the last one.
            Some(error) => self.refused(&claim, error, sent, at),
            None if now.since(at) < CONFIRM_AFTER => Next { step: Step::Take { sent }, is_contended: false },
            None => engine.table.step(&claim.id, now),
        };
        (claim, next, now)
    }
}
