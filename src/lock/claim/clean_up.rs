//! Removes tokens that may be in the store although no request holds the lock any more.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::Traces;
use crate::clock::Moment;
use crate::key::LockKey;
use crate::lock::backoff::Backoff;
use crate::lock::engine::LockContext;
use crate::lock::store_health::availability::PROBE_EVERY;
use crate::lock::store_health::metered_store::MeteredStore;
use crate::lock::table::{Departure, Ticket};
use crate::store::queue::Turn;
use crate::store::{Attempt, Owned, OwnerToken, Release, StoreError, Unanswered};

const FIRST_RETRY: Duration = Duration::from_millis(50);
/// The resolution of expiry times in Redis.
const SHORTEST_REST: Duration = Duration::from_millis(1);
/// After an outage of more than this, a lock that was to be kept for longer is not acquired again.
const LONGEST_OUTAGE: Duration = Duration::from_secs(3600);
const LAST_RETRY: Duration = Duration::from_millis(500);

/// Owns a claim whose request has gone on. Dropped, it removes the claim from the table.
pub(super) struct CleanUp {
    context: Arc<LockContext>,
    ticket: Ticket,
    token: OwnerToken,
    unanswered: Unanswered,
    plan: Plan,
    was_removed: AtomicBool,
    _task: TaskTrackerToken,
}

pub(super) struct Plan {
    pub(super) traces: Traces,
    /// How long the token can hold the lock.
    pub(super) ttl: Duration,
    /// See [`give_back`].
    pub(super) kept_until: Moment,
    pub(super) awaits_permission: bool,
}

impl Traces {
    /// Whether a command that gives the token the lock may still arrive.
    fn may_arrive(self) -> bool {
        self.attempt || self.grant
    }

    /// Whether the token may hold the lock by another command than an unanswered attempt.
    fn may_hold(self) -> bool {
        self.grant || self.hold
    }
}

impl CleanUp {
    pub(super) fn new(
        context: &Arc<LockContext>,
        (ticket, token): (&Ticket, &OwnerToken),
        unanswered: Unanswered,
        plan: Plan,
        _task: TaskTrackerToken,
    ) -> Self {
        let (context, ticket, token) = (Arc::clone(context), ticket.clone(), token.clone());
        Self { context, ticket, token, unanswered, plan, was_removed: AtomicBool::new(false), _task }
    }

    /// Leaves the work to the background task.
    pub(super) fn start(self) {
        let this = Arc::new(self);
        let job = Arc::clone(&this);
        let is_accepted = this.context.engine.keeper.run(move |store| {
            let job = Arc::clone(&job);
            Box::pin(async move { job.run(&*store).await })
        });
        if !is_accepted {
            this.context.metrics.clean_up_dropped(this.ticket.key());
        }
    }

    async fn run(&self, store: &dyn MeteredStore) {
        let key = self.ticket.key();
        if self.plan.awaits_permission
            && let Err(error) = self.until_permitted().await
        {
            return self.context.metrics.cleaned_up(key, &Err(error));
        }
        // An attempt that arrives late can acquire any place.
        let any = !self.plan.traces.may_hold() || !self.unanswered.is_empty();
        let places = if any { key.whole() } else { key }.places();
        let results = join_all(places.iter().map(|place| self.remove_from(place, store))).await;
        // The token is in one place at most.
        let result = results.into_iter().max_by_key(|result| match result {
            Ok(Release::Released | Release::PassedOn) => 2,
            Err(_) => 1,
            Ok(_) => 0,
        });
        // To leave the queue is a normal end of waiting.
        if let Some(result) = result.filter(|_| self.plan.traces.may_arrive() || self.plan.traces.hold) {
            self.context.metrics.cleaned_up(key, &result);
        }
    }

    /// Tells the table, so that other claims need not wait for the rest of the work.
    fn report(&self, needs_clean_up: bool) {
        let (engine, was_removed) = (&self.context.engine, self.was_removed.load(Ordering::Relaxed));
        let departure =
            Departure { needs_clean_up, explains_nothing: true, was_removed, ..Departure::default() };
        engine.table.depart(&self.ticket, departure, engine.clock.now());
    }

    /// Fails if the lock has expired before.
    async fn until_permitted(&self) -> Result<(), StoreError> {
        let engine = &self.context.engine;
        let end = engine.clock.now() + self.plan.ttl;
        loop {
            // First, because the probe has just started.
            sleep(PROBE_EVERY).await;
            match engine.availability.forbidden_command() {
                None => return Ok(()),
                Some(error) if engine.clock.now() >= end => return Err(error),
                Some(_) => {}
            }
        }
    }

