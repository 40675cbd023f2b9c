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

mod pass;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::OptionFuture;

use self::pass::Pass;
use super::End;
use crate::clock::Moment;
use crate::key::LockKey;
use crate::lock::engine::Engine;
use crate::lock::engine::outage::MeteredStore;
use crate::lock::engine::table::{AcquireOptions, ClaimId, Leftover, Presence, TokenState, Traces};
use crate::store::{Owned, Release, StoreError};
use crate::telemetry::LockMetrics;

/// The shortest remaining time for which a lock is worth keeping. Redis cannot set an expiry of
/// less than 1 ms.
const SHORTEST_REST: Duration = Duration::from_millis(1);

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
    cooldown_end: Option<Moment>,
    ttl: Duration,
    command_timeout: Duration,
    /// Whether a release has already removed the token. Prevents the metrics from counting the
    /// removal twice.
    was_removed: AtomicBool,
}

impl Cleanup {
    /// Creates a cleanup for a token that its request no longer uses. The cleanup reports its
    /// metrics under the lock name in `options`, even if `metrics` has another name.
    #[cold]
    pub(super) fn new(
        engine: &Arc<Engine>,
        metrics: &LockMetrics,
        Leftover { id, token_state, wants_any_place }: Leftover,
        options: &AcquireOptions,
        cooldown_end: Option<Moment>,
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
            cooldown_end,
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
        let had_lock = traces.may_hold_lock() || self.cooldown_end.is_some();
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

/// Returns the time remaining until `cooldown_end`, or `None` if the lock can be released now.
fn rest(cooldown_end: Option<Moment>, now: Moment) -> Option<Duration> {
    cooldown_end.map(|until| until.since(now)).filter(|rest| *rest >= SHORTEST_REST)
}

/// Releases a lock, or leaves it held until `cooldown_end` if that time is in the future. A cooldown
/// has a new token, so that a delayed renewal or release with the old token cannot end it early.
pub(crate) async fn give_back(
    store: &dyn MeteredStore,
    owned: Owned<'_>,
    cooldown_end: Option<Moment>,
    now: Moment,
) -> Result<Release, StoreError> {
    let Some(rest) = rest(cooldown_end, now) else { return store.release(owned).await };
    // The lock must stay held, so do not offer it to a waiting process.
    let owned = Owned { pass_on: None, ..owned };
    Box::pin(async move { store.hand_over(owned, &owned.token.finished(), rest).await }).await
}
