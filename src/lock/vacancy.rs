//! Waits until a lock is free, without acquiring it.

use std::time::Duration;

use tokio::time::sleep;

use crate::key::LockKey;
use crate::lock::context::LockContext;
use crate::lock::queue::WakeUps;
use crate::store::OwnerToken;

/// Redis rounds remaining times down, so a key exists for up to a millisecond longer.
const TICK: Duration = Duration::from_millis(1);
/// While the store reports changes, it is asked this many times less often. Reports can be lost.
const WHILE_WATCHED: u32 = 4;

/// Returns when a place of `key` may be free, or if the store fails. Asks the store after each
/// `pause`, and when the lock is due to expire, because Redis can report an expiry late.
pub(super) async fn until_vacant(context: &LockContext, key: &LockKey, pause: Duration) {
    let LockContext { engine, settings, metrics, .. } = context;
    let (key, timeout) = (context.prefixed(key), settings.command_timeout());
    let wake_ups = WakeUps::new(&key, &OwnerToken::random(), timeout);
    // The queue of this process can refuse a lock that is free in the store. The caller must not
    // spin then.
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
