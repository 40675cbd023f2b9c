//! Removes the token of a finished or cancelled request from the store, in the background.
//!
//! **The release is retried until the token is gone and no command in flight can store it, or until
//! its TTL has passed.** This also covers a normal release that failed or got no reply.
//!
//! An acquire command that got no reply can still reach the server after a release: the kernel or a
//! proxy may have buffered it, even if its connection is closed. Only a release on the same
//! connection is guaranteed to run after it. Until that release is answered, the cleanup also sends
//! ordinary releases periodically.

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

/// The backoff after a failed release grows from `FIRST_RETRY` to `LAST_RETRY`. Reconnecting fixes
/// most errors, and even after a long outage, the lock is free within a second.
const FIRST_RETRY: Duration = Duration::from_millis(50);
const LAST_RETRY: Duration = Duration::from_millis(500);
/// The pause between releases while a delayed acquire command may still reach the store. If that
/// command does acquire the lock, the next release frees it within this time.
const REPEAT_EVERY: Duration = Duration::from_secs(1);
/// How long a drain keeps waiting for a cleanup's periodic releases after the store answered the
/// first one. Without this limit, a connection that closed during an acquire command would delay
/// the shutdown by a whole TTL.
const DRAIN_WAITS: Duration = Duration::from_secs(5);
/// The resolution of expiry times in Redis.
const SHORTEST_REST: Duration = Duration::from_millis(1);
/// If a finished job's lock expires during an outage, the cleanup restores the lock, unless the
/// outage lasts longer than this. The limit bounds the background work.
const LONGEST_OUTAGE: Duration = Duration::from_secs(3600);

/// The background action that removes one token from the store. When it is dropped, the token's
/// entry leaves the table.
pub(super) struct Cleanup {
    engine: Arc<Engine>,
    metrics: LockMetrics,
    id: ClaimId,
    token_state: Arc<TokenState>,
    /// The request asked for any free place (permit) of an `at_most` semaphore, not for a specific
    /// one.
    wants_any_place: bool,
    /// The time until which the lock must stay held after its work ends, for example to mark a job
    /// as finished. See [`give_back`].
    kept_until: Option<Moment>,
    ttl: Duration,
    command_timeout: Duration,
    /// Whether a release has already found and removed the token, so that the metrics count that
    /// only once.
    was_removed: AtomicBool,
}

/// A single pass at removing a token from the store, based on a snapshot of the token's state taken
/// at the start of the pass.
struct Pass<'a> {
    cleanup: &'a Cleanup,
    store: &'a dyn MeteredStore,
    traces: Traces,
    /// When the cleanup stops trying, because everything that it would remove has expired by then.
    give_up: Moment,
    /// Marks this cleanup as high priority in the backlog: its token is probably stored, or its
    /// lock must stay held. When too many cleanups are stuck on a dead node, unmarked ones are
    /// abandoned first.
    stored: Option<Arc<()>>,
}

impl Cleanup {
    /// `metrics` may belong to any locker of the engine: the cleanup relabels them with the lock
    /// name in `options`.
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

