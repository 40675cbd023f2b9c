//! Waits for a change in this process, or for a lock to become free in the store.

use std::future::pending;
use std::pin::pin;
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
use crate::store::{Holder, OwnerToken};
use crate::telemetry::WakeCause;

/// Processes that wait for a lock learn of its release at the same moment. They ask for it at
/// random moments within this time, so that most of them notice the first one's success without asking.
const SPREAD: Duration = Duration::from_millis(1);
/// Redis rounds remaining times down, so a key exists for up to a millisecond longer.
const TICK: Duration = Duration::from_millis(1);
/// While the store reports changes, it is asked this many times less often. Reports can be lost.
const WHILE_WATCHED: u32 = 4;

/// An entry in the queue of the store is valid for a second, and each attempt renews it.
const RENEW_ENTRY: Duration = Duration::from_millis(330);
/// Without reports, a waiter with an entry asks again after its position times a step: an eighth
/// of the holder's time beyond [`SHORT_HOLD`], but at least this. The offer for it lasts that much longer.
pub(super) const FIRST_STEP: Duration = Duration::from_millis(4);
/// On average, half a step is added to each turn. Short turns are where that fills a queue.
const SHORT_HOLD: Duration = Duration::from_millis(32);
/// The same limit is in `acquire_queued.lua`.
const LONGEST_POLL: Duration = Duration::from_millis(250);

/// What an acquisition needs only if the store refuses it.
pub(super) struct Waiting {
    wake_ups: Option<WakeUps>,
    backoff: Backoff,
    /// The holder that the last refusal has named, and since when it has had the lock.
    holder: Option<(Holder, Moment)>,
    /// The step that the last attempt has announced, and the one that suits the holder.
    steps: (Duration, Duration),
    /// When the last attempt was sent.
    sent: Moment,
    give_up: Moment,
}

impl Waiting {
    pub(super) fn new(backoff: Backoff) -> Self {
        Self {
            wake_ups: None,
            backoff,
            holder: None,
            steps: (FIRST_STEP, FIRST_STEP),
            sent: Moment(0),
            give_up: Moment(0),
        }
    }

    /// Returns the [`step`](crate::store::queue::Waiter::step) of an attempt that is about to be sent.
    pub(super) fn before_attempt(&mut self) -> Duration {
        let is_watched =
            self.wake_ups.as_ref().inspect(|wake_ups| wake_ups.forget()).is_some_and(WakeUps::all_taken);
        self.steps.0 = if is_watched { Duration::ZERO } else { self.steps.1 };
        self.steps.0
    }

    /// The store has refused an attempt that was `sent`. The last one is due at `give_up`.
    pub(super) fn refused(&mut self, error: &AcquireError, ttl: Duration, [sent, now, give_up]: [Moment; 3]) {
        (self.sent, self.give_up) = (sent, give_up);
        let earlier = self.holder.take();
        let AcquireError::Contended(holder) = error else { return };
        let since =
            earlier.filter(|(earlier, _)| earlier.token() == holder.token()).map_or(now, |(_, since)| since);
        // If the holder has the same ttl, what is left of that shows how long it has run at least.
        let used = holder.remaining().filter(|left| *left > ttl / 2).map(|left| ttl.saturating_sub(left));
        self.steps.1 =
            (now.since(since).max(used.unwrap_or_default()).saturating_sub(SHORT_HOLD) / 8).max(FIRST_STEP);
        self.holder = Some((holder.clone(), since));
    }

    /// For the next claim of the line.
    pub(super) fn into_wake_ups(self) -> Option<WakeUps> {
        self.wake_ups.inspect(WakeUps::forget)
    }

    /// Waits until the lock may be free, or offered. Returns what has ended the wait, unless it was
    /// a shutdown.
    pub(super) async fn until_free(
        &mut self,
        claim: &Claim,
        inherited: Option<WakeUps>,
        woken: &Notify,
    ) -> Option<WakeCause> {
        let LockContext { engine, settings, .. } = &*claim.context;
        let new = || match inherited {
            Some(inherited) => inherited.of(&claim.token),
            None => WakeUps::new(claim.key(), &claim.token, settings.command_timeout()),
        };
        let holder = self.holder.as_ref().map(|(holder, _)| holder);
        let wake_ups = holder.map(|_| &*self.wake_ups.get_or_insert_with(new));
        let position = holder.map_or(0, |holder| holder.position);
        // From the last attempt and not from its answer, because the next one has the same way to go.
        let now = engine.clock.now();
        let expires = holder.and_then(Holder::remaining).map(|left| (self.sent + left + TICK).since(now));
        let poll = if position > 0 { RENEW_ENTRY } else { self.backoff.next_delay() };
        let pause = poll.min(self.give_up.since(now)).min(expires.unwrap_or(Duration::MAX));
        let unwatched = (self.steps.0.min(self.steps.1) * position.into()).min(LONGEST_POLL);
        let changed = async {
            let Some(wake_ups) = wake_ups else { return pending().await };
            wake_ups.watch(&engine.keeper);
            match position {
                0 => until_reported_free(wake_ups).await,
                _ => until_turn(wake_ups, position, unwatched).await,
            }
        };
        tokio::select! {
            biased;
            () = engine.caller_refused() => None,
            () = woken.notified() => Some(WakeCause::Local),
            cause = changed => Some(cause),
            () = sleep(pause) => Some(if expires == Some(pause) { WakeCause::Ttl } else { WakeCause::Poll }),
        }
    }
}

/// For a waiter without an entry in a queue, which competes with all others.
async fn until_reported_free(wake_ups: &WakeUps) -> WakeCause {
    loop {
        wake_ups.free().notified().await;
        sleep(SPREAD.mul_f64(fastrand::f64())).await;
        if !wake_ups.all_taken() || wake_ups.is_offered() {
            return WakeCause::Push;
        }
    }
}

/// For a waiter with an entry. If the key is not watched, this returns after `unwatched`.
///
/// The waiter does not wait until the watch has read the key, which would add a round trip to each
/// turn. Each turn ahead of it causes at least one report, so it asks when the next one can be its own.
/// It asks one report earlier still, to learn when the offer to a process that was killed expires.
async fn until_turn(wake_ups: &WakeUps, position: u8, unwatched: Duration) -> WakeCause {
    let mut poll = pin!(sleep(unwatched));
    loop {
        if wake_ups.is_offered() || wake_ups.reports() >= u32::from(position - 1).max(1) {
            return WakeCause::Push;
        }
        tokio::select! {
            () = wake_ups.reported().notified() => {}
            () = wake_ups.free().notified() => if wake_ups.is_any_free() { return WakeCause::Push },
            () = &mut poll, if !wake_ups.all_taken() => if !wake_ups.all_taken() { return WakeCause::Poll },
        }
    }
}

/// Waits until the table wakes the claim, and returns whether that came before `until` and a shutdown.
pub(super) async fn until_woken(engine: &Engine, woken: &Notify, until: Moment) -> bool {
    tokio::select! {
        biased;
        () = engine.caller_refused() => false,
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
