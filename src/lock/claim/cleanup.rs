//! Removes the token of a finished or cancelled request from the store, in the background.
//!
//! **The release is retried until the token is gone and no in-flight command can write it again, or
//! until the lock's TTL has passed.** A normal release that failed or got no reply is retried in
//! the same way.
//!
//! An acquire command that got no reply can still reach the server after a release, because the
//! kernel or a proxy may deliver buffered data even after the connection is closed. Only a release
//! on the same connection is guaranteed to run after the acquire command. The cleanup sends such a
//! release and, while waiting for the reply, also sends ordinary releases periodically.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{OptionFuture, join_all};
use tokio::time::{sleep, timeout};

use super::End;
use crate::clock::Moment;
use crate::key::LockKey;
use crate::lock::backoff::Backoff;
use crate::lock::engine::Engine;
use crate::lock::outage::{MeteredStore, PROBE_EVERY};
use crate::lock::table::{Abandoned, AcquireOptions, ClaimId, Presence, TokenState, Traces};
use crate::store::queue::PassOn;
use crate::store::{Attempt, Owned, Release, StoreError, Unanswered};
use crate::telemetry::LockMetrics;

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
/// The shortest remaining time for which a lock is worth keeping. Redis cannot set an expiry of
/// less than 1 ms.
const SHORTEST_REST: Duration = Duration::from_millis(1);
/// How long a cleanup keeps trying to mark a job as finished during a store outage. The marker is
/// the job's lock, which is reacquired if it has expired. The limit stops retries from piling up.
const LONGEST_OUTAGE: Duration = Duration::from_secs(3600);

/// A background operation that removes one token from the store. Dropping the `Cleanup` deletes the
/// token's table entry.
pub(super) struct Cleanup {
    engine: Arc<Engine>,
    metrics: LockMetrics,
    id: ClaimId,
    token_state: Arc<TokenState>,
    /// Whether the request would accept any free semaphore place, as opposed to one specific
    /// place.
    wants_any_place: bool,
    /// The time until which the lock must stay held after its work ends, for example to mark a job
    /// as finished. See [`give_back`].
    kept_until: Option<Moment>,
    ttl: Duration,
    command_timeout: Duration,
    /// Whether a release has already removed the token. Prevents the metrics from counting the
    /// removal twice.
    was_removed: AtomicBool,
}

/// A single pass at removing a token from the store, based on a snapshot of the token's state taken
/// at the start of the pass.
struct Pass<'a> {
    cleanup: &'a Cleanup,
    store: &'a dyn MeteredStore,
    traces: Traces,
    /// The deadline for retries. By this time, the token will have expired on its own.
    give_up: Moment,
    /// `Some` if the token is probably in the store, or if its lock must stay held. The backlog
    /// counts such cleanups through this `Arc`. When too many cleanups are stuck on a dead cluster
    /// node, those with `None` give up first.
    stored: Option<Arc<()>>,
}

impl Cleanup {
    /// Creates a cleanup for a token that its request no longer uses. The cleanup reports its
    /// metrics under the lock name in `options`, even if `metrics` has another name.
    #[cold]
    pub(super) fn new(
        engine: &Arc<Engine>,
        metrics: &LockMetrics,
        Abandoned { id, token_state, wants_any_place }: Abandoned,
        options: &AcquireOptions,
        kept_until: Option<Moment>,
    ) -> Self {
        token_state.ensure_task(|| engine.shutdown.tasks.token());
        Self {
            engine: Arc::clone(engine),
            metrics: if metrics.name() == options.lock {
                metrics.clone()
            } else {
                metrics.renamed(options.lock)
            },
            id,
            token_state,
            wants_any_place,
            kept_until,
            ttl: options.ttl,
            command_timeout: options.command_timeout,
            was_removed: AtomicBool::new(false),
        }
    }

    pub(super) fn metrics(&self) -> &LockMetrics {
        &self.metrics
    }

    pub(super) fn key(&self) -> &LockKey {
        self.id.key()
    }

