//! Acquires the locks of a request, or decides that it runs without them.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;

use super::config::Config;
use super::disconnect::while_connected;
use super::extract::KeyExtractor;
use super::keys::DistinctKeys;
use super::policy::OnStoreError;
use super::rejection::Rejection;
use super::share::{self, HeldLocks, Share};
use crate::error::AcquireError;
use crate::key::{KeyError, LockKey};
use crate::lock::Locker;
use crate::store::{StoreError, StoreErrorKind};
use crate::telemetry::BypassReason;

/// In the extensions of a request that runs without its lock, because the store cannot be used and
/// [`OnStoreError::Proceed`] was chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unguarded {
    kind: StoreErrorKind,
}

impl Unguarded {
    /// Why the store cannot be used.
    pub fn kind(&self) -> StoreErrorKind {
        self.kind
    }
}

/// Maximum number of handlers per layer that continue after their clients have disconnected. While so many run, new
/// requests are rejected.
const MAX_DETACHED: usize = 1000;

/// The locks of a request, or `None` if it runs without them.
pub(crate) type Locked = Result<Option<Share>, Rejection>;

/// Where a layer gets its keys.
pub(crate) trait KeySource {
    /// What was derived from the request before.
    type Derived;

    fn lock(
        &self,
        derived: Self::Derived,
        config: &Config,
        head: &mut Parts,
    ) -> impl Future<Output = Locked> + Send;
}

/// Marks a [`LockLayer`](crate::LockLayer) that takes its key from a [`KeyExtractor`], and does
/// not read the body. This is the default.
#[derive(Clone)]
pub struct FromHead(pub(super) Arc<dyn KeyExtractor>);

impl KeySource for FromHead {
    type Derived = ();

    fn lock(&self, (): (), config: &Config, head: &mut Parts) -> impl Future<Output = Locked> + Send {
        config.lock_one(self, head)
    }
}

impl fmt::Debug for FromHead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FromHead").finish_non_exhaustive()
    }
}

impl Config {
    async fn lock_one(&self, source: &FromHead, head: &mut Parts) -> Locked {
        let Self { locker, .. } = self;
        locker.register_metrics();
        let Some(key) = self.key(source, head)? else { return Ok(None) };
        if let Some(lock) = share::find(&head.extensions, locker, &key) {
            share::add(&mut head.extensions, lock.held().clone());
            return Ok(Some(Share::One { lock, is_own: false }));
        }
        if self.detached.len() >= MAX_DETACHED {
            return Err(Rejection::Overloaded);
        }
        let labelled = self.labelled(head);
        let max_wait = self.client_timeout.limit(head, locker.settings().max_wait());
        // Boxed, because it is larger than everything else that a request needs.
        let acquiring = Box::pin(labelled.as_ref().unwrap_or(locker).acquire_within(&key, max_wait));
        match while_connected(Some(&head.extensions), acquiring).await? {
            Ok(guard) => {
                share::add(&mut head.extensions, guard.held().clone());
                Ok(Some(Share::One { lock: guard.into_kept(), is_own: true }))
            }
            Err(error) => self.not_acquired(&error, max_wait, head),
        }
    }

    /// `spent`: how much of the client's time-out it took to derive the keys.
    pub(super) async fn lock_all(&self, keys: DistinctKeys, spent: Duration, head: &mut Parts) -> Locked {
        let Self { locker, .. } = self;
        let (mut of_outer, mut missing) = (Vec::new(), Vec::new());
        for key in keys.keys {
            let key = self.limited(key);
            let lock = share::find(&head.extensions, locker, &key);
            missing.extend(lock.is_none().then_some(key));
            of_outer.push(lock);
        }
        let is_own = !missing.is_empty();
        if is_own && self.detached.len() >= MAX_DETACHED {
            return Err(Rejection::Overloaded);
        }
        let labelled = self.labelled(head);
        let max_wait =
            self.client_timeout.limit(head, locker.settings().max_wait() + spent).saturating_sub(spent);
        let acquiring = Box::pin(labelled.as_ref().unwrap_or(locker).acquire_all_within(&missing, max_wait));
        let (mut locks, acquired) =
            match while_connected(is_own.then_some(&head.extensions), acquiring).await? {
                Ok(guards) => guards.into_parts(),
                Err(error) => return self.not_acquired(&error, max_wait, head),
            };
        let mut acquired = acquired.iter();
        let held = of_outer
            .iter()
            .filter_map(|lock| lock.as_ref().map(|lock| lock.held()).or_else(|| acquired.next()));
        let held: Vec<_> = held.collect();
        let seen = HeldLocks(keys.order.iter().map(|&index| held[index].clone()).collect());
        locks.extend(of_outer.into_iter().flatten());
        share::add_all(&mut head.extensions, seen, &locks);
        Ok(Some(Share::Several { locks: locks.into(), is_own }))
    }

    /// The key to lock, or `None` if this layer does not lock the request.
    fn key(&self, FromHead(extractor): &FromHead, head: &mut Parts) -> Result<Option<LockKey>, KeyError> {
        let reason = if self.applies_to(&head.method) {
            let key =
                extractor.extract(head).inspect_err(|error| self.locker.metrics().without_key(error))?;
            if let Some(key) = key {
                return Ok(Some(self.limited(key)));
            }
            BypassReason::NoKey
        } else {
            BypassReason::Disabled
        };
        self.bypass(reason, head);
        Ok(None)
    }

    fn limited(&self, key: LockKey) -> LockKey {
        match self.at_most {
            Some(limit) => key.at_most(limit),
            None => key,
        }
    }

    /// The locker with the label of the request, if it has one.
    #[inline]
    fn labelled(&self, head: &Parts) -> Option<Locker> {
        self.request_label.as_ref().and_then(|label| label(head)).map(|label| self.locker.with_owner(label))
    }

    pub(super) fn bypass(&self, reason: BypassReason, head: &mut Parts) {
        self.locker.metrics().bypassed(reason);
        share::hide(&mut head.extensions);
    }

    fn not_acquired(&self, error: &AcquireError, max_wait: Duration, head: &mut Parts) -> Locked {
        let Self { locker, .. } = self;
        match error {
            AcquireError::Store(error) if self.may_proceed(error, max_wait) => {
                self.bypass(BypassReason::FailOpen, head);
                head.extensions.insert(Unguarded { kind: error.kind() });
                Ok(None)
            }
            _ => Err(Rejection::from_acquire(error, locker.settings(), locker.context.typical_hold.get())),
        }
    }

    /// Whether a request runs without its lock after `error`, having waited for up to `max_wait`.
    fn may_proceed(&self, error: &StoreError, max_wait: Duration) -> bool {
        let Self { locker, .. } = self;
        // Otherwise, a request with a short time-out would run without its lock during a short interruption.
        let is_down = || max_wait >= locker.settings().max_wait() || locker.context.engine.is_down();
        self.on_store_error == OnStoreError::Proceed && error.is_outage() && is_down()
    }
}
