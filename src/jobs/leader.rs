//! Leader election, for work that runs on one instance at a time: [`Locker::run_as_leader`].

use std::convert::Infallible;
use std::future::pending;
use std::mem::DropGuard;
use std::ops::Deref;
use std::panic::AssertUnwindSafe;
use std::ptr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::OptionFuture;
use tokio::task::yield_now;
use tokio::time::sleep;
use tower::BoxError;

use super::failure::{describe, describe_panic};
use super::leadership::{Leadership, Next, TermEnd};
use super::standby::Standby;
use crate::error::LostReason;
use crate::key::LockKey;
use crate::lock::{HeldLock, Hold, Locker, Reference, Scope, Work, WorkKind, boxed_work};
use crate::telemetry::{CountedRun, Details, Event, RunOutcome};

/// How often a leader candidate polls the lock if the store does not send change notifications. A
/// shorter interval would detect a free lock sooner, but candidates may poll for days.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The pause after a store error. During an outage, acquisitions fail immediately, so a loop
/// without a pause would spin.
const RETRY_AFTER: Duration = Duration::from_millis(500);
/// The pause after the leader's work has ended. A standby that polls needs up to `POLL_INTERVAL` to
/// take over. The pause also keeps work that fails immediately from flooding the store.
const REJOIN_AFTER: Duration = Duration::from_secs(1);
/// A warning is logged if the leader's work is still running this long after shutdown begins,
/// because such work probably never checks for shutdown.
const SLOW_STOP: Duration = Duration::from_millis(500);