    /// Queues this cleanup on the background task. `end` says whether the token may still be stored
    /// after the last release.
    pub(super) fn start(self, end: End) {
        let started = self.now();
        let this = Arc::new(self);
        let cleanup = Arc::clone(&this);
        let is_accepted = this.engine.background.run(move |store| {
            let cleanup = Arc::clone(&cleanup);
            Box::pin(async move { cleanup.run(&*store, end, started).await })
        });
        if !is_accepted {
            this.token_state.end_cleanup(&Traces::default());
            this.metrics.clean_up_dropped(this.key());
        }
    }

    /// Removes the token from the store, usually in one pass. If an acquire attempt is still in
    /// flight, it could write the token again, so a second pass starts when that attempt ends.
    async fn run(&self, store: &dyn MeteredStore, end: End, mut started: Moment) {
        let (traces, result) = loop {
            let (traces, attempt_ended) = self.token_state.traces_to_remove();
            let pass = Pass::new(self, store, traces, started);
            tokio::select! {
                biased;
                Some(()) = OptionFuture::from(attempt_ended.as_ref().map(|ended| ended.notified())) => {}
                result = pass.run(end) => if self.token_state.end_cleanup(&pass.traces) {
                    break (pass.traces, result);
                }
            }
            started = self.now();
        };
        // Record the result in the metrics, unless `count_removal` has already done so. Also skip
        // tokens that were only in the store's wait queue: they never held the lock, so their
        // cleanup must not be reported as a failed release.
        let had_lock = traces.may_hold_lock() || self.kept_until.is_some();
        if had_lock && !self.was_removed.load(Ordering::Relaxed) {
            self.metrics.cleaned_up(self.key(), &result.map(|()| Release::Missing));
        }
    }

    fn report(&self, presence: Presence) {
        self.engine.table.report(&self.id, presence, self.now());
    }

    fn now(&self) -> Moment {
        self.engine.clock.now()
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        self.report(Presence::Gone);
        drop(self.token_state.take_task());
    }
}

impl<'a> Pass<'a> {
    fn new(cleanup: &'a Cleanup, store: &'a dyn MeteredStore, traces: Traces, started: Moment) -> Self {
        let mut give_up = traces.stored_until.get().map_or(started, |until| until.max(started));
        if traces.may_arrive || traces.is_asking {
            give_up = give_up.max(started + cleanup.ttl);
        }
        if let Some(until) = cleanup.kept_until {
            give_up = give_up.max(until.min(started + LONGEST_OUTAGE));
        }
        let is_stored = traces.is_stored() || cleanup.kept_until.is_some();
        let stored = is_stored.then(|| cleanup.engine.background.backlog().count_stored_token());
        Self { cleanup, store, traces, give_up, stored }
    }

    fn may_arrive(&self) -> bool {
        self.traces.may_arrive || self.traces.is_asking
    }

    /// Removes the token from every key that may contain it, and returns the first error.
    async fn run(&self, end: End) -> Result<(), StoreError> {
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
        let places = if self.may_arrive() && self.cleanup.wants_any_place {
            key.whole().places()
        } else {
            key.places()
        };
        join_all(places.iter().map(|place| self.remove_from(place))).await.into_iter().collect()
    }

    async fn remove_from(&self, place: &LockKey) -> Result<(), StoreError> {
        let mut owned = Owned::new(place, &self.cleanup.token_state.token, self.cleanup.command_timeout);
        owned.pass_on = self.store.has_queue().then_some(&PassOn::CLEAN_UP);
        if let Some(giver) = &self.traces.giver {
            // Remove the previous holder's (the giver's) token first. Its handover command got no
            // reply, and could still arrive and write our token. Once the giver's token is gone,
            // that command can no longer succeed.
            self.release(Owned { token: &giver.token, ..owned }, None).await?;
        }
        let mut is_gone = false;
        // Keep the lock held until `kept_until`, for example to mark a job as finished. Despite its
        // name, this `release` call replaces our token with a new one that expires at that time.
        // The releases below match only the old token, so they leave the lock in place. For a
        // semaphore, only the place that the work held is kept.
        if let Some(until) = self.cleanup.kept_until.filter(|_| place == self.cleanup.key()) {
            self.release(owned, Some(until)).await?;
            is_gone = true;
        }
        if self.may_arrive() {
            let is_outlasted = self.outlast_attempts(owned).await?;
            is_gone = is_gone || is_outlasted;
        }
        let has_traces = self.traces.may_hold_lock() || self.traces.is_queued;
        if is_gone || !has_traces { Ok(()) } else { self.release(owned, None).await }
    }

