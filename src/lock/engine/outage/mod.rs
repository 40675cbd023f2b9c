//! Detects outages of the store, and makes acquisitions fail fast during one.
//!
//! [`metered_store`] records each reply. After an acquisition fails, the [`probe`] (a background
//! health check) tests the store until it recovers. If the store stays silent for [`DOWN_AFTER`],
//! or keeps returning errors such as "out of memory", new acquisitions fail without contacting it.
//! Only the first requests of an outage therefore have to wait. If callers leave before their
//! attempts fail, the cleanup of those attempts reports the failure instead.
//!
//! **`OnStoreError::Proceed` runs a handler without its lock only if [`Availability::is_outage`]
//! classifies the error as an outage.** The rule is stricter if an HTTP request's own timeout
//! shortened its `max_wait`. Such a request proceeds only if acquisitions are already failing fast
//! (`http/request/acquire.rs`).
//!
//! Permission errors are not transient. After the first one, the probe tests every command that a
//! lock needs. If the probe is also denied, acquisitions fail immediately until a probe succeeds,
//! to avoid acquiring locks that cannot be released. A refused login has the same effect, unless the
//! store marks it as transient.
//!
//! If the probe cannot connect, existing connections may still work, for example after a password
//! change or when the server has too many clients. Renewals therefore continue, and a single
//! acquisition is periodically let through. If that acquisition succeeds, normal operation resumes.

mod metered_store;
mod probe;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

pub(crate) use self::metered_store::{IntoMetered, Meter, MeteredStore};
pub(crate) use self::probe::Probe;
use crate::clock::Moment;
use crate::store::{Evidence, StoreError, StoreErrorKind};

/// How long the store must be failing before acquisitions start to fail fast. The value matches the
/// default `max_wait`, because requests can simply wait out a shorter interruption.
const DOWN_AFTER: Duration = Duration::from_secs(1);
/// The interval between health probes while the store is down. The first successful probe ends the
/// outage.
pub(crate) const PROBE_EVERY: Duration = Duration::from_millis(100);
/// The interval between probes after a permission or authentication error. Probing is slower in
/// this case because Redis logs each denial, and the error persists until an administrator fixes
/// it.
const PROBE_FORBIDDEN_EVERY: Duration = Duration::from_millis(200);
/// If the probe task has not run for this long (five probe intervals), we assume that the whole
/// process was suspended.
const PAUSED_AFTER: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(crate) struct Availability {
    state: Mutex<State>,
    /// `false` only if the state [is usable](State::is_usable), so that requests to a healthy store
    /// need not lock the mutex. Written only while the mutex is held.
    may_be_unusable: AtomicBool,
    /// The [`Moment`] when any command last succeeded. If other commands are still succeeding, a
    /// failed acquisition is less likely to mean an outage.
    answered_at: AtomicU64,
}

#[derive(Debug, Default)]
struct State {
    /// When acquisitions started failing, usually the send time of the earliest failed attempt.
    /// Reset to `None` when the store replies normally to an acquisition or a probe.
    failing_since: Option<Moment>,
    last_error: Option<StoreError>,
    /// When this process last resumed from a suspension during which the store counted as failing.
    resumed_at: Moment,
    /// A heartbeat timestamp, updated regularly while the store is failing. A large gap between
    /// updates means that this process was suspended.
    running_at: Moment,
    /// The upper bound for the health probe's timeout: the longest `command_timeout` seen during an
    /// outage. With a shorter timeout, the probe could keep timing out on a slow store that is
    /// fast enough for requests.
    longest_timeout: Duration,
    /// The authentication or permission error, if any, that the probe got while connecting or while
    /// acquiring, renewing or releasing its test lock.
    forbidden: Option<StoreError>,
    /// While new connections are failing, the next time that an acquisition may try an existing
    /// connection.
    try_at: Moment,
    /// Tracks whether a probe is running: the probe task holds the only strong reference. Unlike a
    /// `bool`, this resets itself if the task panics or its runtime shuts down, so a new probe can
    /// always start.
    probe: Weak<()>,
}

impl State {
    /// Whether the store is considered healthy: acquisitions are not failing, and the probe reports
    /// no authentication or permission error.
    fn is_usable(&self) -> bool {
        self.failing_since.is_none() && self.forbidden.is_none()
    }