    async fn remove_from(&self, place: &LockKey, store: &dyn MeteredStore) -> Result<Release, StoreError> {
        let mut owned = Owned::new(place, &self.token, self.context.settings.command_timeout());
        owned.turn = store.has_queue().then_some(&Turn::CLEAN_UP);
        // Only the place that was held is kept.
        let kept_until = if place == self.ticket.key() { self.plan.kept_until } else { Moment(0) };
        let traces = self.plan.traces;
        let release = if traces.entry && !traces.may_hold() && self.unanswered.is_empty() {
            // Not repeated, because an entry and an offer expire within a second.
            store.release(owned).await?
        } else if let Some(release) = self.in_order(owned, kept_until).await {
            release
        } else {
            self.until_answered(owned, kept_until, store).await?
        };
        if release.has_ended_lock() {
            self.was_removed.store(true, Ordering::Relaxed);
        }
        Ok(release)
    }

    /// Releases the lock over the connections that may still deliver an attempt, which keep the order of commands.
    /// `None` if that does not settle it.
    async fn in_order(&self, owned: Owned<'_>, kept_until: Moment) -> Option<Release> {
        if !self.plan.traces.may_arrive() || kept_until > self.context.engine.clock.now() {
            return None;
        }
        let result = self.context.engine.store.clean_up(owned, &self.unanswered).await;
        match result {
            Ok(release) if release.has_ended_lock() => Some(release),
            Ok(release) if !self.plan.traces.may_hold() => Some(release),
            _ => None,
        }
    }

    /// Acquires a lock again that has expired during an outage, if it is to be kept for longer, because its work was done.
    async fn keep_after_expiry(
        &self,
        owned: Owned<'_>,
        kept_until: Moment,
        store: &dyn MeteredStore,
    ) -> Result<Release, StoreError> {
        let rest = kept_until.since(self.context.engine.clock.now());
        if rest >= SHORTEST_REST {
            let (finished, unanswered) = (owned.token.finished(), Unanswered::default());
            store.acquire(Attempt::new(owned.key, &finished, rest, owned.timeout, &unanswered)).await?;
        }
        Ok(Release::Missing)
    }

    /// Repeats the release until the store answers, the lock would have expired, or the error is permanent. While too many
    /// clean-ups wait for a dead node of a cluster, it is not repeated, because that would delay those for other nodes. A command
    /// that was not answered may still arrive after the first release, so there is a second one after a time-out.
    async fn until_answered(
        &self,
        owned: Owned<'_>,
        kept_until: Moment,
        store: &dyn MeteredStore,
    ) -> Result<Release, StoreError> {
        let engine = &self.context.engine;
        let clock = &engine.clock;
        let end = (clock.now() + self.plan.ttl).max(kept_until.min(clock.now() + LONGEST_OUTAGE));
        let gives_up = || {
            clock.now() >= end
                || engine.keeper.backlog().is_congested() && engine.availability.outage(clock.now()).is_none()
        };
        let mut backoff = Backoff::new(FIRST_RETRY, LAST_RETRY, self.token.seed());
        let mut may_still_arrive = self.plan.traces.may_arrive();
        loop {
            let mut result = give_back(store, owned, kept_until, clock.now()).await;
            if let Ok(Release::Missing) = result {
                result = self.keep_after_expiry(owned, kept_until, store).await;
            }
            let pause = match result {
                Ok(release) if release.has_ended_lock() || !may_still_arrive => return Ok(release),
                Ok(_) => {
                    may_still_arrive = false;
                    self.report(true);
                    self.context.settings.command_timeout()
                }
                Err(error) if !error.kind().may_heal() || gives_up() => return Err(error),
                Err(_) => backoff.next_delay(),
            };
            sleep(pause).await;
            // Only the probe asks a store that is down.
            while clock.now() < end && engine.availability.outage(clock.now()).is_some() {
                sleep(PROBE_EVERY).await;
            }
        }
    }
}

/// Releases a lock. If it is to be kept for longer, it is handed over to a token that no acquisition uses, so that a late
/// renewal or release cannot end it early.
pub(crate) async fn give_back(
    store: &dyn MeteredStore,
    owned: Owned<'_>,
    kept_until: Moment,
    now: Moment,
) -> Result<Release, StoreError> {
    let rest = kept_until.since(now);
    if rest < SHORTEST_REST {
        return store.release(owned).await;
    }
    // The lock is kept, however many processes wait.
    let owned = Owned::new(owned.key, owned.token, owned.timeout);
    Box::pin(async move { store.hand_over(owned, &owned.token.finished(), rest).await }).await
}

impl Drop for CleanUp {
    fn drop(&mut self) {
        self.report(false);
    }
}
