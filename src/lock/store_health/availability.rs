//! Whether the store answers.
//!
//! After an acquisition that was not answered, a probe in the background asks the store until it answers. The store is down
//! when neither was answered for [`DOWN_AFTER`]. From then on, acquisitions fail at once, and only the probe asks. So an outage
//! costs one wait for each process, not for each request.
//!
//! A missing permission does not heal by itself. After the first command that was refused for this reason, the probe tries all
//! commands that a lock needs. If it is refused too, acquisitions fail at once until it succeeds: otherwise they could acquire
//! locks that nothing can release.
//!
//! If the probe gets no connection, open ones may still work, for example after the password was changed, or if the server has
//! too many clients. So renewals continue, and every 200 ms one acquisition is tried. If it succeeds, all others are too.
//!
//! Only fresh failures count. After the process was paused, acquisitions ask the store again.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use crate::clock::Moment;
use crate::store::{StoreError, StoreErrorKind};

const DOWN_AFTER: Duration = Duration::from_secs(1);
pub(crate) const PROBE_EVERY: Duration = Duration::from_millis(100);
/// While a command is forbidden, which usually takes longer than an outage.
pub(crate) const PROBE_FORBIDDEN_EVERY: Duration = Duration::from_millis(200);
/// If the probe has not run for so long, the process was paused.
pub(crate) const PAUSED_AFTER: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(crate) struct Availability {
    /// When the first acquisition was sent that failed, if none was answered since; otherwise 0.
    failing_since: AtomicU64,
    /// The time of the last answer to any command.
    answered_at: AtomicU64,
    /// When the process was last known to run, while the store fails.
    running_at: Mutex<Moment>,
    /// The longest `command_timeout` of the acquisitions that have met an outage.
    longest_timeout: Mutex<Duration>,
    last_error: Mutex<Option<StoreError>>,
    /// Why the probe may not use a command that each lock needs.
    forbidden: Mutex<Option<StoreError>>,
    /// Whether `forbidden` contains an error. Each request reads it, without the mutex.
    is_forbidden: AtomicBool,
    /// When the next acquisition may try an open connection although new ones are refused.
    try_at: AtomicU64,
    /// Lives as long as the probe, which can end early: with its runtime, or because a metrics recorder panics.
    probe: Mutex<Weak<()>>,
}

impl Availability {
    /// The store has answered a command of any kind.
    pub(crate) fn any_answered(&self, now: Moment) {
        self.answered_at.store(now.0, Ordering::Relaxed);
    }

    fn answered_at(&self) -> Moment {
        Moment(self.answered_at.load(Ordering::Relaxed))
    }

    /// The store has answered an acquisition.
    pub(crate) fn answered(&self) {
        if self.failing_since.load(Ordering::Relaxed) != 0 {
            self.failing_since.store(0, Ordering::Relaxed);
        }
        if self.forbidden().is_some_and(|error| error.kind() == StoreErrorKind::Auth) {
            self.set_forbidden(None);
        }
    }

    pub(crate) fn forbidden(&self) -> Option<StoreError> {
        self.is_forbidden.load(Ordering::Acquire).then(|| self.forbidden.lock().clone()).flatten()
    }

    pub(crate) fn set_forbidden(&self, error: Option<StoreError>) {
        let mut forbidden = self.forbidden.lock();
        self.is_forbidden.store(error.is_some(), Ordering::Release);
        *forbidden = error;
    }

    /// Whether an acquisition may be tried once during this outage, because only new connections are
    /// refused. That is so for one caller in each [`PROBE_FORBIDDEN_EVERY`].
    pub(crate) fn claim_attempt(&self, outage: &StoreError, now: Moment) -> bool {
        let next = |at| (now >= Moment(at)).then_some((now + PROBE_FORBIDDEN_EVERY).0);
        matches!(outage.kind(), StoreErrorKind::Auth | StoreErrorKind::Tls | StoreErrorKind::Connect)
            && self.try_at.fetch_update(Ordering::Relaxed, Ordering::Relaxed, next).is_ok()
    }

    /// An acquisition that was sent at `sent` has failed.
    pub(crate) fn failed(&self, sent: Moment, now: Moment, error: &StoreError) {
        self.note_running(now);
        // Others may have been answered in the meantime.
        let since = sent.max(self.answered_at()).0.max(1);
        let _ = self.failing_since.compare_exchange(0, since, Ordering::Relaxed, Ordering::Relaxed);
        self.still_fails(error.clone());
    }