    fn is_probed(&self) -> bool {
        self.probe.strong_count() > 0
    }

    /// Updates the `running_at` heartbeat. If the process was suspended since the last update,
    /// earlier errors are discarded, because the store may have recovered in the meantime.
    fn note_running(&mut self, now: Moment) {
        let pause = now.since(self.running_at);
        if pause > PAUSED_AFTER && !self.is_usable() {
            // This process was suspended, and did not observe the store during that time. Restart
            // the outage timer from one probe interval ago, so that the suspension does not count
            // as downtime of the store.
            self.failing_since = Some(self.running_at + (pause - PROBE_EVERY));
            self.resumed_at = now;
            self.last_error = None;
            self.forbidden = None;
        }
        self.running_at = self.running_at.max(now);
    }
}

impl Availability {
    /// Whether `error` counts as an outage, which may allow the handler to run without a lock. The
    /// store must have been unusable ever since the acquire call started (`began`). If the store
    /// worked at any point in between, another request may have acquired the lock.
    ///
    /// | error evidence | reply to an acquisition since `began` | reply to another command | outage |
    /// |---|---|---|---|
    /// | `KeyOnly` or `Unknown` | | | no |
    /// | `StoreFailed` | yes | | no |
    /// | `StoreFailed`, by a refusal such as "out of memory" | no | | **yes** |
    /// | `StoreFailed`, by a timeout or a closed connection | no | yes | no |
    /// | `StoreFailed`, by a timeout or a closed connection | no | no | **yes** |
    ///
    /// The store classifies each error as a store-wide failure, a failure for this key only, or
    /// unknown. Replies to other commands matter because a burst of requests can make acquisitions
    /// time out on a working store while renewals still succeed.
    ///
    /// `entered` is when the call sent its first attempt, or queued behind another call. Silence is
    /// dated by the first attempt that failed, which may belong to a call that began slightly later.
    /// That date is therefore compared with `entered` instead of `began`. For example:
    ///
    /// | time | event |
    /// |---|---|
    /// | 0 ms | Redis sends its last reply, and then hangs |
    /// | 10 ms | call A begins (`began`), and its thread is descheduled |
    /// | 12 ms | call B begins, and sends an attempt |
    /// | 13 ms | A queues behind B (`entered`) |
    /// | 512 ms | B's attempt times out, so the store counts as failing since 12 ms |
    /// | 1,010 ms | A's `max_wait` ends with B's error (`now`) |
    ///
    /// This is an outage for A: the store was failing at 13 ms, and has not replied since 10 ms. If
    /// Redis had replied at 11 ms, another process could have acquired the lock during A's call.
    ///
    /// A call that arrives while a release is unanswered passes `now` as `entered`. Such a call
    /// waits up to 1.5 s for the release before it sends an attempt, so the failure is dated long
    /// after the call arrived. The unanswered release shows that the store was silent meanwhile.
    pub(crate) fn is_outage(&self, error: &StoreError, began: Moment, entered: Moment, now: Moment) -> bool {
        let mut state = self.state.lock();
        state.note_running(now);
        let was_failing_at = |moment| state.failing_since.is_some_and(|since| since <= moment);
        let is_silent = self.answered_at() <= began && was_failing_at(entered);
        let is_refusing = error.kind().is_refusal() && was_failing_at(began);
        error.evidence() == Evidence::StoreFailed && (is_silent || is_refusing)
    }

    /// Returns the error that acquisitions should fail fast with, or `None` if they should contact
    /// the store as usual.
    pub(crate) fn fails_fast(&self, now: Moment) -> Option<StoreError> {
        let mut state = self.state_if_in_doubt()?;
        // Fail fast only while a health probe is running. Without a probe, acquisitions must
        // contact the store, or this process would never notice a recovery.
        if state.is_usable() || !state.is_probed() {
            return None;
        }
        state.note_running(now);
        let fails_for_long = state.failing_since.is_some_and(|since| now.since(since) >= DOWN_AFTER);
        let is_silent = now.since(self.answered_at()) >= DOWN_AFTER;
        let error = state
            .last_error
            .as_ref()
            .filter(|error| fails_for_long && (is_silent || error.kind().is_refusal()));
        // A transient login failure has to last for `DOWN_AFTER`, like a closed connection. Otherwise
        // the first refused probe would let `OnStoreError::Proceed` run handlers without their locks.
        let forbidden = state.forbidden.as_ref().filter(|error| !error.is_transient());
        forbidden.or(error).cloned()
    }