impl Locker {
    /// Leader election: runs `work` on one instance at a time. Spawn the returned future on every
    /// instance. One becomes the leader, and the rest wait as standbys, even through store outages.
    /// When the leader stops, a standby takes over. The future ends at shutdown, or when `work` returns
    /// [`leader.leave()`](Leadership::leave).
    ///
    /// ```
    /// use std::time::Duration;
    /// use tokio::time::{sleep, timeout};
    /// use tower::BoxError;
    /// use tower_redis_lock::{Leadership, Locker, MemoryStore, TermEnd, lock_key};
    ///
    /// # async fn send_next_batch() -> std::io::Result<()> { Ok(()) }
    /// async fn relay(leader: Leadership) -> Result<TermEnd, BoxError> {
    ///     while !leader.is_shutting_down() {
    ///         // Nothing else stops or reports a batch that hangs.
    ///         timeout(Duration::from_secs(30), leader.held().run(send_next_batch())).await???;
    ///         sleep(Duration::from_millis(100)).await;
    ///     }
    ///     Ok(leader.stand_by())
    /// }
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locker = Locker::new(MemoryStore::new(), "shop:prod:")?;
    /// tokio::spawn(locker.with_name("outbox").run_as_leader(&lock_key!("outbox")?, relay));
    /// # tokio::task::yield_now().await;
    ///
    /// // When the process ends:
    /// let report = locker.drain(Duration::from_secs(5)).await;
    /// assert_eq!(report.unfinished(), 0);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// **Give each step of `work` a timeout. Nothing else stops or reports a leader that hangs:** its
    /// lock is renewed forever, no standby takes over, and no alert fires. A step that timed out may
    /// still take effect. Inside [`run`](HeldLock::run), it therefore keeps the next leader out for up to a TTL.
    ///
    /// | event | effect |
    /// |---|---|
    /// | `work` returns [`leader.leave()`](Leadership::leave) | the lock is released; the future ends |
    /// | `work` returns [`leader.stand_by()`](Leadership::stand_by), fails or panics | the cause is logged, and the lock is released. The instance pauses for 1 s, so that another can take over, and stands by again |
    /// | the lock is lost | `work` is dropped, and the instance stands by again |
    /// | [`drain`](Self::drain) is called on the leader | [`Leadership`] notifies `work`, which must then return; the future ends |
    /// | `work` has not returned when `drain` times out | `work` is dropped; the future ends |
    /// | a standby is drained, or its [`serve_until`](Self::serve_until) receives the shutdown signal | the future ends |
    ///
    /// **A leader's handle does not keep the lock.** Give a thread `leader.held().clone()`, and let
    /// it check [`is_held`](HeldLock::is_held) between short steps. The thread's current step can
    /// then overlap with the next leader. If the thread runs for long, give it a clone of the whole
    /// [`Leadership`], and also check `is_shutting_down`, or a shutdown takes its whole timeout.
    ///
    /// An inner [`with_lock`](Self::with_lock) that `work` has left running keeps the leader's lock. If it
    /// outlasts the term, it gets one TTL from then, or during a drain the rest of that drain.
    ///
    /// **The term ends when `work` returns,** so await what it spawns. Each instance runs `work` when it is
    /// elected. For work that must be done only once, use [`run_once`](Self::run_once).
    ///
    /// Each term counts in `tower_lock_job_runs_total`, and `TowerLockJobFailing` reports a leader that
    /// keeps failing.
    ///
    /// If the leader is killed, its lock expires after the TTL. The settings `max_wait`, `max_hold`
    /// and `on_lost` do not apply. Give each election key its own locker [name](Self::with_name),
    /// because the `tower_lock_leader` gauge and its alert are labelled by name, not by key.
    ///
    /// # Cancel safety
    ///
    /// Can be dropped at any time: `work` is dropped, and the lock is left to expire. Tasks spawned by
    /// `work` keep running, as they also do when the lock is lost. To stop them together with `work`,
    /// spawn them in a `JoinSet`, and let them use the `_scoped` calls, which an abort stops.
    #[must_use = "the instance is in the election only while this future is polled: pass it to `tokio::spawn`"]
    #[doc(alias = "leader election")]
    pub fn run_as_leader<W, F, E>(
        &self,
        key: &LockKey,
        mut work: W,
    ) -> impl Future<Output = ()> + use<W, F, E>
    where
        W: FnMut(Leadership) -> F,
        F: Future<Output = Result<TermEnd, E>>,
        E: Into<BoxError>,
    {
        let (candidate, key) = (self.candidate(), key.clone());
        async move {
            let signalled = candidate.stop_requested();
            loop {
                // Yield to the runtime first. During shutdown this future has nothing to wait for,
                // so an application that awaits it in a loop would otherwise block its thread.
                yield_now().await;
                let Some(lock) = signalled.run_until_cancelled(candidate.stand_by(&key)).await else {
                    return;
                };
                // The shutdown signal may have arrived just as the lock was acquired. In that case,
                // do not become the leader.
                if signalled.is_cancelled() {
                    return;
                }
                let Ok(next) = candidate.lead(&HeldLock::watching(lock.hold()), &mut work).await else {
                    continue;
                };
                // Detached work keeps the lock. It may hang, and a leader has no `max_hold` to end it.
                if !candidate.is_shutting_down() {
                    lock.hold().limit_to(candidate.settings().ttl());
                }
                // The result is ignored: if the store does not answer, the background task retries
                // the release.
                let _ = lock.release().await;
                if next == Next::Leave {
                    return;
                }
                signalled.run_until_cancelled(sleep(REJOIN_AFTER)).await;
            }
        }
    }

    /// Runs one term, and counts and logs its end.
    async fn lead<F, E>(
        &self,
        held: &HeldLock,
        work: &mut impl FnMut(Leadership) -> F,
    ) -> Result<Next, LostReason>
    where
        F: Future<Output = Result<TermEnd, E>>,
        E: Into<BoxError>,
    {
        let (term, log) = (self.begin_term(held.hold()), self.metrics().log());
        log.of_key(Event::Leading, held.key());
        let mut counted = CountedRun::new(self.metrics());
        // The closure is called inside the future, so that its panic is caught too. The error becomes
        // a string immediately, so that its type does not have to be `Send`.
        let run = async {
            let work = boxed_work(|| work(Leadership::new(held)));
            let work = work.map(|result| result.map_err(|error| describe(&error.into())));
            Work::new(Arc::clone(&term), work).await
        };
        let ended = tokio::select! {
            ended = AssertUnwindSafe(run).catch_unwind() => ended,
            never = self.report_slow_stop(held.key()) => match never {},
        };
        let is_draining = self.is_shutting_down();
        let (outcome, reason) = match ended {
            Ok(Ok(Ok(TermEnd(next)))) => {
                counted.ended(RunOutcome::Succeeded);
                if !is_draining {
                    log.of_key(
                        if next == Next::Leave { Event::LeaderLeft } else { Event::Resigned },
                        held.key(),
                    );
                }
                return Ok(next);
            }
            Ok(Err(lost)) => return Err(lost),
            // As for a job, an error is one way to stop during a shutdown, and must raise no alert.
            Ok(Ok(Err(error))) if is_draining => (RunOutcome::Stopped, error),
            Ok(Ok(Err(error))) => (RunOutcome::Failed, error),
            Err(panic) => (RunOutcome::Panicked, describe_panic(&*panic)),
        };
        counted.ended(outcome);
        log.write(Event::LeaderFailed, Details { reason: Some(&reason), ..Details::of(held.key()) });
        Ok(Next::StandBy)
    }

