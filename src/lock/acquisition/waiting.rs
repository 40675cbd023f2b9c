//! Waits between two attempts to acquire a lock.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use tokio::time::{sleep, timeout};

use crate::clock::Moment;
use crate::error::AcquireError;
use crate::key::LockKey;
use crate::lock::backoff::Backoff;
use crate::lock::context::{Engine, LockContext};
use crate::lock::queue::WakeUps;
use crate::store::StoreErrorKind;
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

/// The end of the releases of `key` that their holders have not waited for, if there are any.
pub(super) fn own_releases(context: &LockContext, key: &LockKey) -> Option<BoxFuture<'static, ()>> {
    let LockContext { engine, settings, .. } = context;
    let holders = key.places().into_iter().flat_map(|place| engine.queues.holders_of(&place));
    let releases: Vec<_> = holders.filter_map(|holder| holder.upgrade()?.unawaited_release()).collect();
    (!releases.is_empty()).then(|| timeout(settings.command_timeout(), join_all(releases)).map(drop).boxed())
}

/// How long an acquisition may continue after `max_wait`, because neither a holder nor an outage has
/// caused `error`: its connection is still being opened, or a failed release is being repeated.
pub(super) fn overtime(context: &LockContext, error: &AcquireError) -> Duration {
    let attempts = match error {
        AcquireError::Store(error) if error.is_inconclusive() && error.kind() == StoreErrorKind::Timeout => 3,
        AcquireError::Contended(holder)
            if holder.token().is_some_and(|token| context.engine.removed.lock().contains(token)) =>
        {
            2
        }
        _ => 0,
    };
    context.settings.command_timeout() * attempts
}