    /// Waits until no delayed acquire command can reach the store any more. Returns `true` if the
    /// token is also known to be gone.
    async fn outlast_attempts(&self, owned: Owned<'_>) -> Result<bool, StoreError> {
        let mut repeated = pin!(self.repeat_release(owned));
        // An acquire attempt is still in flight. We cannot send a release behind it on the same
        // connection, because we learn which connection it used only when it ends. Until then, send
        // ordinary releases periodically.
        if self.traces.is_asking {
            return repeated.await.map(|()| true);
        }
        let unanswered = &self.cleanup.token_state.unanswered;
        // `store.clean_up` sends a release on the same connection as the unanswered attempt, so the
        // store executes the two in order. Give this release a long timeout: a reply proves that
        // the attempt is no longer in flight, which saves repeating ordinary releases for a whole
        // TTL.
        let patient = Owned { timeout: self.give_up.since(self.cleanup.now()).max(owned.timeout), ..owned };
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
            self.release(owned, None).await?;
            // The token is gone for now, so let the next request for the key proceed. Keep sending
            // releases in case a delayed acquire command writes the token again.
            self.cleanup.report(Presence::Lingering);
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
    async fn release(&self, owned: Owned<'_>, kept_until: Option<Moment>) -> Result<(), StoreError> {
        let mut backoff = Backoff::new(FIRST_RETRY, LAST_RETRY, self.cleanup.token_state.token.seed());
        loop {
            let result = match give_back(self.store, owned, kept_until, self.cleanup.now()).await {
                Ok(Release::Missing) => self.keep_after_expiry(owned, kept_until).await,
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
                Err(_) => self.pause(backoff.next_delay()).await,
            }
        }
    }

    /// Reacquires a finished job's lock if it expired during an outage, so that the job does not
    /// run twice.
    async fn keep_after_expiry(
        &self,
        owned: Owned<'_>,
        kept_until: Option<Moment>,
    ) -> Result<Release, StoreError> {
        if let Some(rest) = rest(kept_until, self.cleanup.now()) {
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
        while cleanup.now() < self.give_up && cleanup.engine.availability.fails_fast(cleanup.now()).is_some()
        {
            sleep(PROBE_EVERY).await;
        }
    }

    /// Whether this cleanup should stop retrying, which normally happens at the `give_up` deadline.
    ///
    /// Cleanups stop early if thousands of them are stuck on a dead cluster node, delaying those
    /// for healthy nodes. Cleanups whose token was probably never stored are abandoned first, and
    /// the others only if the backlog is still too large. If the whole store is down, there are no
    /// healthy nodes to make room for, so no cleanup stops early.
    fn gives_up(&self) -> bool {
        let Engine { background, availability, .. } = &*self.cleanup.engine;
        let backlog = background.backlog();
        let now = self.cleanup.now();
        let are_too_many =
            backlog.is_congested() && (self.stored.is_none() || backlog.has_many_stored_tokens());
        now >= self.give_up || are_too_many && availability.fails_fast(now).is_none()
    }
}

/// Returns the time remaining until `kept_until`, or `None` if the lock can be released now.
fn rest(kept_until: Option<Moment>, now: Moment) -> Option<Duration> {
    kept_until.map(|until| until.since(now)).filter(|rest| *rest >= SHORTEST_REST)
}

/// Releases a lock, or keeps it held until `kept_until` if that time is in the future. A kept lock
/// gets a new token, so that a delayed renewal or release with the old token cannot end it early.
pub(crate) async fn give_back(
    store: &dyn MeteredStore,
    owned: Owned<'_>,
    kept_until: Option<Moment>,
    now: Moment,
) -> Result<Release, StoreError> {
    let Some(rest) = rest(kept_until, now) else { return store.release(owned).await };
    // The lock must stay held, so do not offer it to a waiting process.
    let owned = Owned { pass_on: None, ..owned };
    Box::pin(async move { store.hand_over(owned, &owned.token.finished(), rest).await }).await
}
