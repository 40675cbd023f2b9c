//! Finds out when an outage ends. [`availability`](crate::lock::store_health::availability) has the rules.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::sleep;

use super::{Engine, LockContext};
use crate::clock::Moment;
use crate::key::LockKey;
use crate::lock::store_health::availability::{PAUSED_AFTER, PROBE_EVERY, PROBE_FORBIDDEN_EVERY};
use crate::lock::store_health::metered_store::MeteredStore;
use crate::store::{Acquire, Attempt, Owned, OwnerToken, StoreError, StoreErrorKind, Unanswered};

const TTL: Duration = Duration::from_secs(1);
/// The time limit doubles with each probe, until it is as long as that of the acquisitions.
const FIRST_TIMEOUT: Duration = Duration::from_millis(300);

impl LockContext {
    /// Learns from the result of an acquisition that was sent at `sent`.
    pub(crate) fn note_answer(&self, sent: Moment, result: Result<&Acquire, &StoreError>) {
        let (availability, timeout) = (&self.engine.availability, self.settings.command_timeout());
        match result {
            Err(error) if error.is_fault_of_store() => {
                let now = self.engine.clock.now();
                if is_fresh(error, now.since(sent), timeout) {
                    availability.failed(sent, now, error);
                    self.start_probe(error.is_forbidden());
                }
            }
            // This shows only that the store can be read. The probe finds out when it accepts writes.
            Ok(Acquire::Held(_)) if availability.refuses_writes() => {}
            _ => availability.answered(),
        }
    }

    /// Learns from the result of a renewal or release.
    pub(crate) fn note_permission<T>(&self, result: &Result<T, StoreError>) {
        // A connection that is refused says nothing about the others.
        if matches!(result, Err(error) if error.is_forbidden() && error.kind() != StoreErrorKind::Auth) {
            self.start_probe(true);
        }
    }

    /// Asks the store until it can be used, unless a probe does so already.
    fn start_probe(&self, at_once: bool) {
        self.engine.availability.allow(self.settings.command_timeout());
        let Some(running) = self.engine.availability.claim_probe(self.engine.clock.now()) else { return };
        let engine = Arc::downgrade(&self.engine);
        // Other background tasks may wait for the end of the outage.
        self.engine.keeper.run_at_once(move |store| {
            Box::pin(async move {
                let _running = running;
                tokio::select! {
                    biased;
                    () = notice_pauses(&engine) => {}
                    () = until_usable(&engine, &*store, at_once) => {}
                }
            })
        });
    }
}

/// Whether the error of a command that `took` this time says how the store is now.
fn is_fresh(error: &StoreError, took: Duration, timeout: Duration) -> bool {
    !error.is_inconclusive() && (error.kind() != StoreErrorKind::Timeout || took < timeout * 2 + PAUSED_AFTER)
}

async fn notice_pauses(engine: &Weak<Engine>) {
    while engine.upgrade().map(|engine| engine.availability.note_running(engine.clock.now())).is_some() {
        sleep(PROBE_EVERY).await;
    }
}

async fn until_usable(engine: &Weak<Engine>, store: &dyn MeteredStore, mut at_once: bool) {
    let (mut pause, mut timeout) = (PROBE_EVERY, FIRST_TIMEOUT);
    loop {
        if !at_once {
            sleep(pause).await;
        }
        let Some(engine) = engine.upgrade() else { return };
        let availability = &engine.availability;
        if std::mem::take(&mut at_once) || !availability.is_usable() {
            probe(&engine, store, timeout).await;
        }
        if availability.is_usable() {
            return engine.store_metrics.set_store_up(true);
        }
        pause = if availability.forbidden().is_some() { PROBE_FORBIDDEN_EVERY } else { PROBE_EVERY };
        timeout = (timeout * 2).min(availability.longest_timeout()).max(FIRST_TIMEOUT);
    }
}

/// Acquires, renews and releases a lock of its own.
async fn probe(engine: &Engine, store: &dyn MeteredStore, timeout: Duration) {
    let (availability, sent) = (&engine.availability, engine.clock.now());
    if availability.outage(sent).is_some() {
        engine.store_metrics.set_store_up(false);
    }
    let token = OwnerToken::random();
    let Ok(key) = LockKey::from_parts(["probe", token.as_str()]) else { return };
    let (key, unanswered) = (key.prefixed(&engine.prefix), Unanswered::default());
    let forbidden = match store.acquire(Attempt::new(&key, &token, TTL, timeout, &unanswered)).await {
        Ok(_) => {
            // If one of these fails, the lock expires within a second.
            let owned = Owned::new(&key, &token, timeout);
            match store.renew(owned, TTL).await.err().filter(StoreError::is_forbidden) {
                None => store.release(owned).await.err().filter(StoreError::is_forbidden),
                error => error,
            }
        }
        Err(error) if error.is_forbidden() => Some(error.during_outage(true)),
        Err(error) if error.is_fault_of_store() => {
            if is_fresh(&error, engine.clock.now().since(sent), timeout) {
                availability.still_fails(error);
            }
            return;
        }
        // The store works, and permits only the keys of the application's locks.
        Err(_) => None,
    };
    if forbidden.is_none() {
        availability.answered();
    }
    availability.set_forbidden(forbidden);
}
