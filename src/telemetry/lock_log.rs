//! The log lines about a lock. Each begins with the event; the details are fields.
//!
//! Text that a client or another program can choose is logged as a string, which the formatter quotes. So a client cannot add
//! a field or a line.

use std::fmt::{Debug, Display};
use std::time::Duration;

use tracing::field::{DebugValue, debug};

use super::throttle::{Throttle, contain_panic};
use super::{KeyDisplay, ShownKey};
use crate::clock::Clock;
use crate::error::LostReason;
use crate::key::{KeyError, LockKey};
use crate::store::{Holder, OwnerToken, StoreError, labelled};

labelled! {
    /// The event of a refusal that is about neither a holder nor a missing key. Each has its own
    /// throttle, so that a frequent one hides no other.
    pub(crate) enum Refused {
        QueueFull = "lock queue full",
        Store = "request refused: lock store cannot be used",
        ShuttingDown = "request refused: locker is shutting down",
        Detached = "request refused: too many handlers run without a client",
        Disconnected = "request refused: client has disconnected",
        KeyFunction = "request refused by the key function",
        TooManyKeys = "request refused: too many keys",
        BodyTooLarge = "request refused: body too large",
        BodyTimeout = "request refused: body too slow",
        BodyUnreadable = "request refused: body cannot be read",
        MaxBuffered = "request refused: max_buffered is full",
    }
}

/// Logs the events of one lock name.
#[derive(Debug)]
pub(crate) struct LockLog {
    pub(super) lock: &'static str,
    pub(super) keys: KeyDisplay,
    lost: Throttle,
    release_failed: Throttle,
    clean_up_failed: Throttle,
    no_expiry: Throttle,
    refused: Throttle,
    refused_here: Throttle,
    /// For mistakes in the application.
    mistake: Throttle,
    /// Clients can cause it, so it does not use up the lines of the others.
    no_key: Throttle,
    incomplete_request: Throttle,
    job_failed: Throttle,
    /// One for each of [`Refused::ALL`].
    refusals: Vec<Throttle>,
}

const BURST: u32 = 5;
const PERIOD: Duration = Duration::from_secs(10);
/// For events that can continue for hours: releases that Redis forbids, locks that other instances hold, and requests
/// without a key. The last two can be normal, but help to find a holder or a mistake.
const LONG_PERIOD: Duration = Duration::from_secs(60);

impl LockLog {
    pub(super) fn new(lock: &'static str, keys: KeyDisplay, clock: &Clock) -> Self {
        let throttle = || Throttle::new(BURST, PERIOD, clock);
        Self {
            lock,
            keys,
            lost: throttle(),
            release_failed: Throttle::new(BURST, LONG_PERIOD, clock),
            clean_up_failed: Throttle::new(BURST, LONG_PERIOD, clock),
            no_expiry: Throttle::new(1, PERIOD, clock),
            refused: Throttle::new(1, LONG_PERIOD, clock),
            refused_here: Throttle::new(1, LONG_PERIOD, clock),
            mistake: throttle(),
            no_key: throttle(),
            incomplete_request: Throttle::new(1, LONG_PERIOD, clock),
            job_failed: throttle(),
            refusals: Refused::ALL.iter().map(|_| Throttle::new(1, LONG_PERIOD, clock)).collect(),
        }
    }