    pub(crate) fn still_fails(&self, error: StoreError) {
        *self.last_error.lock() = Some(error);
    }

    /// Forgets the failures from before a pause of the process. The probe continues.
    pub(crate) fn note_running(&self, now: Moment) {
        let mut running_at = self.running_at.lock();
        let pause = now.since(*running_at);
        if pause > PAUSED_AFTER && !self.is_usable() {
            // Before the acquisitions that have started since, and after those that were paused.
            self.failing_since.store((*running_at + (pause - PROBE_EVERY)).0, Ordering::Relaxed);
            *self.last_error.lock() = None;
            self.set_forbidden(None);
        }
        *running_at = now.max(*running_at);
    }

    /// Lets the probe wait as long as an acquisition with this `timeout` would.
    pub(crate) fn allow(&self, timeout: Duration) {
        let mut longest = self.longest_timeout.lock();
        *longest = timeout.max(*longest);
    }

    pub(crate) fn longest_timeout(&self) -> Duration {
        *self.longest_timeout.lock()
    }

    /// What a new probe keeps while it runs; `None` if there is one already.
    pub(crate) fn claim_probe(&self, now: Moment) -> Option<Arc<()>> {
        self.note_running(now);
        let mut probe = self.probe.lock();
        let running = (probe.strong_count() == 0).then(Arc::default)?;
        *probe = Arc::downgrade(&running);
        Some(running)
    }

    pub(crate) fn refuses_writes(&self) -> bool {
        let refuses = |error: &StoreError| {
            matches!(error.kind(), StoreErrorKind::OutOfMemory | StoreErrorKind::NoReplicas)
        };
        self.failing_since.load(Ordering::Relaxed) != 0
            && self.last_error.lock().as_ref().is_some_and(refuses)
    }

    /// Whether no acquisition was answered since `moment`.
    fn is_failing_since(&self, moment: Moment) -> bool {
        (1..=moment.0.max(1)).contains(&self.failing_since.load(Ordering::Relaxed))
    }

    /// Whether the last acquisition was answered, and nothing is forbidden.
    pub(crate) fn is_usable(&self) -> bool {
        self.failing_since.load(Ordering::Relaxed) == 0 && self.forbidden().is_none()
    }

    /// Why acquisitions fail at once, if they do. Without a probe, they ask the store themselves.
    pub(crate) fn outage(&self, now: Moment) -> Option<StoreError> {
        if self.is_usable() || !self.is_probed() {
            return None;
        }
        self.note_running(now);
        self.forbidden().or_else(|| {
            let since = self.failing_since.load(Ordering::Relaxed);
            let error = self
                .last_error
                .lock()
                .clone()
                .filter(|_| since != 0 && now.since(Moment(since)) >= DOWN_AFTER)?;
            let is_silent = now.since(self.answered_at()) >= DOWN_AFTER;
            (is_silent || error.kind().is_refusal()).then(|| error.during_outage(true))
        })
    }

    /// Why no connection can acquire, renew or release locks until an administrator permits it.
    pub(crate) fn forbidden_command(&self) -> Option<StoreError> {
        self.forbidden().filter(|error| error.kind() != StoreErrorKind::Auth && self.is_probed())
    }

    fn is_probed(&self) -> bool {
        self.probe.lock().strong_count() > 0
    }

    /// Marks the error of an acquisition that was started at `started`, if the store is down.
    ///
    /// Many requests at a time can delay the answers to acquisitions until these time out, and others
    /// are cancelled before their answer. So an answer to any other command, such as a renewal in the
    /// background, shows that the store works.
    pub(crate) fn check_outage(&self, error: StoreError, started: Moment, now: Moment) -> StoreError {
        self.note_running(now);
        let is_outage = self.is_failing_since(started) && !error.is_inconclusive();
        self.confirm_outage(error.during_outage(is_outage), started)
    }

    /// Removes the mark of an outage if the store has answered since `started`.
    pub(crate) fn confirm_outage(&self, error: StoreError, started: Moment) -> StoreError {
        let is_outage = error.is_outage()
            && !self.is_usable()
            && (self.answered_at() <= started || error.kind().is_refusal());
        error.during_outage(is_outage)
    }
}
