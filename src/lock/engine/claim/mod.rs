//! Tracks a lock token from the first attempt to acquire the lock until the token can no longer be
//! in the store.
//!
//! Each acquisition creates a [`Claim`], which the held lock takes over on success. Every command
//! that can write the token is recorded in the claim's [`TokenState`] *before* being sent. When the
//! claim ends or is dropped, that state shows whether the token may be in the store, or may still
//! be written by a delayed command. If so, a [`Cleanup`] removes the token.
//!
//! Cleanup is therefore automatic on every code path. Until the cleanup ends, the claim stays in
//! the table and delays a graceful shutdown.

mod cleanup;
mod handover;
mod revoke;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use self::cleanup::Cleanup;
pub(crate) use self::cleanup::give_back;
pub(crate) use self::handover::hand_over;
pub(crate) use self::revoke::log_revocation;
use crate::clock::Moment;
use crate::key::LockKey;
use crate::lock::engine::LockContext;
use crate::lock::engine::table::{
    AcquireOptions, AttemptEnd, ClaimId, Entered, FollowUp, HoldEnd, Next, POLL_TOLERANCE, ReleaseAnswer,
    TokenState,
};
use crate::store::OwnerToken;

pub(crate) struct Claim {
    pub(crate) context: Arc<LockContext>,
    pub(crate) token_state: Arc<TokenState>,
    pub(crate) id: ClaimId,
    /// Set by the first call of `end`, so that later calls do nothing. The holder's task and the
    /// background task can both send the release of a lock, and each calls `end` afterwards.
    has_ended: AtomicBool,
}

/// What a cleanup has to do about the token after its lock was released or lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    /// No command is to be sent for the token. It is gone from the store, or its release failed
    /// with an error that a retry cannot fix, or it is left to expire on purpose.
    NeedsNoCleanup,
    /// The key has expired. If the lock's minimum hold time (`hold_at_least`) has not passed yet,
    /// the cleanup must reacquire the lock for the remaining time.
    Expired,
    MaybeStored,
    /// The token is still stored, because the release failed with a permission error that an
    /// administrator must fix.
    Forbidden,
}

impl Claim {
    /// Registers a new request for a key in the table, and returns the request's first step: try to
    /// acquire the lock, wait, or give up.
    pub(crate) fn new(
        context: &Arc<LockContext>,
        key: LockKey,
        token: OwnerToken,
        options: &AcquireOptions,
        now: Moment,
    ) -> (Self, Next) {
        let engine = &context.engine;
        let token_state = TokenState::new(token, engine.shutdown.tasks.token());
        let Entered { id, next, needs_scan } =
            engine.table.enter(key, Arc::clone(&token_state), options, now);
        let claim = Self { context: Arc::clone(context), token_state, id, has_ended: AtomicBool::new(false) };
        if needs_scan {
            revoke::schedule_scan(engine, &context.metrics, now + POLL_TOLERANCE);
        }
        (claim, next)
    }

    /// Resumes acquiring `key` with a new token. Called after the background task revoked the old
    /// token because the request's future was not polled in time.
    #[cold]
    pub(crate) fn restart(&mut self, key: LockKey, token: OwnerToken, options: &AcquireOptions) -> Next {
        let engine = &self.context.engine;
        let token_state = TokenState::new(token, engine.shutdown.tasks.token());
        // Keep the old token state alive until this function returns. Otherwise its destructor
        // would run while the table's mutex is held, which could deadlock.
        let _old = std::mem::replace(&mut self.token_state, Arc::clone(&token_state));
        self.id.set_key(key);
        let (next, follow_up) = engine.table.restart(&self.id, token_state, options);
        self.clean_up(follow_up, None, End::MaybeStored);
        next
    }

    /// The requested lock key or, once a semaphore place has been granted, that place's key.
    pub(crate) fn key(&self) -> &LockKey {
        self.id.key()
    }

    pub(crate) fn token(&self) -> &OwnerToken {
        &self.token_state.token
    }

