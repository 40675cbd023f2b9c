//! The health probe: detects the end of an outage by acquiring a test lock.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::sleep;

use super::{Meter, MeteredStore, PAUSED_AFTER, PROBE_EVERY, PROBE_FORBIDDEN_EVERY};
use crate::clock::Moment;
use crate::key::LockKey;
use crate::store::{Acquire, Attempt, Evidence, Owned, OwnerToken, StoreError, StoreErrorKind, Unanswered};

/// The TTL of the probe's test lock. The probe does not retry a failed release, so the lock must
/// expire quickly on its own.
const PROBE_TTL: Duration = Duration::from_secs(1);
/// The probe's initial command timeout, kept short so that a dead connection is detected and
/// replaced quickly. To allow for a slow store, the timeout doubles after each failed probe, up to
/// the longest `command_timeout` among the failed acquisitions.
const FIRST_TIMEOUT: Duration = Duration::from_millis(300);

/// Starts the background health check that polls a failed store until it recovers. Dropping the
/// last clone of the locker drops this value, which stops the check.
pub(crate) struct Probe {
    pub(crate) meter: Meter,
    pub(crate) prefix: Vec<u8>,
}

impl Probe {
    /// Records the result of an acquire attempt sent at time `sent`. Returns `true` if the caller
    /// should start the health probe.
    pub(crate) fn note_answer(
        &self,
        sent: Moment,
        result: Result<&Acquire, &StoreError>,
        timeout: Duration,
    ) -> bool {
        let Meter { availability, clock, .. } = &self.meter;
        match result {
            Err(error) if error.evidence() != Evidence::KeyOnly => {
                let now = clock.now();
                if shows_failure(error, now.since(sent), timeout) {
                    availability.failed(sent, now, error.clone());
                    return true;
                }
            }
            _ => availability.answered(matches!(result, Ok(Acquire::Held(_)))),
        }
        false
    }

    /// Returns the background action that probes the store until it works again, or `None` if a
    /// probe is already running.
    pub(crate) fn start(
        self: &Arc<Self>,
        immediately: bool,
        timeout: Duration,
    ) -> Option<impl FnOnce(Arc<dyn MeteredStore>) -> BoxFuture<'static, ()> + use<>> {
        self.meter.availability.allow(timeout);
        let running = self.meter.availability.start_probe(self.meter.clock.now())?;
        let this = Arc::downgrade(self);
        Some(move |store: Arc<dyn MeteredStore>| -> BoxFuture<'static, ()> {
            Box::pin(async move {
                let _running = running;
                tokio::select! {
                    biased;
                    () = notice_pauses(&this) => {}
                    () = until_usable(&this, &*store, immediately) => {}
                }
            })
        })
    }
}

/// Whether `error` indicates a current, store-wide failure. A timeout error is ignored if the
/// command's duration (`took`) far exceeds `timeout`. Such an overrun means that this process was
/// suspended, and says nothing about the store.
fn shows_failure(error: &StoreError, took: Duration, timeout: Duration) -> bool {
    error.evidence() == Evidence::StoreFailed
        && (error.kind() != StoreErrorKind::Timeout || took < timeout * 2 + PAUSED_AFTER)
}

async fn notice_pauses(this: &Weak<Probe>) {
    while let Some(probe) = this.upgrade() {
        probe.meter.availability.state.lock().note_running(probe.meter.clock.now());
        // Drop the strong reference before sleeping, so that this loop does not keep the probe
        // alive after the locker is dropped.
        drop(probe);
        sleep(PROBE_EVERY).await;
    }
}

async fn until_usable(this: &Weak<Probe>, store: &dyn MeteredStore, mut immediately: bool) {
    let mut pause = PROBE_EVERY;
    let mut timeout = FIRST_TIMEOUT;
    loop {
        if !immediately {
            sleep(pause).await;
        }
        let Some(this) = this.upgrade() else { return };
        let is_usable = || this.meter.availability.state.lock().is_usable();
        // Skip the probe if an acquisition succeeded while we slept, since that already proves that
        // the store has recovered.
        if std::mem::take(&mut immediately) || !is_usable() {
            probe(&this, store, timeout).await;
        }
        if is_usable() {
            return this.meter.metrics.store_is_up();
        }
        let state = this.meter.availability.state.lock();
        pause = if state.forbidden.is_some() { PROBE_FORBIDDEN_EVERY } else { PROBE_EVERY };
        timeout = (timeout * 2).min(state.longest_timeout).max(FIRST_TIMEOUT);
    }
}

/// Tests whether the store has recovered by acquiring, renewing and releasing a test lock.
async fn probe(this: &Probe, store: &dyn MeteredStore, timeout: Duration) {
    let availability = &this.meter.availability;
    let sent = this.meter.clock.now();
    if availability.fails_fast(sent).is_some() {
        let began = availability.state.lock().failing_since;
        this.meter.metrics.store_is_down(began.unwrap_or(Moment::ORIGIN));
    }
    let token = OwnerToken::random();
    let Ok(key) = LockKey::from_parts(["probe", token.as_str()]) else { return };
    let key = key.prefixed(&this.prefix);
    let unanswered = Unanswered::new();
    let attempt = Attempt { is_probe: true, ..Attempt::new(&key, &token, PROBE_TTL, timeout, &unanswered) };
    let result = store.acquire(attempt).await;
    let now = this.meter.clock.now();
    let forbidden = match result {
        Err(error) if error.is_forbidden() => {
            availability.failed(sent, now, error.clone());
            availability.change(|state| state.forbidden = Some(error));
            return;
        }
        // The store is working, and rejected only the probe's key, for example because an ACL
        // allows only the application's keys.
        Err(error) if error.evidence() == Evidence::KeyOnly => None,
        Err(error) => {
            if shows_failure(&error, now.since(sent), timeout) {
                availability.state.lock().last_error = Some(error);
            }
            return;
        }
        Ok(_) => {
            // Renew and release the test lock to check that the store permits these commands too.
            // Only permission and authentication errors matter here. If the release fails, the lock
            // simply expires within a second.
            let owned = Owned::new(&key, &token, timeout);
            match store.renew(owned, PROBE_TTL).await.err().filter(StoreError::is_forbidden) {
                None => store.release(owned).await.err().filter(StoreError::is_forbidden),
                error => error,
            }
        }
    };
    // The store replied, so the outage is over. A reply that rejects only the probe's key counts
    // too. Acquisitions still fail fast if `forbidden` is set, which means that the store denied
    // the probe's renewal or release.
    availability.change(|state| (state.failing_since, state.forbidden) = (None, forbidden));
}