    /// Returns the permission error if the store denies a command that locking requires. Such an
    /// error affects every connection until an administrator grants the permission.
    pub(crate) fn forbidden_command(&self) -> Option<StoreError> {
        let state = self.state_if_in_doubt()?;
        // Exclude authentication errors. They affect only new connections, so existing connections
        // may still work.
        state
            .forbidden
            .as_ref()
            .filter(|error| error.kind() != StoreErrorKind::Auth && state.is_probed())
            .cloned()
    }

    /// Whether to let one acquisition contact the store despite the `outage` error. After an
    /// authentication, TLS or connect error, new connections fail but an existing one may still
    /// work. For these errors, one attempt is allowed per [`PROBE_FORBIDDEN_EVERY`].
    pub(crate) fn may_try(&self, outage: &StoreError, now: Moment) -> bool {
        let mut state = self.state.lock();
        let may_try = now >= state.try_at && outage.kind().is_failure_to_connect();
        if may_try {
            state.try_at = now + PROBE_FORBIDDEN_EVERY;
        }
        may_try
    }

    /// Raises the probe's maximum command timeout to at least `timeout`.
    pub(crate) fn allow(&self, timeout: Duration) {
        let mut state = self.state.lock();
        state.longest_timeout = state.longest_timeout.max(timeout);
    }

    /// Records a successful reply to any command, such as a renewal, as evidence that the store is
    /// reachable.
    fn any_answered(&self, now: Moment) {
        self.answered_at.store(now.0, Ordering::Release);
    }

    fn answered_at(&self) -> Moment {
        Moment(self.answered_at.load(Ordering::Acquire))
    }

    /// Returns `None` if the store is known to be usable.
    fn state_if_in_doubt(&self) -> Option<MutexGuard<'_, State>> {
        self.may_be_unusable.load(Ordering::Acquire).then(|| self.state.lock())
    }

    /// Every change that can make the state unusable has to go through this method.
    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        self.may_be_unusable.store(!state.is_usable(), Ordering::Release);
    }

    /// Records that the store replied to an acquire attempt. A "lock is held" reply (`is_held`) is
    /// weaker evidence of health than a grant: it proves that reads work, but not that writes do.
    fn answered(&self, is_held: bool) {
        let Some(mut state) = self.state_if_in_doubt() else { return };
        let refuses_writes = |error: &StoreError| {
            matches!(error.kind(), StoreErrorKind::OutOfMemory | StoreErrorKind::NoReplicas)
        };
        if is_held && state.failing_since.is_some() && state.last_error.as_ref().is_some_and(refuses_writes) {
            return;
        }
        state.failing_since = None;
        state.forbidden.take_if(|error| error.kind() == StoreErrorKind::Auth);
        self.may_be_unusable.store(!state.is_usable(), Ordering::Release);
    }

    /// Records a failed acquire attempt. `sent` is the time at which the attempt was sent.
    fn failed(&self, sent: Moment, now: Moment, error: StoreError) {
        self.change(|state| {
            state.note_running(now);
            // Attempts fail in any order, and the earliest one dates the outage. But the store was
            // still working at its last reply, and a suspension of this process is no downtime.
            let since = sent.max(self.answered_at()).max(state.resumed_at);
            state.failing_since = Some(state.failing_since.map_or(since, |known| known.min(since)));
            state.last_error = Some(error);
        });
    }

    /// Registers a new probe, or returns `None` if one is already running. The probe task must keep
    /// the returned `Arc`, because dropping it marks the probe as stopped.
    fn start_probe(&self, now: Moment) -> Option<Arc<()>> {
        let mut state = self.state.lock();
        state.note_running(now);
        let running = (!state.is_probed()).then(Arc::default)?;
        state.probe = Arc::downgrade(&running);
        Some(running)
    }
}