    /// Removes the token from the store. Usually one pass is enough. But if the request still has
    /// an attempt to acquire the lock in flight, that attempt can store the token again. When the
    /// attempt ends, the cleanup therefore starts a second pass.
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
        // The metrics count the result of the cleanup, with two exceptions. If a release removed
        // the token, `count_removal` counted that already. If the token was only in the store's
        // queue of waiters, it had no lock, and its cleanup must not look like a failed release.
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
            // The store denied permission for the release, and since then the probe tests the
            // permission periodically. Wait until the probe finds that an administrator granted the
            // permission, or until it is time to give up.
            self.pause(PROBE_EVERY).await;
            if let Some(error) = self.cleanup.engine.availability.forbidden_command() {
                return Err(error);
            }
        }
        // An `at_most` semaphore has one key for each place (permit). An unanswered attempt that
        // reaches the store late can acquire any of them. The token is then removed from all
        // places, and not only from the one that the request held.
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
            // The previous holder (the giver) sent a command that hands its lock over to this
            // token, and got no answer. As long as the key contains the giver's token, that command
            // can still arrive and store ours. Removing the giver's token first makes the command
            // fail.
            self.release(Owned { token: &giver.token, ..owned }, None).await?;
        }
        let mut is_gone = false;
        // If the lock has to stay held after its work, as for a finished job, first replace its
        // token with one that lasts until `kept_until`. The releases below then no longer match,
        // and cannot delete the lock. For a semaphore, only the place (permit) that the work held
        // is kept.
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
        // The acquire attempt is still in flight. Wait for it to finish, because only then does the
        // store report which connection was used.
        if self.traces.is_asking {
            return repeated.await.map(|()| true);
        }
        let unanswered = &self.cleanup.token_state.unanswered;
        // `store.clean_up` sends a release on the connection of the unanswered attempt, so the
        // store executes it after that attempt. Its answer proves that the attempt cannot arrive
        // any more, and saves repeating the release for a whole TTL. So this release gets a long
        // timeout.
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
                // `RedisStore::clean_up` sends its release only on connections with an unanswered
                // attempt, so it may have sent nothing. That happens if Redis answered, but the
                // request was dropped inside a store that wraps `RedisStore`, before it saw the
                // answer. The token may then be stored, so return `false`, which makes the caller
                // send an ordinary release.
                let was_skipped =
                    unanswered.is_empty() && (unanswered.has_reached_redis() || self.traces.is_queued);
                Ok(has_removed || !was_skipped && !self.traces.is_stored())
            }
            // The connection is closed, or a proxy has given up waiting for the server.
            Err(_) => repeated.await.map(|()| true),
        }
    }

    /// Releases the token at intervals, until its TTL has passed.
    async fn repeat_release(&self, owned: Owned<'_>) -> Result<(), StoreError> {
        let mut first_answer = None;
        loop {
            self.release(owned, None).await?;
            // The store answered a release, so the token is gone, unless a delayed attempt stores
            // it again. The cleanup continues for that case, but tells the table that the next
            // request for the key need not wait for it any longer.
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

    /// Sends [`give_back`] until the store answers, the error is permanent, or the cleanup gives
    /// up.
    async fn release(&self, owned: Owned<'_>, kept_until: Option<Moment>) -> Result<(), StoreError> {
        let mut backoff = Backoff::new(FIRST_RETRY, LAST_RETRY, self.cleanup.token_state.token.seed());
        loop {
            let result = match give_back(self.store, owned, kept_until, self.cleanup.now()).await {
                Ok(Release::Missing) => self.keep_after_expiry(owned, kept_until).await,
                result => result,
            };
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

    /// Acquires the lock of a finished job again after it expired during an outage, so that the job
    /// does not run twice.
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

    /// Returns whether the store's reply (`release`) confirms that this cleanup's token was
    /// removed. The first removal is logged and recorded in the metrics, unless the token was only
    /// in the store's wait queue.
    fn count_removal(&self, owned: Owned<'_>, release: Release) -> bool {
        let Cleanup { token_state, metrics, was_removed, .. } = self.cleanup;
        let is_removal = release.has_ended_lock() && *owned.token == token_state.token;
        if is_removal {
            let is_first = !was_removed.swap(true, Ordering::Relaxed);
            if is_first && self.traces.may_hold_lock() {
                metrics.log().debug(owned.key, format_args!("lock cleaned up: its request has ended"));
                metrics.cleaned_up(self.cleanup.key(), &Ok(release));
            }
        }
        is_removal
    }

    /// Sleeps for `pause`, and then for as long as the store is known to be down. During an outage,
    /// only the health probe sends commands.
    async fn pause(&self, pause: Duration) {
        sleep(pause).await;
        let cleanup = self.cleanup;
        while cleanup.now() < self.give_up && cleanup.engine.availability.fails_fast(cleanup.now()).is_some()
        {
            sleep(PROBE_EVERY).await;
        }
    }

    /// Whether this cleanup stops retrying. It stops at `give_up`, or earlier if thousands of
    /// actions are stuck on a dead cluster node and would delay the cleanups for other nodes.
    /// Cleanups whose token was probably never stored stop first, and the rest only if there are
    /// still too many. While the whole store is down, none stops early, because no other cleanup
    /// would benefit.
    fn gives_up(&self) -> bool {
        let Engine { background, availability, .. } = &*self.cleanup.engine;
        let backlog = background.backlog();
        let now = self.cleanup.now();
        let are_too_many =
            backlog.is_congested() && (self.stored.is_none() || backlog.has_many_stored_tokens());
        now >= self.give_up || are_too_many && availability.fails_fast(now).is_none()
    }
}

/// For how much longer the lock has to stay held after its work. `None` if it can be released.
fn rest(kept_until: Option<Moment>, now: Moment) -> Option<Duration> {
    kept_until.map(|until| until.since(now)).filter(|rest| *rest >= SHORTEST_REST)
}

/// Releases a lock. If the lock must stay held until `kept_until`, this instead replaces its token
/// with one that no request uses, so that a delayed renewal or release cannot end the lock early.
pub(crate) async fn give_back(
    store: &dyn MeteredStore,
    owned: Owned<'_>,
    kept_until: Option<Moment>,
    now: Moment,
) -> Result<Release, StoreError> {
    let Some(rest) = rest(kept_until, now) else { return store.release(owned).await };
    // This lock has to stay held after its work, so it is not passed on to a waiting process.
    let owned = Owned { pass_on: None, ..owned };
    Box::pin(async move { store.hand_over(owned, &owned.token.finished(), rest).await }).await
}
