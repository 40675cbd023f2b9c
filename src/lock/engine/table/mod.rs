//! Tracks this process's requests (*claims*) for each key, and decides which of them may contact
//! the store next.
//!
//! Each key has one [`KeyQueue`] of claims. A semaphore also has a single queue, shared by all of
//! its permits (*places*). The table performs no I/O, so it can be tested without a store.
//!
//! ```text
//!            ┌─► Receiving ─┐                    ┌─► AwaitingExpiry ─┐
//!            │              ▼                    │                   ▼
//! enter ─► Waiting ◄──► Attempting ───► Holding ─┴─► Releasing ─► CleaningUp ◄─► AwaitingExpiry
//!                           └────────────────────────────────────────▲
//! ```
//!
//! A claim can be removed in any phase, once its token is known not to be in the store.
//!
//! Even a short, uncontended lock is added to this table and to the renewal timer queue. A fast
//! path that bypassed both would need its own fairness logic, and a scan to find due renewals.
//!
//! # Rules
//!
//! 1. **Claims contact the store in order of arrival.** Among claims for the same places, only the
//!    first sends acquire attempts. For an ordinary lock, even the first claim waits while this
//!    process holds the lock. Waiting therefore costs no commands, and the holder can hand the lock
//!    directly to a waiter. A claim also waits for an earlier claim whose set of places overlaps
//!    its own.
//! 2. **A request that cannot wait any longer sends its own attempt out of turn,** unless the lock
//!    is known to be held. Another request's attempt is no substitute: it may have been sent before
//!    the lock was released, and it times out earlier.
//! 3. **A claim first waits until the tokens of already finished requests are removed,** for up to
//!    three `command_timeout`s. Only then does it send an attempt or fail. This prevents a client
//!    from being rejected because its own previous request is still releasing the lock.
//! 4. **A claim whose future is no longer polled keeps its position, but blocks no other claim,**
//!    because an application can stop polling a future without dropping it. The next waiter yields
//!    once and then overtakes the unpolled claim. If the unpolled claim may have acquired the lock,
//!    the lock is released in the background ([`revoke`]).
//! 5. **Every update ends by calling [`KeyQueue::advance`],** the only function that selects the
//!    next claim in line to contact the store.
//! 6. **A request is told "busy" only on evidence that another caller holds or is receiving the
//!    lock.** An unanswered attempt is no evidence, and neither are this process's [`leftovers`].
//!    The exceptions are a full queue of waiters, rule 7, and a `max_wait` that ends while the
//!    release of a concurrent request is unanswered.
//! 7. **At most 100 requests try to acquire one lock concurrently,** or more if `max_waiters` or the
//!    limit of the semaphore is higher. An additional request is told "busy" immediately.
//!
//! # Mutual exclusion depends on the handover
//!
//! The receiver of a [`handover`] starts its work because the table reports success, and sends no
//! command of its own. If the table gave that result to the wrong claim or token, or after the token
//! was revoked, two requests could run concurrently. The same is true if the table let a cleanup
//! remove a token under which work runs ([`token_state`], [`revoke`]).
//!
//! # The mutex protects data only
//!
//! While the mutex is held, the table never upgrades a `Weak`, wakes a task, or drops a value
//! supplied by a store. Any of these can run arbitrary code, which could drop a lock guard and try
//! to lock the mutex again.

mod fairness;
mod handover;
#[cfg(tower_lock_shuttle)]
#[cfg(test)]
mod interleavings;
mod key;
mod key_queue;
mod leftovers;
mod options;
mod token_state;
mod snapshot;
mod state;
mod step;
mod revoke;
#[cfg(not(tower_lock_shuttle))]
#[cfg(test)]
mod tests;

use std::any::Any;
use std::collections::HashMap;
use std::hash::BuildHasherDefault;
use std::num::NonZeroU64;
use std::sync::{Arc, Weak};

use tokio::sync::Notify;
use tokio_util::task::task_tracker::TaskTrackerToken;

use self::fairness::Recent;
pub(crate) use self::fairness::{POLL_WHEN_OVERTAKEN, ReleaseAnswer, StreakLimit};
pub(crate) use self::handover::{Handover, Recipient};
use self::key::{KnownHash, TableKey};
use self::key_queue::KeyQueue;
pub(crate) use self::key_queue::{Grant, Presence};
pub(crate) use self::leftovers::Obstacle;
pub(crate) use self::options::{AcquireOptions, IfDown, IfHeld, Interruption, POLL_TOLERANCE, STEP_EVERY};
pub(crate) use self::revoke::{FollowUp, HoldEnd, Leftover};
pub(crate) use self::snapshot::{KnownHolder, WaitingSnapshot};
use self::state::{ClaimState, Places};
pub(crate) use self::step::{Next, Refusal, Step, WaitReason};
pub(crate) use self::token_state::{AttemptEnd, TokenState, Traces};
use crate::clock::Moment;
use crate::error::AcquireError;
use crate::key::LockKey;
use crate::lock::engine::background::Wakeups;
use crate::store::queue::PassOn;
use crate::sync::Mutex;