    /// Ensures that a graceful shutdown waits for this request, which is about to start its work.
    /// Every request registers with the shutdown tracker on creation, but may have been
    /// deregistered while its future was unpolled.
    pub(crate) fn begin_hold(&self) {
        debug_assert!(!self.token_state.traces().is_in_flight, "no attempt is under way when a hold begins");
        self.token_state.ensure_task(|| self.context.engine.shutdown.tasks.token());
    }

    /// Records a renewal that succeeded or may have succeeded. The token can now stay in the store
    /// until `now` plus the TTL, so a cleanup must keep retrying until then.
    pub(crate) fn renewed(&self, now: Moment) {
        self.token_state.renewed(now + self.context.settings.ttl());
    }

    /// Whether an acquire command that got no reply could still reach the store, and take the lock
    /// again after the release.
    pub(crate) fn may_arrive(&self) -> bool {
        self.token_state.traces().may_arrive
    }

    /// Marks the lock as lost in the table. If there is nothing left to release, a graceful
    /// shutdown stops waiting for this lock, even if its work is still running. Nothing is left
    /// once the token is gone from the store and no delayed command can write it again.
    pub(crate) fn lose(&self, end: End, now: Moment) {
        self.context.engine.table.lose(&self.id, now);
        if matches!(end, End::NeedsNoCleanup | End::Expired) && self.delays_drain() && !self.may_arrive() {
            drop(self.token_state.take_task());
        }
    }

    /// Whether this lock's work is still delaying a graceful shutdown. False once only the token's
    /// background cleanup remains.
    pub(crate) fn delays_drain(&self) -> bool {
        !self.has_ended.load(Ordering::Acquire) && self.token_state.delays_drain()
    }

    /// Removes the lock from the table once its work has ended, or starts a cleanup if the token
    /// may still be stored. Only the first call has an effect.
    ///
    /// If `cooldown_end` is in the future, the lock must stay held until then, for example to mark a
    /// job as finished. `answer` is the outcome of the release command, if one was sent.
    pub(crate) fn end(
        &self,
        end: End,
        cooldown_end: Option<Moment>,
        answer: Option<ReleaseAnswer>,
        now: Moment,
    ) {
        if self.has_ended.swap(true, Ordering::AcqRel) {
            return;
        }
        let cooldown_end = cooldown_end.filter(|until| now < *until && end != End::NeedsNoCleanup);
        if matches!(end, End::NeedsNoCleanup | End::Expired) {
            self.token_state.not_stored();
        }
        let hold = HoldEnd { cooldown_end, answer };
        let follow_up = self.context.engine.table.end_claim(&self.id, Some(hold), now);
        self.clean_up(follow_up, cooldown_end, end);
    }

    /// Removes the lock from the table without a cleanup, so that its token stays in the store
    /// until it expires.
    pub(crate) fn leave_to_expire(&self, now: Moment) {
        self.token_state.forget_attempts();
        self.end(End::NeedsNoCleanup, None, None, now);
    }

    /// Starts a background cleanup if the table found that the token may still be stored.
    fn clean_up(&self, follow_up: FollowUp, cooldown_end: Option<Moment>, end: End) {
        if let Some(leftover) = follow_up.leftover {
            let options = self.context.options(std::time::Duration::ZERO);
            let LockContext { engine, metrics, .. } = &*self.context;
            Cleanup::new(engine, metrics, leftover, &options, cooldown_end).start(end);
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if *self.has_ended.get_mut() {
            return;
        }
        // If an acquire attempt is still marked as in flight, its future was dropped before the
        // reply came. (The future borrows `self`, so it cannot still exist.) Record the attempt as
        // unanswered, because the store may still execute the command.
        self.token_state.end_attempt(AttemptEnd::Unanswered);
        let engine = &self.context.engine;
        let follow_up = engine.table.end_claim(&self.id, None, engine.clock.now());
        self.clean_up(follow_up, None, End::MaybeStored);
    }
}