    /// Returns whether this instance is the leader for `key`, without contacting the store. This is
    /// true while [`run_as_leader`](Self::run_as_leader), called on this locker or a clone, holds
    /// the lock and is running its work.
    ///
    /// Use this for status reporting. Leadership can change at any moment, so only work inside
    /// `run_as_leader` is protected by the lock.
    ///
    /// **Never use this in a readiness or liveness probe,** because a standby is healthy too. In a
    /// rolling update, the new instance would not become ready while the old one leads, and the old
    /// one would not be stopped.
    pub fn is_leader(&self, key: &LockKey) -> bool {
        self.lock_of_leader(key).is_some()
    }

    fn lock_of_leader(&self, key: &LockKey) -> Option<HeldLock> {
        // Clone the list, so that its read lock is released before the search. The search can
        // discover that a leader's lock was lost, and reporting the loss can run application code.
        let leaders = self.jobs().leaders.borrow().clone();
        leaders
            .iter()
            .filter_map(Weak::upgrade)
            .find(|hold| self.holds(hold, key))
            .map(|hold| HeldLock::watching(&hold))
    }

    /// Waits until [`is_leader`](Self::is_leader) differs from `was_leader`, and returns the new
    /// state. Pass in the previous result to also detect a change that happened between two calls.
    /// If leadership changed and then changed back between calls, neither change is reported.
    ///
    /// ```
    /// # use tower_redis_lock::{LockKey, Locker};
    /// async fn report(locker: &Locker, key: &LockKey) {
    ///     let mut is_leader = false;
    ///     loop {
    ///         is_leader = locker.leadership_changed(key, is_leader).await;
    ///         println!("leader: {is_leader}");
    ///     }
    /// }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// Can be dropped and called again at any time.
    pub async fn leadership_changed(&self, key: &LockKey, was_leader: bool) -> bool {
        let mut leaders = self.jobs().leaders.subscribe();
        loop {
            let held = self.lock_of_leader(key);
            if held.is_some() != was_leader {
                return !was_leader;
            }
            tokio::select! {
                // This cannot fail, because the locker owns the sender.
                _ = leaders.changed() => {}
                // Also wake up when the leader's lock is lost. The list of leaders changes only
                // when the leader's work has ended, which can be much later if that work blocks its
                // thread.
                Some(_) = OptionFuture::from(held.as_ref().map(HeldLock::lost)) => {}
            }
        }
    }

    /// Returns the scope of a leader's work. Until that is dropped, `is_leader` finds `hold` in the list of
    /// leaders.
    fn begin_term(&self, hold: &Arc<Hold>) -> impl Deref<Target = Arc<Scope>> {
        let leaders = &self.jobs().leaders;
        leaders.send_modify(|leaders| leaders.push(Arc::downgrade(hold)));
        DropGuard::new(Arc::new(self.scope(WorkKind::Leader, [hold])), move |scope| {
            let is_other = |other: &Weak<Hold>| !ptr::eq(other.as_ptr(), Arc::as_ptr(hold));
            leaders.send_modify(|leaders| leaders.retain(is_other));
            scope.end_term();
        })
    }

    async fn report_slow_stop(&self, key: &LockKey) -> Infallible {
        self.shutting_down().await;
        sleep(SLOW_STOP).await;
        self.metrics().log().of_key(Event::LeaderContinues, key);
        pending().await
    }

    async fn stand_by(&self, key: &LockKey) -> Reference {
        let standby = Standby::new(self, key);
        loop {
            match standby.acquire(self.skipping(Duration::ZERO)).await {
                Ok(lock) => return lock,
                Err(error) if error.is_busy() => standby.until_vacant(POLL_INTERVAL).await,
                // The error is not logged here, because the store logs and counts it already.
                Err(_) => sleep(RETRY_AFTER).await,
            }
        }
    }
}
