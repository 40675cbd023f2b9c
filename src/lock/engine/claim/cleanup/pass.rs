//! Sends the releases of a [`Cleanup`], and decides when to retry or give up.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::{Cleanup, End, give_back, rest};
use crate::clock::Moment;
use crate::key::LockKey;
use crate::lock::backoff::Backoff;
use crate::lock::engine::Engine;
use crate::lock::engine::outage::{MeteredStore, PROBE_EVERY};
use crate::lock::engine::table::{Presence, Traces};
use crate::store::queue::PassOn;
use crate::store::{Attempt, Owned, Release, StoreError, Unanswered};

/// The backoff after a failed release grows from `FIRST_RETRY` to `LAST_RETRY`. It starts short
/// because reconnecting fixes most errors. The cap ensures that the lock is freed within a second
/// of the store recovering, even after a long outage.
const FIRST_RETRY: Duration = Duration::from_millis(50);
const LAST_RETRY: Duration = Duration::from_millis(500);
/// The pause between releases while a delayed acquire command may still reach the store. If that
/// command does acquire the lock, the next release frees it within this time.
const REPEAT_EVERY: Duration = Duration::from_secs(1);
/// How long a graceful shutdown waits for a cleanup after the cleanup's first successful release. A
/// cleanup may keep repeating the release for a whole TTL, in case an acquire command from a closed
/// connection still arrives. A shutdown should not wait that long.
const DRAIN_WAITS: Duration = Duration::from_secs(5);
/// How long a cleanup keeps trying to mark a job as finished during a store outage. The marker is
/// the job's lock, which is reacquired if it has expired. The limit stops retries from piling up.
const LONGEST_OUTAGE: Duration = Duration::from_hours(1);

/// What a pass knows about its token before it deals with delayed attempts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Token {
    MayBeStored,
    /// The lock must stay held, and has a new token.
    Replaced,
}

/// A single pass at removing a token from the store, based on a snapshot of the token's state taken
/// at the start of the pass.
pub(super) struct Pass<'a> {
    cleanup: &'a Cleanup,
    store: &'a dyn MeteredStore,
    pub(super) traces: Traces,
    /// The deadline for retries. By this time, the token will have expired on its own.
    give_up_at: Moment,
    /// `Some` if the token is probably in the store, or if its lock must stay held. The backlog
    /// counts such cleanups through this `Arc`. When too many cleanups are stuck on a dead cluster
    /// node, those with `None` give up first.
    stored: Option<Arc<()>>,
}

impl<'a> Pass<'a> {
    pub(super) fn new(
        cleanup: &'a Cleanup,
        store: &'a dyn MeteredStore,
        traces: Traces,
        started: Moment,
    ) -> Self {
        let mut give_up_at = traces.stored_until.get().map_or(started, |until| until.max(started));
        if traces.may_arrive || traces.is_in_flight {
            give_up_at = give_up_at.max(started + cleanup.ttl);
        }
        if let Some(until) = cleanup.cooldown_end {
            give_up_at = give_up_at.max(until.min(started + LONGEST_OUTAGE));
        }
        let is_stored = traces.is_stored() || cleanup.cooldown_end.is_some();
        let stored = is_stored.then(|| cleanup.engine.background.backlog().count_stored_token());
        Self { cleanup, store, traces, give_up_at, stored }
    }

    fn may_arrive(&self) -> bool {
        self.traces.may_arrive || self.traces.is_in_flight
    }

    /// Removes the token from every key that may contain it, and returns the first error.
    pub(super) async fn run(&self, end: End) -> Result<(), StoreError> {
        if end == End::Forbidden {
            // The release failed with a permission error, so an immediate retry is pointless. Wait
            // until the periodic health probe finds that the permission has been granted, or until
            // the cleanup's deadline.
            self.pause(PROBE_EVERY).await;
            if let Some(error) = self.cleanup.engine.availability.forbidden_command() {
                return Err(error);
            }
        }
        let Cleanup { engine, token_state, .. } = self.cleanup;
        // Only `RedisStore` has a monitor, and notes the attempts that it has sent.
        let was_never_sent = engine.monitor.is_some()
            && token_state.unanswered.is_empty()
            && !token_state.unanswered.has_reached_redis();
        if self.traces.may_arrive && was_never_sent {
            engine.test_store(self.cleanup.key(), self.cleanup.command_timeout);
        }
        // A semaphore stores each place under its own key. If a delayed acquire command may still
        // arrive, it could take any place, so remove the token from all of the keys.
        let key = self.cleanup.key();
        let key = if self.may_arrive() && self.cleanup.wants_any_place { key.whole() } else { key };
        if key.has_limit() && self.store.has_queue() {
            return self.remove_from_all(key).await;
        }
        self.remove_from_each(&key.places()).await
    }