/// A held lock. The table only stores and returns it, so its type is erased.
pub(crate) type AnyLease = Weak<dyn Any + Send + Sync>;

pub(crate) struct Table {
    state: Mutex<State>,
    streak_limit: StreakLimit,
}

struct State {
    /// The queues are boxed to save memory: up to half of a hash map's slots are empty, and each
    /// would otherwise be as large as a whole queue.
    queues: HashMap<TableKey, Box<KeyQueue>, BuildHasherDefault<KnownHash>>,
    recent: Recent,
    counts: Counts,
    /// Whether a background scan for requests that are no longer being polled
    /// ([`Table::revoke`]) is already scheduled.
    is_scan_scheduled: bool,
}

#[derive(Default)]
struct Counts {
    /// How many [`Sequence`] numbers have been issued.
    sequence: u64,
    /// The number of requests in the table that are still acquiring their lock.
    acquiring: usize,
    /// How many of the `acquiring` requests are queued behind another request. Only these count
    /// towards the waiter limits.
    waiters: usize,
}

/// A counter value that orders two kinds of events: a request arriving, and a request ending. The
/// table uses it to decide whether one request ended before another arrived. Timestamps would not
/// work, because two of them can be equal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Sequence(NonZeroU64);

/// Identifies a request's entry (claim) in the table by lock key and sequence number.
#[derive(Clone, Debug)]
pub(crate) struct ClaimId {
    key: TableKey,
    number: Sequence,
}

/// The result of adding a request to the table: its id, and what it has to do first.
pub(crate) struct Entered {
    pub(crate) id: ClaimId,
    pub(crate) next: Next,
    /// Whether the caller must schedule the background scan for unpolled requests
    /// ([`Table::revoke`]). False if a scan is already scheduled.
    pub(crate) needs_scan: bool,
}

/// The context passed to each [`KeyQueue`] update: the current time, the table's counters, and work
/// deferred until the mutex is unlocked.
struct Update<'a> {
    now: Moment,
    counts: &'a mut Counts,
    /// What to wake or drop after the mutex is unlocked. An uncontended lock needs neither, so the
    /// box is allocated on demand.
    deferred: &'a mut Option<Box<Deferred>>,
}

/// Tasks to wake and values to drop once the table's mutex is unlocked. Both happen when this
/// struct is dropped.
#[derive(Default)]
struct Deferred {
    to_wake: Vec<Arc<Notify>>,
    errors: Vec<AcquireError>,
    token_states: Vec<Arc<TokenState>>,
    tasks: Vec<TaskTrackerToken>,
}

impl Drop for Deferred {
    fn drop(&mut self) {
        for task in &self.to_wake {
            task.notify_one();
        }
    }
}

impl Update<'_> {
    fn deferred(&mut self) -> &mut Deferred {
        self.deferred.get_or_insert_default()
    }
}

impl Counts {
    fn next_sequence(&mut self) -> Sequence {
        self.sequence += 1;
        Sequence(NonZeroU64::MIN.saturating_add(self.sequence))
    }
}

impl ClaimId {
    /// The requested lock key or, once a semaphore place has been granted, that place's key.
    pub(crate) fn key(&self) -> &LockKey {
        &self.key.key
    }

    /// Updates the key in this id. When a semaphore grants a place, the id switches to that
    /// place's key. If the request then has to restart, the id switches back to the semaphore's
    /// `at_most` key.
    pub(crate) fn set_key(&mut self, key: LockKey) {
        debug_assert_eq!(key.whole(), self.key().whole(), "a claim stays with its key");
        self.key.key = key;
    }
}

impl Table {
    pub(crate) fn new(streak_limit: StreakLimit) -> Self {
        let state = State {
            queues: HashMap::default(),
            recent: Recent::default(),
            counts: Counts::default(),
            is_scan_scheduled: false,
        };
        Self { state: Mutex::new(state), streak_limit }
    }

    /// Adds a request (claim) for `key` to the table, and returns what the request has to do first.
    pub(crate) fn enter(
        &self,
        key: LockKey,
        token_state: Arc<TokenState>,
        options: &AcquireOptions,
        now: Moment,
    ) -> Entered {
        let key = TableKey::new(key);
        // Declare `deferred` before the mutex guard, so that its destructor runs after unlocking.
        let mut deferred = None;
        let State { queues, recent, counts, is_scan_scheduled } = &mut *self.state.lock();
        let queue =
            queues.entry(key.clone()).or_insert_with(|| Box::new(KeyQueue::new(recent.get(key.hash))));
        let number = counts.next_sequence();
        counts.acquiring += 1;
        let index = queue
            .insert(ClaimState::new(number, token_state, Places::of(&key.key), options), options.arrived);
        let next = queue.step(index, &mut Update { now, counts, deferred: &mut deferred });
        let needs_scan = !std::mem::replace(is_scan_scheduled, true);
        Entered { id: ClaimId { key, number }, next, needs_scan }
    }

