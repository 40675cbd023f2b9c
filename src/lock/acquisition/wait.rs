//! Waits for a change in this process, or for a lock to become free in the store.

use std::future::pending;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::sleep;

use crate::clock::Moment;
use crate::error::AcquireError;
use crate::key::LockKey;
use crate::lock::backoff::Backoff;
use crate::lock::claim::Claim;
use crate::lock::engine::{Engine, LockContext};
use crate::lock::keeper::WakeUps;
use crate::store::OwnerToken;
use crate::telemetry::WakeCause;

/// Processes that wait for a lock learn of its release at the same moment. They ask for it at
/// random moments within this time, so that most of them notice the first one's success without asking.
const SPREAD: Duration = Duration::from_millis(1);
/// Redis rounds remaining times down, so a key exists for up to a millisecond longer.
const TICK: Duration = Duration::from_millis(1);
/// While the store reports changes, it is asked this many times less often. Reports can be lost.
const WHILE_WATCHED: u32 = 4;

/// What an acquisition needs only if it has to wait.
pub(super) struct Waiting {
    pub(super) wake_ups: Option<WakeUps>,
    backoff: Backoff,
    /// Of the last refusal: whether there was a holder, and the remaining time of its lock.
    holder: Option<Option<Duration>>,
    give_up: Moment,
}

impl Waiting {
    pub(super) fn new(backoff: Backoff) -> Self {
        Self { wake_ups: None, backoff, holder: None, give_up: Moment(0) }
    }

    /// The store has refused an attempt. The last one is due at `give_up`.
    pub(super) fn refused(&mut self, error: &AcquireError, give_up: Moment) {
        self.holder =
            if let AcquireError::Contended(holder) = error { Some(holder.remaining()) } else { None };
        self.give_up = give_up;
    }

    /// Waits until the lock may be free. Returns what has ended the wait, unless it was a shutdown.
    pub(super) async fn until_free(
        &mut self,
        claim: &Claim,
        inherited: Option<WakeUps>,
        woken: &Notify,
    ) -> Option<WakeCause> {
        let LockContext { engine, settings, .. } = &*claim.context;
        let new = || {
            inherited.unwrap_or_else(|| WakeUps::new(claim.key(), &claim.token, settings.command_timeout()))
        };
        let wake_ups = self.holder.map(|_| &*self.wake_ups.get_or_insert_with(new));
        let (now, expires) =
            (engine.clock.now(), self.holder.flatten().map(|left| left.saturating_add(TICK)));
        let pause =
            self.backoff.next_delay().min(self.give_up.since(now)).min(expires.unwrap_or(Duration::MAX));
        let reported = async {
            let Some(wake_ups) = wake_ups else { return pending().await };
            wake_ups.watch(&engine.keeper);
            loop {
                wake_ups.free().notified().await;
                sleep(SPREAD.mul_f64(fastrand::f64())).await;
                if !wake_ups.all_taken() {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            () = engine.shutdown.cancelled() => None,
            () = woken.notified() => Some(WakeCause::Local),
            () = reported => Some(WakeCause::Push),
            () = sleep(pause) => Some(if expires == Some(pause) { WakeCause::Ttl } else { WakeCause::Poll }),
        }
    }
}

/// Waits until the table wakes the claim, and returns whether that came before `until` and a shutdown.
pub(super) async fn until_woken(engine: &Engine, woken: &Notify, until: Moment) -> bool {
    tokio::select! {
        biased;
        () = engine.shutdown.cancelled() => false,
        () = woken.notified() => true,
        () = sleep(until.since(engine.clock.now())) => {
            // The claim ahead may wait for a background task whose runtime has ended.
            engine.keeper.ensure_running();
            false
        }
    }
}

/// Returns when a place of `key` may be free, or if the store fails, without acquiring it. Asks the
/// store after each `pause`, and when the lock is due to expire, because Redis can report an expiry late.
pub(crate) async fn until_vacant(context: &LockContext, key: &LockKey, pause: Duration) {
    let LockContext { engine, settings, metrics, .. } = context;
    let (key, timeout) = (context.prefixed(key), settings.command_timeout());
    let wake_ups = WakeUps::new(&key, &OwnerToken::random(), timeout);
    // The table can refuse a lock that is free in the store. The caller must not spin then.
    sleep(TICK).await;
    loop {
        let mut pause = if wake_ups.all_taken() { pause * WHILE_WATCHED } else { pause };
        for place in key.places() {
            let holder = match engine.store.holder(&place, timeout).await {
                Ok(Some(holder)) => holder,
                Ok(None) => return,
                // The caller's next attempt shows whether the store is down.
                Err(_) => return sleep(pause).await,
            };
            match holder.remaining() {
                Some(remaining) => pause = pause.min(remaining.saturating_add(TICK)),
                None => metrics.no_expiry(&place, &holder),
            }
        }
        wake_ups.watch(&engine.keeper);
        tokio::select! {
            () = wake_ups.free().notified() => return,
            () = sleep(pause) => {}
        }
    }
}