    fn owned<'k>(&'k self, key: &'k LockKey) -> Owned<'k> {
        let mut owned = Owned::new(key, &self.cleanup.token_state.token, self.cleanup.command_timeout);
        let pass_on = if self.traces.is_queued { &PassOn::LEAVE_QUEUE } else { &PassOn::CLEAN_UP };
        owned.pass_on = self.store.has_queue().then_some(pass_on);
        owned
    }

    /// Removes the token from all places of `semaphore` with the commands of a single cleanup.
    ///
    /// A cleanup for each place can overload the store after a stall: its commands delay other
    /// attempts, which time out and need such cleanups too.
    ///
    /// The single cleanup has a price in two rare cases. Both can block a place until its TTL ends:
    ///
    /// - If a place must stay held, the other places are released only after the reply to its
    ///   handover. A place that a late attempt has taken stays blocked while that reply is missing.
    /// - If place 1 is a key of another type without an expiry, a release that finds no token fails.
    ///   That error ends the repeated releases, so an attempt that arrives later keeps its place.
    async fn remove_from_all(&self, semaphore: &LockKey) -> Result<(), StoreError> {
        // A place that must stay held gets its new token first, or the release would free it.
        let held = self.cleanup.key();
        if let Some(until) = self.cleanup.cooldown_end
            && let Err(error) = self.retry_give_back(self.owned(held), Some(until)).await
        {
            let mut others = semaphore.places();
            others.retain(|place| place != held);
            return self.remove_from_each(&others).await.and(Err(error));
        }
        self.remove_token(Owned { is_any_place: true, ..self.owned(semaphore) }, Token::MayBeStored).await
    }

    async fn remove_from_each(&self, places: &[LockKey]) -> Result<(), StoreError> {
        join_all(places.iter().map(|place| self.remove_from(place))).await.into_iter().collect()
    }

    async fn remove_from(&self, place: &LockKey) -> Result<(), StoreError> {
        let owned = self.owned(place);
        if let Some(giver) = &self.traces.giver {
            // Remove the previous holder's (the giver's) token first. Its handover command got no
            // reply, and could still arrive and write our token. Once the giver's token is gone,
            // that command can no longer succeed.
            self.retry_give_back(Owned { token: &giver.token, ..owned }, None).await?;
        }
        // A cooldown replaces our token with one that expires at its end. The releases below match only the
        // old token, so they leave the lock in place. For a semaphore, only the place that the work held has
        // the cooldown.
        if let Some(until) = self.cleanup.cooldown_end.filter(|_| place == self.cleanup.key()) {
            self.retry_give_back(owned, Some(until)).await?;
            return self.remove_token(owned, Token::Replaced).await;
        }
        self.remove_token(owned, Token::MayBeStored).await
    }

    /// Returns when the token is gone, and no delayed command can store it again.
    async fn remove_token(&self, owned: Owned<'_>, token: Token) -> Result<(), StoreError> {
        let mut is_gone = token == Token::Replaced;
        if self.may_arrive() {
            let is_outlasted = self.outlast_attempts(owned).await?;
            is_gone = is_gone || is_outlasted;
        }
        let has_traces = self.traces.may_hold_lock() || self.traces.is_queued;
        if is_gone || !has_traces { Ok(()) } else { self.retry_give_back(owned, None).await }
    }

    /// Waits until no delayed acquire command can reach the store any more. Returns `true` if the
    /// token is also known to be gone.
    async fn outlast_attempts(&self, owned: Owned<'_>) -> Result<bool, StoreError> {
        let mut repeated = pin!(self.repeat_release(owned));
        // An acquire attempt is still in flight. We cannot send a release behind it on the same
        // connection, because we learn which connection it used only when it ends. Until then, send
        // ordinary releases periodically.
        if self.traces.is_in_flight {
            return repeated.await.map(|()| true);
        }
        let unanswered = &self.cleanup.token_state.unanswered;
        // `store.clean_up` sends a release on the same connection as the unanswered attempt, so the
        // store executes the two in order. Give this release a long timeout: a reply proves that
        // the attempt is no longer in flight, which saves repeating ordinary releases for a whole
        // TTL.
        let patient =
            Owned { timeout: self.give_up_at.since(self.cleanup.now()).max(owned.timeout), ..owned };
        let mut in_order = pin!(self.cleanup.engine.store.clean_up(patient, unanswered));
        let result = match timeout(owned.timeout, &mut in_order).await {
            Ok(result) => result,
            Err(_) => tokio::select! {
                biased;
                result = in_order => result,
                ended = &mut repeated => return ended.map(|()| true),
            },
        };
        match result {
            Ok(release) => {
                let has_removed = self.count_removal(owned, release);
                // `Ok` does not prove that a release was sent: `RedisStore::clean_up` does nothing
                // if Redis answered every attempt. The token may be stored anyway. For example,
                // Redis grants the lock, but the request is cancelled before a custom store wrapper
                // returns that reply. Return `false` in this case, so that the caller sends an
                // ordinary release.
                let was_skipped =
                    unanswered.is_empty() && (unanswered.has_reached_redis() || self.traces.is_queued);
                Ok(has_removed || !was_skipped && !self.traces.is_stored())
            }
            // The original connection is closed, or a proxy timed out waiting for the server. Fall
            // back to periodic releases.
            Err(_) => repeated.await.map(|()| true),
        }
    }

