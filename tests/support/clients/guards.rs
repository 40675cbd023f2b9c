//! Short ways for a test to hold locks while it does something else.

use std::fmt;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;
use tower_redis_lock::{
    AcquireError, HeldLock, HeldLocks, LockError, LockGuard, LockKey, LockSettings, Locker, OnLost,
};

#[expect(async_fn_in_trait, reason = "the only implementation is known, and its futures are `Send`")]
pub trait Guards {
    /// Makes one attempt.
    async fn try_guard(&self, key: &LockKey) -> Result<LockGuard, AcquireError>;

    async fn guard_within(&self, key: &LockKey, max_wait: Duration) -> Result<LockGuard, AcquireError>;

    /// Calls `with_locks`, and returns when its work has begun.
    async fn keep_all(&self, keys: &[LockKey]) -> Result<KeptLocks, AcquireError>;
}

impl Guards for Locker {
    async fn try_guard(&self, key: &LockKey) -> Result<LockGuard, AcquireError> {
        self.no_wait().acquire_unsupervised(key).await
    }

    async fn guard_within(&self, key: &LockKey, max_wait: Duration) -> Result<LockGuard, AcquireError> {
        let settings = LockSettings::builder().max_wait(max_wait).build().unwrap();
        self.with_settings(settings).acquire_unsupervised(key).await
    }

    async fn keep_all(&self, keys: &[LockKey]) -> Result<KeptLocks, AcquireError> {
        let locker = self.with_settings(LockSettings::builder().on_lost(OnLost::Notify).build().unwrap());
        let (keys, (begin, begun), (end, ended)) = (keys.to_vec(), oneshot::channel(), oneshot::channel());
        let work = |locks| {
            begin.send(locks).unwrap();
            tokio::task::coop::unconstrained(ended.map(drop))
        };
        let mut call = async move { locker.with_locks_scoped(&keys, work).await }.boxed();
        let handles: HeldLocks = tokio::select! {
            biased;
            result = &mut call => return Err(of_acquisition(result.unwrap_err())),
            handles = begun => handles.unwrap(),
        };
        let held = handles.iter().map(HeldLock::watch).collect();
        Ok(KeptLocks { held, handles: Some(handles), call: Mutex::new(Some((end, call))) })
    }
}

/// A call of `with_locks`, and the sender whose drop ends its work.
type Call = (oneshot::Sender<()>, BoxFuture<'static, Result<(), LockError>>);

/// Holds several locks until it is released or dropped. The loss of one does not affect the others.
pub struct KeptLocks {
    held: Vec<HeldLock>,
    handles: Option<HeldLocks>,
    call: Mutex<Option<Call>>,
}

impl KeptLocks {
    /// Handles that only watch, in the order of the keys.
    pub fn held(&self) -> &[HeldLock] {
        &self.held
    }

    /// Waits for the store's replies, and returns the result of `with_locks`.
    pub async fn release(mut self) -> Result<(), LockError> {
        self.handles = None;
        self.end_work().unwrap().await
    }

    fn end_work(&mut self) -> Option<BoxFuture<'static, Result<(), LockError>>> {
        self.call.get_mut().unwrap().take().map(|(_end, call)| call)
    }
}

impl Drop for KeptLocks {
    /// The call ends while the handles still keep the locks, which are then released in the background.
    fn drop(&mut self) {
        self.end_work().map(FutureExt::now_or_never);
    }
}

impl fmt::Debug for KeptLocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.held.fmt(f)
    }
}

/// Panics unless `error` says that no work has started.
pub fn of_acquisition(error: LockError) -> AcquireError {
    match error {
        LockError::Acquire(error) => error,
        other => panic!("{other:?}"),
    }
}
