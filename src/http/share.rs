//! The locks of a request. Several layers can share one lock.

use std::future::Future;
use std::ops::Deref;
use std::slice;
use std::sync::Arc;

use futures_util::future::{Either, join_all};
use http::Extensions;

use crate::error::LostReason;
use crate::http::policy::ReleaseMode;
use crate::key::LockKey;
use crate::lock::{HeldLock, KeptLock, Locker, LossSignal, OnLost};

/// The locks of a request with several keys: a slice with one [`HeldLock`] for each key, in the
/// order in which the key function returned them. A repeated key has the same lock each time.
///
/// In axum, this is an extractor. In hyper and tonic, it is in the extensions of the request.
///
/// ```
/// use tower_redis_lock::{HeldLocks, Rejection};
///
/// async fn transfer(locks: HeldLocks) -> Result<String, Rejection> {
///     let (from, to) = (locks[0].fencing_token().await?, locks[1].fencing_token().await?);
///     Ok(format!("transferred with the fencing tokens {from} and {to}"))
/// }
/// ```
#[derive(Clone, Debug)]
pub struct HeldLocks(pub(super) Arc<[HeldLock]>);

impl Deref for HeldLocks {
    type Target = [HeldLock];

    fn deref(&self) -> &[HeldLock] {
        &self.0
    }
}

impl<'a> IntoIterator for &'a HeldLocks {
    type Item = &'a HeldLock;
    type IntoIter = slice::Iter<'a, HeldLock>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// How a request holds the locks of one layer. `is_own`: this layer has acquired a lock. Otherwise
/// outer layers have acquired all of them for the same request.
pub(crate) enum Share {
    One { lock: KeptLock, is_own: bool },
    Several { locks: Box<[KeptLock]>, is_own: bool },
}

impl Share {
    pub(crate) fn is_own(&self) -> bool {
        let (Self::One { is_own, .. } | Self::Several { is_own, .. }) = self;
        *is_own
    }

    fn held(&self) -> impl Iterator<Item = &HeldLock> {
        let locks = match self {
            Self::One { lock, .. } => slice::from_ref(lock),
            Self::Several { locks, .. } => locks,
        };
        locks.iter().map(KeptLock::held)
    }

    pub(crate) fn lost_reason(&self) -> Option<LostReason> {
        self.held().find_map(HeldLock::lost_reason)
    }

    /// A lock whose loss has stopped the request.
    pub(crate) fn stopped_by(&self) -> Option<&HeldLock> {
        self.held().find(|held| held.lost_reason().is_some() && stops_on_loss(held))
    }

    /// Reports a loss that stops the request.
    pub(crate) fn loss_signal(&self) -> LossSignal {
        LossSignal::of(self.held().filter(|held| stops_on_loss(held)))
    }

    /// Runs the handler, and drops it if a lock is lost.
    pub(crate) fn run<F: Future>(&self, handler: F) -> impl Future<Output = Result<F::Output, LostReason>> {
        match self {
            Self::One { lock, .. } => Either::Left(lock.held().run_as_set(handler)),
            Self::Several { locks, .. } => Either::Right(Box::pin(self.loss_signal().run(locks, handler))),
        }
    }

    pub(crate) fn handler_aborted(&self) {
        if let Some(lost) = self.stopped_by() {
            lost.hold().handler_aborted();
        }
    }

    /// Releases the locks. A failure is counted and logged by the lock itself.
    pub(crate) async fn release(self, mode: ReleaseMode) {
        // Also that of an outer layer, which may not hold the lock until the end of the body.
        let waits = mode == ReleaseMode::BeforeResponse;
        match self {
            Self::One { lock, .. } if waits => drop(lock.release().await),
            Self::Several { locks, .. } if waits => {
                drop(join_all(locks.into_iter().map(KeptLock::release)).await)
            }
            Self::One { lock, .. } => lock.start_release(),
            Self::Several { locks, .. } => locks.into_iter().for_each(KeptLock::start_release),
        }
    }
}

pub(crate) fn stops_on_loss(held: &HeldLock) -> bool {
    held.settings().on_lost() == OnLost::Abort
}

/// The locks of a request, without the one that the handler sees as its [`HeldLock`].
#[derive(Clone, Default)]
struct OtherLocks(Vec<HeldLock>);

/// All locks that a request holds.
pub(crate) fn locks_of(extensions: &Extensions) -> impl Iterator<Item = &HeldLock> {
    let outer = extensions.get::<OtherLocks>().into_iter().flat_map(|OtherLocks(locks)| locks);
    extensions.get::<HeldLock>().into_iter().chain(outer)
}

/// A share in the lock of an outer layer, if it is the lock that `locker` would acquire for `key`.
///
/// The inner request can outlive the outer handler, for example in a background task, so it gets its own share.
pub(crate) fn find(extensions: &Extensions, locker: &Locker, key: &LockKey) -> Option<KeptLock> {
    locks_of(extensions).find(|held| locker.holds(held, key)).and_then(HeldLock::keep)
}

/// Makes `held` the lock that the handler sees.
pub(crate) fn add(extensions: &mut Extensions, held: HeldLock) {
    hide(extensions);
    extensions.insert(held);
}

/// Makes `seen` the locks that the handler sees. `locks` has each of them once.
pub(crate) fn add_all(extensions: &mut Extensions, seen: HeldLocks, locks: &[KeptLock]) {
    let Some(first) = seen.first() else { return };
    add(extensions, first.clone());
    let others = locks.iter().map(KeptLock::held).filter(|held| held.key() != first.key());
    extensions.get_or_insert_default::<OtherLocks>().0.extend(others.cloned());
    extensions.insert(seen);
}

/// Hides the lock of an outer layer from the handler, which would take it for that of the innermost layer.
pub(crate) fn hide(extensions: &mut Extensions) {
    if let Some(outer) = extensions.remove::<HeldLock>() {
        extensions.get_or_insert_default::<OtherLocks>().0.push(outer);
        extensions.remove::<HeldLocks>();
    }
}