    /// Sends a release periodically until the lock's TTL has passed.
    async fn repeat_release(&self, owned: Owned<'_>) -> Result<(), StoreError> {
        let mut first_answer = None;
        loop {
            self.retry_give_back(owned, None).await?;
            // The token is gone for now, so let the next request for the key proceed. Keep sending
            // releases in case a delayed acquire command writes the token again.
            self.cleanup.report(Presence::AwaitingExpiry);
            let now = self.cleanup.now();
            if now >= *first_answer.get_or_insert(now) + DRAIN_WAITS {
                drop(self.cleanup.token_state.take_task());
            }
            if self.gives_up() {
                return Ok(());
            }
            self.pause(REPEAT_EVERY).await;
        }
    }

    /// Retries [`give_back`] until it succeeds, the error is permanent, or the cleanup gives up.
    async fn retry_give_back(
        &self,
        owned: Owned<'_>,
        cooldown_end: Option<Moment>,
    ) -> Result<(), StoreError> {
        let mut backoff = Backoff::new(FIRST_RETRY, LAST_RETRY, self.cleanup.token_state.token.seed());
        loop {
            let result = match give_back(self.store, owned, cooldown_end, self.cleanup.now()).await {
                Ok(Release::Missing) => self.restore_cooldown(owned, cooldown_end).await,
                result => result,
            };
            if let Err(error) = &result
                && self.traces.may_arrive
            {
                self.cleanup.engine.note_silence(error, owned.timeout);
            }
            match result {
                Ok(release) => {
                    self.count_removal(owned, release);
                    return Ok(());
                }
                Err(error) if !error.kind().is_retryable_release() || self.gives_up() => return Err(error),
                Err(error) => {
                    if error.kind().is_failure_to_connect() {
                        self.cleanup
                            .engine
                            .table
                            .removal_has_no_connection(&self.cleanup.id, self.cleanup.now());
                    }
                    self.pause(backoff.next_delay()).await;
                }
            }
        }
    }

    /// Reacquires a finished job's lock if it expired during an outage, so that the job does not
    /// run twice.
    async fn restore_cooldown(
        &self,
        owned: Owned<'_>,
        cooldown_end: Option<Moment>,
    ) -> Result<Release, StoreError> {
        if let Some(rest) = rest(cooldown_end, self.cleanup.now()) {
            let finished = owned.token.finished();
            let unanswered = Unanswered::new();
            self.store.acquire(Attempt::new(owned.key, &finished, rest, owned.timeout, &unanswered)).await?;
        }
        Ok(Release::Missing)
    }

    /// Returns whether the reply `release` shows that our token was removed. Also logs and counts
    /// the removal, at most once per cleanup. A token that only waited in the store's queue,
    /// without holding the lock, is not counted.
    fn count_removal(&self, owned: Owned<'_>, release: Release) -> bool {
        let Cleanup { token_state, metrics, was_removed, .. } = self.cleanup;
        let is_removal = release.has_ended_lock() && *owned.token == token_state.token;
        if is_removal {
            let is_first = !was_removed.swap(true, Ordering::Relaxed);
            if is_first && self.traces.may_hold_lock() {
                metrics.log().debug(
                    owned.key,
                    format_args!("lock cleaned up in the background after its request ended"),
                );
                metrics.cleaned_up(self.cleanup.key(), &Ok(release));
            }
        }
        is_removal
    }

    /// Sleeps for `pause`, and then for as long as the store is known to be down. During an outage,
    /// the health probe tests the store, so retries would only add load.
    async fn pause(&self, pause: Duration) {
        sleep(pause).await;
        let cleanup = self.cleanup;
        while cleanup.now() < self.give_up_at
            && cleanup.engine.availability.fails_fast(cleanup.now()).is_some()
        {
            sleep(PROBE_EVERY).await;
        }
    }

    /// Whether this cleanup should stop retrying, which normally happens at the `give_up_at` deadline.
    ///
    /// Cleanups stop early if thousands of them are stuck on a dead cluster node, delaying those
    /// for healthy nodes. Cleanups whose token was probably never stored give up first, and
    /// the others only if the backlog is still too large. If the whole store is down, there are no
    /// healthy nodes to make room for, so no cleanup stops early.
    fn gives_up(&self) -> bool {
        let Engine { background, availability, .. } = &*self.cleanup.engine;
        let backlog = background.backlog();
        let now = self.cleanup.now();
        let are_too_many =
            backlog.is_congested() && (self.stored.is_none() || backlog.has_many_stored_tokens());
        now >= self.give_up_at || are_too_many && availability.fails_fast(now).is_none()
    }
}
