//! Logs and counts the waits and the failure of an acquisition.

use std::fmt;
use std::sync::Arc;

use super::Acquisition;
use crate::error::AcquireError;
use crate::key::LockKey;
use crate::lock::engine::{Claim, IfHeld, KnownHolder, LockContext, WaitReason};
use crate::lock::work::{Hold, current_work};
use crate::telemetry::HeldMeanwhile;

/// How many of its caller's locks the log line of a refusal names. A call can hold thousands.
const MOST_NAMED: usize = 4;

/// Writes a list such as `[KEY, KEY, KEY, KEY, and 7 more]`. Each key is shown as its own locker logs it,
/// so a hashed key stays hashed in the line of another locker.
fn write_names(locks: &[Arc<Hold>], f: &mut fmt::Formatter<'_>) -> fmt::Result {
    let mut list = f.debug_list();
    list.entries(locks.iter().take(MOST_NAMED).map(|hold| hold.metrics().key_display().show(hold.key())));
    if locks.len() > MOST_NAMED {
        list.entry(&format_args!("and {} more", locks.len() - MOST_NAMED));
    }
    list.finish()
}

impl Acquisition<'_> {
    /// Logs why the request is waiting, unless the reason is unchanged since its last wait.
    pub(super) fn log_wait(&mut self, key: &LockKey, reason: &WaitReason) {
        let text = match (reason, self.retry.as_ref().and_then(|retry| retry.holder())) {
            (WaitReason::Behind { .. }, _) => {
                "another request in this process holds it or is ahead in the queue"
            }
            (WaitReason::Store { .. }, Some(_)) => "the store reports another holder",
            (WaitReason::Store { .. }, None) => "a store command failed and will be retried",
            (WaitReason::Removal, _) => "the lock of an earlier request is still being released",
            (WaitReason::Handover, _) => "it is being handed over to this request",
            (WaitReason::Pause, _) => "letting other processes or earlier requests go first",
        };
        if self.logged_wait.replace(text) != Some(text) {
            self.context().metrics.log().debug(key, format_args!("waiting for lock: {text}"));
        }
    }

    /// Logs a long wait, except for a standby. `run_once` and fills do not wait in an acquisition,
    /// and log their waits themselves.
    pub(super) fn log_long_wait(&self, claim: &Claim) {
        if !self.options.waits() || self.options.is_scheduled_job {
            return;
        }
        let LockContext { engine, metrics, .. } = self.context();
        let holder = || match engine.table.known_holder(&claim.id)? {
            KnownHolder::Local(hold) => Some(Hold::upgrade(&hold)?.holder()),
            KnownHolder::Reported(holder) => Some(holder),
        };
        self.wait_of_call.unwrap_or(&self.own_wait).note(metrics, claim.key(), holder);
    }

    /// Records contention in the metrics, at most once per acquisition.
    pub(super) fn found_held(&mut self, key: &LockKey) {
        if self.options.if_held == IfHeld::Wait && !std::mem::replace(&mut self.was_contended, true) {
            self.metrics.found_held();
            let LockContext { engine, metrics, .. } = self.context();
            engine.hot_keys.contended(metrics.name(), key, engine.clock.now());
        }
    }

    /// Records a failed acquisition in the metrics, and annotates the error with whether the store
    /// is in an outage and whether the key is a semaphore.
    #[cold]
    pub(super) fn failed(&mut self, key: &LockKey, mut error: AcquireError) -> AcquireError {
        let engine = &self.context().engine;
        match error {
            AcquireError::Store(cause) => {
                let now = engine.clock.now();
                let entered = self.entered.unwrap_or(now);
                let is_outage = engine.availability.is_outage(&cause, self.options.arrived, entered, now);
                error = AcquireError::Store(cause.during_outage(is_outage));
            }
            AcquireError::Contended(_) | AcquireError::QueueFull => self.found_held(key),
            _ => {}
        }
        if self.options.if_held == IfHeld::StandBy {
            self.metrics.stood_by(&error);
            return error;
        }
        let is_own = matches!(&error, AcquireError::Contended(holder) if holder.token().is_some_and(current_work::has_token));
        let names = fmt::from_fn(|f| write_names(&self.holding.locks(), f));
        let held = HeldMeanwhile { names: &names, is_nested: self.holding.is_in_ordinary_lock() };
        self.metrics.failed(key, &error, is_own, self.holding.has_any_lock().then_some(held));
        if self.options.if_held == IfHeld::Skip && matches!(error, AcquireError::Contended(_)) {
            self.metrics.skipped();
        }
        if key.has_limit() { error.of_limit() } else { error }
    }
}
