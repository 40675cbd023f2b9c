//! Shows a success of `run_once` to the calls that waited for it.
//!
//! Normally the job's key does that, because it stays as a finished token for `skip_for`. If little
//! or nothing is left of that period, a waiting call would find the key free, and repeat the work.
//! Keeping the key for longer would also turn away later calls, which may run. The holder therefore
//! stores its finished token under a second key, which only calls that waited read. So does a holder
//! whose release has to wait for a task.

use std::mem::DropGuard;
use std::time::Duration;

use tokio::time::sleep;

use crate::clock::Moment;
use crate::error::{AcquireError, LockError};
use crate::key::LockKey;
use crate::lock::{HeldLock, Locker, Reference};
use crate::store::{Acquire, Holder, OwnerToken, StoreError};
use crate::telemetry::{Details, Event};

/// The TTL of the second key. Subtracting the remaining TTL gives the age of the success by the
/// store's clock, so all versions must agree on this value.
const TTL: Duration = Duration::from_mins(5);
/// A waiting call reads the job's key about once a second, so it sees a token that stays this long.
const SHORTEST_NOTICE: Duration = Duration::from_secs(3);
/// How long the job's own key stays if the second key cannot be written. This is just enough for
/// one poll, because the key also turns away later calls.
const FALLBACK_NOTICE: Duration = Duration::from_secs(2);
/// The pause between two reads of the second key while the store fails.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// A run that has succeeded.
pub(super) struct Success {
    locker: Locker,
    held: HeldLock,
    key: LockKey,
    skip_for: Duration,
}

impl Success {
    /// Gives the lock of `held` a cooldown of `skip_for`, however the call ends from now on.
    pub(super) fn new(locker: Locker, held: HeldLock, key: LockKey, skip_for: Duration) -> Self {
        held.hold_at_least(skip_for);
        if !held.hold().has_cooldown() {
            let details = Details { skip_for: Some(skip_for), ..Details::of(held.key()) };
            held.hold().metrics().log().write(Event::JobCanRepeat, details);
        }
        Self { locker, held, key, skip_for }
    }

    /// Makes sure that waiting calls see the success. Call this before the release.
    pub(super) async fn announce(&self) {
        let Self { locker, held, key, skip_for } = self;
        // Like a holder, a waiting call may be paused or cut off from the store for up to a TTL.
        let notice = locker.settings().ttl().clamp(SHORTEST_NOTICE, TTL);
        // Only the release flags the job's key, and a task that has a handle delays the release.
        if *skip_for >= held.hold().age() + notice && !held.hold().is_shared() {
            return;
        }
        // If the write fails or is cancelled, the job's own key gets a cooldown. The background task
        // retries that until the store confirms it.
        let fallback = DropGuard::new(held, |held| held.hold_at_least(held.hold().age() + FALLBACK_NOTICE));
        if let Ok(true) = write(locker, &key_of(locker, key), &held.hold().token().finished()).await {
            DropGuard::dismiss(fallback);
        }
    }

    /// Releases the lock of a successful run. If the store does not confirm that, the background task
    /// retries, and [`is_shown_by`] recognizes the token meanwhile.
    pub(super) async fn release(&self, lock: Reference) {
        let Self { locker, held, .. } = self;
        if matches!(lock.release().await, Err(LockError::Store(_))) && held.hold().has_cooldown() {
            let now = locker.now();
            let mut unconfirmed = locker.jobs().unconfirmed_successes.lock();
            unconfirmed.retain(|(_, expires)| now < *expires);
            unconfirmed.push((held.hold().token().clone(), now + locker.settings().ttl()));
        }
    }
}

/// Whether `holder` is a run that has succeeded.
pub(super) fn is_shown_by(locker: &Locker, holder: &Holder) -> bool {
    let is_holder = |(token, _): &(OwnerToken, Moment)| holder.token() == Some(token);
    holder.is_finished() || locker.jobs().unconfirmed_successes.lock().iter().any(is_holder)
}

/// Stores `token` instead of any earlier success, and returns whether it did.
async fn write(locker: &Locker, key: &LockKey, token: &OwnerToken) -> Result<bool, StoreError> {
    match locker.records().create(key, token, TTL, 1).await? {
        Acquire::Held(earlier) => {
            let Some(earlier) = earlier.token() else { return Ok(false) };
            locker.records().replace(key, [earlier, token], TTL).await
        }
        _ => Ok(true),
    }
}

/// Whether a run succeeded while a call waited. The call `began` then, and first found the lock held
/// by `awaited`. The caller must hold the job's key.
pub(super) async fn came_during_wait(
    locker: &Locker,
    key: &LockKey,
    began: Moment,
    awaited: Option<&OwnerToken>,
) -> Result<bool, AcquireError> {
    let Some(success) = read(locker, &key_of(locker, key)).await? else { return Ok(false) };
    // The age covers a run that took over unseen, between two polls. The token covers a call that
    // began between a run's announcement and its release.
    let waited = locker.now().since(began);
    let is_recent = success.remaining().is_some_and(|left| TTL.saturating_sub(left) < waited);
    let is_awaited = awaited.is_some_and(|awaited| success.token() == Some(&awaited.finished()));
    Ok(success.is_finished() && (is_recent || is_awaited))
}

/// Reads the second key, and retries for as long as the takeover does. In a cluster, another master
/// can own this key, and can fail while the job's key is available.
async fn read(locker: &Locker, key: &LockKey) -> Result<Option<Holder>, AcquireError> {
    let settings = locker.settings();
    // After `TTL`, the success would have expired, and the call would repeat the work.
    let give_up_at = locker.now() + settings.max_wait().max(settings.ttl()).min(TTL);
    loop {
        match locker.read(key).await {
            Err(error) if error.is_transient() && locker.now() < give_up_at => {}
            result => return result.map_err(AcquireError::Store),
        }
        tokio::select! {
            biased;
            () = locker.until_refused() => return Err(AcquireError::ShuttingDown),
            () = sleep(RETRY_PAUSE) => {}
        }
    }
}

fn key_of(locker: &Locker, key: &LockKey) -> LockKey {
    locker.prefixed(&locker.prefixed(key).without_prefix().job_success())
}
