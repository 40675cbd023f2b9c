//! Waits between two attempts to acquire a lock.

use std::time::Duration;

use tokio::time::sleep;

use crate::clock::Moment;
use crate::error::AcquireError;
use crate::lock::backoff::Backoff;
use crate::lock::context::Engine;
use crate::lock::queue::WakeUps;
use crate::telemetry::WakeCause;

/// Processes that wait for a lock learn of its release at the same moment. They ask for it at random moments within this
/// time, so that most of them notice the first one's success without asking.
const SPREAD: Duration = Duration::from_millis(1);
/// Redis rounds remaining times down, so a key exists for up to a millisecond longer.
const AFTER_EXPIRY: Duration = Duration::from_millis(1);

/// What a request needs that has to wait for the lock.
pub(super) struct Waiting {
    wake_ups: WakeUps,
    backoff: Backoff,
}

impl Waiting {
    pub(super) fn new(wake_ups: WakeUps, backoff: Backoff) -> Self {
        Self { wake_ups, backoff }
    }

    pub(super) fn into_wake_ups(self) -> WakeUps {
        self.wake_ups
    }

    /// Waits after `error` until the lock may be free. Returns what has ended the wait, or `None` if it was a shutdown.
    pub(super) async fn until_free(
        &mut self,
        engine: &Engine,
        error: &AcquireError,
        give_up: Moment,
        now: Moment,
    ) -> Option<WakeCause> {
        let Self { wake_ups, backoff } = self;
        let mut expires = None;
        if let AcquireError::Contended(holder) = error {
            wake_ups.watch(&engine.keeper);
            expires = holder.remaining().map(|remaining| remaining.saturating_add(AFTER_EXPIRY));
        }
        let poll = backoff.next_delay();
        let pause = expires.map_or(poll, |expires| expires.min(poll)).min(give_up.since(now));
        let end = now + pause;
        loop {
            tokio::select! {
                () = wake_ups.free().notified() => {}
                () = engine.shutdown.cancelled() => return None,
                () = sleep(end.since(engine.clock.now())) => {
                    return Some(if expires == Some(pause) { WakeCause::Ttl } else { WakeCause::Poll });
                }
            }
            sleep(SPREAD.mul_f64(fastrand::f64())).await;
            if !wake_ups.all_taken() {
                return Some(WakeCause::Push);
            }
        }
    }
}