    pub(super) fn key<'a>(&self, key: &'a LockKey) -> DebugValue<ShownKey<'a>> {
        debug(self.keys.show(key))
    }

    pub(super) fn lost(
        &self,
        key: &LockKey,
        token: &OwnerToken,
        reason: LostReason,
        (held_for, ttl): (Duration, Duration),
    ) {
        self.lost.log(|suppressed| {
            tracing::warn!(
                lock = self.lock,
                key = self.key(key),
                reason = reason.as_str(),
                ?held_for,
                ?ttl,
                owner = token.label(),
                suppressed,
                "lock lost"
            );
        });
    }

    pub(crate) fn released_during_work(&self, key: &LockKey) {
        self.mistake.log(|suppressed| {
            tracing::error!(
                lock = self.lock,
                key = self.key(key),
                suppressed,
                "lock released before its work has ended: call HeldLock::keep before tokio::spawn"
            );
        });
    }

    /// The caller of `run_once` can overlook the error, because it is inside of the result.
    pub(crate) fn job_failed(&self, key: &LockKey) {
        self.job_failed.log(|suppressed| {
            tracing::warn!(
                lock = self.lock,
                key = self.key(key),
                suppressed,
                "job returned an error: the next call of run_once runs it again"
            );
        });
    }

    /// `run_once` could not keep the lock after the job.
    pub(crate) fn job_can_repeat(&self, key: &LockKey, at_least: Duration) {
        self.mistake.log(|suppressed| {
            tracing::error!(
                lock = self.lock,
                key = self.key(key),
                ?at_least,
                suppressed,
                "job took longer than at_least: the next call of run_once runs it again"
            );
        });
    }

    pub(super) fn release_failed(&self, key: &LockKey, token: &OwnerToken, reason: &str, held_for: Duration) {
        self.release_failed.log(|suppressed| {
            tracing::warn!(
                lock = self.lock,
                key = self.key(key),
                reason,
                ?held_for,
                owner = token.label(),
                suppressed,
                "lock release failed"
            );
        });
    }

    /// The lock stays until its ttl has passed.
    pub(super) fn clean_up_failed(&self, key: &LockKey, reason: &str) {
        self.clean_up_failed.log(|suppressed| {
            tracing::warn!(lock = self.lock, key = self.key(key), reason, suppressed, "lock clean-up failed");
        });
    }

    pub(super) fn no_expiry(&self, key: &LockKey, holder: &Holder) {
        self.no_expiry.log(|suppressed| {
            tracing::warn!(
                lock = self.lock,
                key = self.key(key),
                holder = holder.log_text(),
                suppressed,
                "lock key has no expiry"
            );
        });
    }

    /// An acquisition gave up because the lock stayed held. This is logged at info once a minute, for locks of this process and
    /// for others, and otherwise at debug. The holder `is_own` if the caller runs under its lock.
    pub(super) fn contended(
        &self,
        key: &LockKey,
        holder: &Holder,
        is_own: bool,
        attempts: u32,
        wait: Duration,
    ) {
        macro_rules! log {
            ($level:ident, $suppressed:expr, $event:literal) => {
                tracing::$level!(
                    lock = self.lock,
                    key = self.key(key),
                    holder = holder.log_text(),
                    remaining = holder.remaining().map(debug),
                    attempts,
                    ?wait,
                    suppressed = $suppressed,
                    $event
                )
            };
        }
        macro_rules! log_first {
            ($throttle:ident, $event:literal) => {
                if !self.$throttle.log(|suppressed| log!(info, suppressed, $event)) {
                    log!(debug, None::<u64>, $event);
                }
            };
        }
        // Work may use several places of a limit.
        if is_own && !key.has_limit() {
            self.mistake.log(|suppressed| {
                tracing::error!(
                    lock = self.lock,
                    key = self.key(key),
                    suppressed,
                    "lock requested by the work that already holds it: acquire it once, with one Locker"
                );
            });
        } else if holder.is_in_this_process() {
            log_first!(refused_here, "lock held by this process");
        } else if holder.is_finished() {
            log_first!(refused, "lock still held after its work has finished");
        } else if key.has_limit() {
            log_first!(refused, "lock limit reached");
        } else {
            log_first!(refused, "lock held by another process");
        }
    }

    /// A request was rejected because no key can be derived from it: an error unless the client is the cause.
    pub(super) fn no_key(&self, error: &KeyError) {
        let reason = error.to_string();
        if !matches!(error, KeyError::Missing | KeyError::Invalid(_)) {
            self.no_key.log(|suppressed| {
                tracing::error!(lock = self.lock, reason, suppressed, "lock key cannot be derived");
            });
        } else if !self.incomplete_request.log(|suppressed| {
            tracing::info!(lock = self.lock, reason, suppressed, "lock key missing in request");
        }) {
            tracing::debug!(lock = self.lock, reason, "lock key missing in request");
        }
    }

    /// Logs a refusal once a minute, and otherwise at debug. It is a warning if a limit of the
    /// service may be too low.
    #[cold]
    pub(crate) fn refused(&self, event: Refused, reason: &dyn Display) {
        macro_rules! log {
            ($level:ident, $suppressed:expr) => {
                tracing::$level!(
                    lock = self.lock,
                    reason = reason.to_string(),
                    suppressed = $suppressed,
                    "{}",
                    event.as_str()
                )
            };
        }
        let is_logged = self.refusals[event as usize].log(|suppressed| match event {
            Refused::Detached | Refused::BodyTooLarge | Refused::MaxBuffered => log!(warn, suppressed),
            _ => log!(info, suppressed),
        });
        if !is_logged {
            contain_panic(|| log!(debug, None::<u64>));
        }
    }

    /// An operator called [`Locker::force_release`](crate::Locker::force_release).
    pub(super) fn forced_release(&self, key: &LockKey, outcome: &'static str, error: Option<&StoreError>) {
        let error = error.map(ToString::to_string);
        tracing::warn!(lock = self.lock, key = self.key(key), outcome, error, "lock released by force");
    }
}
