//! What `inspect` needs from a locker.

use std::mem::DropGuard;
use std::sync::Arc;

use super::Locker;
use crate::key::LockKey;
use crate::lock::engine::{HeldSnapshot, Observer, WaitingSnapshot};
use crate::lock::work::Hold;
use crate::store::{Owned, OwnerToken, Ownership, Release, StoreError};
use crate::telemetry::HotKeyCount;

impl Locker {
    /// Describes all held locks and waiting requests of this locker and its clones.
    pub(crate) fn snapshot(&self) -> (Vec<HeldSnapshot>, Vec<WaitingSnapshot>) {
        let (waiting, held) = self.context.engine.table.snapshot();
        (held.iter().filter_map(|hold| Hold::upgrade(hold)?.snapshot()).collect(), waiting)
    }

    pub(crate) fn most_contended(&self, lock: Option<&str>) -> Vec<HotKeyCount> {
        self.context.engine.hot_keys.hottest(lock, self.now())
    }

    /// Removes `token` from `key`, which already includes the prefix, and counts and logs that.
    pub(crate) async fn release_by_force(
        &self,
        key: &LockKey,
        token: &OwnerToken,
    ) -> Result<Release, StoreError> {
        self.context.register_metrics();
        // The release is reported even if this call is cancelled.
        let mut reported = DropGuard::new(None, |result| self.metrics().forced_release(key, result));
        let result = self.release_place(key, token).await;
        *reported = Some(result.clone());
        result
    }

    async fn release_place(&self, key: &LockKey, token: &OwnerToken) -> Result<Release, StoreError> {
        let (store, timeout) = (&self.context.engine.store, self.settings().command_timeout());
        let mut result = Release::Missing;
        for place in key.places() {
            let holder = self.read(&place).await?;
            // `Released` can be wrong, so check it against the holder read above. A store that had
            // to resend the command assumes that its first attempt removed the lock, even if
            // `token` never held that lock.
            let release = match (store.release(Owned::new(&place, token, timeout)).await?, holder) {
                (Release::Released, None) => Release::Missing,
                (Release::Released, Some(holder)) if holder.token() != Some(token) => Release::NotOwned,
                (release, _) => release,
            };
            if let Some(hold) = self.hold_of(&place, token) {
                hold.found(match release {
                    Release::Released | Release::Missing => Ownership::Free,
                    Release::NotOwned | Release::PassedOn => Ownership::Other,
                });
            }
            match release {
                Release::Released | Release::PassedOn => return Ok(release),
                Release::NotOwned => result = release,
                Release::Missing => {}
            }
        }
        Ok(result)
    }

    #[cfg(feature = "inspect")]
    pub(crate) fn is_clone_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.context.engine, &other.context.engine)
    }

    /// The lock that this process holds with this token.
    pub(crate) fn hold_of(&self, key: &LockKey, token: &OwnerToken) -> Option<Arc<Hold>> {
        let hold = Hold::upgrade(&self.context.engine.table.holder_with(key, token)?)?;
        hold.snapshot().is_some_and(|seen| seen.key == *key).then_some(hold)
    }
}