    /// Returns the next step for a request that has finished waiting: send an acquire attempt, wait
    /// again, accept a handed-over lock, or give up.
    pub(crate) fn step(&self, id: &ClaimId, now: Moment) -> Next {
        self.update(id, now, KeyQueue::step).unwrap_or(Next::of(Step::Revoked))
    }

    /// Records that a request's attempt has failed, and returns its next step, usually to wait or
    /// to give up.
    pub(crate) fn refused(&self, id: &ClaimId, refusal: Refusal, now: Moment) -> Next {
        self.update(id, now, |queue, index, update| queue.refused(index, refusal, update))
            .unwrap_or(Next::of(Step::Revoked))
    }

    /// Records that the request now holds the lock. Returns `false` if the request's future went
    /// unpolled for so long that the background task has already revoked its token.
    ///
    /// `wakeups` are the request's key-change subscriptions. For a semaphore, the next waiter with
    /// the same `at_most` limit inherits them instead of subscribing again.
    pub(crate) fn hold(
        &self,
        id: &ClaimId,
        holder: AnyLease,
        wakeups: Option<Wakeups>,
        grant: Grant,
    ) -> bool {
        let place = id.key().place_number();
        let hold = |queue: &mut KeyQueue, index: usize, update: &mut Update<'_>| {
            if queue.claims[index].token_state.is_leftover() {
                return false;
            }
            let was_refused = queue.claims[index].wait.as_ref().is_some_and(|wait| wait.refusals > 0);
            queue.hold(index, place, holder, wakeups, update);
            queue.fairness.acquired(grant.sent, grant.answered, was_refused);
            true
        };
        self.update(id, grant.answered, hold).unwrap_or(false)
    }

    /// Marks the lock as lost. Its token may stay in the store until the work has ended.
    pub(crate) fn lose(&self, id: &ClaimId, now: Moment) {
        self.update(id, now, KeyQueue::lose);
    }

    /// Records that a lock is being released in the background, so its request may finish first.
    /// New requests for the key then wait for the release instead of failing with "lock is held"
    /// (rule 3 in the module docs).
    pub(crate) fn request_ended(&self, id: &ClaimId, now: Moment) {
        self.update(id, now, KeyQueue::request_ended);
    }

    /// Prepares a release just before it is sent. Returns the parameters that the store uses to
    /// choose among waiting processes, and the local waiter to hand the lock over to, if any.
    pub(crate) fn release(
        &self,
        id: &ClaimId,
        may_hand_over: bool,
        now: Moment,
    ) -> (PassOn, Option<Box<Recipient>>) {
        let release = |queue: &mut KeyQueue, index, _: &mut Update<'_>| {
            let pauses = queue.release(index, self.streak_limit, now)?;
            let receiver =
                if may_hand_over && !pauses { queue.choose_receiver(index, id, now) } else { None };
            let pause_after = self.streak_limit.pause_after(pauses);
            let next_arrived = receiver.as_ref().map(|next| next.options.arrived);
            Some((queue.fairness.pass_on(now, pause_after, next_arrived), receiver))
        };
        self.update(id, now, release).flatten().unwrap_or((PassOn::CLEAN_UP, None))
    }

    /// Records a background cleanup's progress in removing a token from the store. `Gone` deletes
    /// the token's table entry. `AwaitingExpiry` keeps the entry, but lets other requests for the
    /// key proceed without waiting for the cleanup.
    pub(crate) fn report(&self, id: &ClaimId, presence: Presence, now: Moment) {
        self.update(id, now, |queue, index, update| queue.leave(index, presence, None, update));
    }

    /// Applies a change to the claim with this id. Returns `None` if the claim has already left the
    /// table, which is expected when a release is sent twice or a reply arrives late.
    fn update<T>(
        &self,
        id: &ClaimId,
        now: Moment,
        apply: impl FnOnce(&mut KeyQueue, usize, &mut Update<'_>) -> T,
    ) -> Option<T> {
        // Declare `deferred` before the mutex guard, so that its destructor runs after unlocking.
        let mut deferred = None;
        let State { queues, recent, counts, .. } = &mut *self.state.lock();
        let queue = queues.get_mut(&id.key)?;
        let index = queue.index_of(id.number)?;
        let mut update = Update { now, counts, deferred: &mut deferred };
        let result = apply(queue, index, &mut update);
        queue.advance(&mut update);
        if cfg!(debug_assertions) {
            queue.check_invariants();
        }
        debug_assert!(counts.waiters <= counts.acquiring, "each waiter acquires a lock");
        if queue.claims.is_empty()
            && let Some(ended) = queues.remove(&id.key)
        {
            recent.remember(id.key.hash, ended.fairness, now);
        }
        Some(result)
    }
}
