//! What the engine learns about restarts and fail-overs of a store's server.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;

/// Notices that the server of a [`RedisStore`](crate::RedisStore) may have been restarted or replaced.
/// See [`LockStore::server_monitor`](super::LockStore::server_monitor).
#[derive(Debug)]
pub struct ServerMonitor {
    pub(super) server: Arc<dyn Monitored>,
    /// Counts how often all held locks have to be renewed at once.
    pub(super) changes: watch::Receiver<u64>,
    pub(super) seen: u64,
}

/// Which held locks the engine has to renew at once, to find out whether they are still there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recheck {
    /// The server may have been replaced.
    All,
    /// Retry only one failed renewal: retrying all of them would flood a server that is still loading.
    OneThatFails,
}

pub(super) trait Monitored: Debug + Send + Sync {
    fn start_delay(&self) -> Duration;
    fn follow(&self) -> BoxFuture<'static, ()>;
}

impl ServerMonitor {
    /// For how long no work may start, so that earlier holders can notice their loss. Usually zero.
    pub(crate) fn start_delay(&self) -> Duration {
        self.server.start_delay()
    }

    /// Stays connected to the server, or to its successor, as long as it is polled.
    pub(crate) fn follow(&self) -> BoxFuture<'static, ()> {
        self.server.follow()
    }

    /// Returns when held locks have to be renewed at once. Cancel safe.
    pub(crate) async fn changed(&mut self) -> Recheck {
        // The sender lives as long as `server`.
        let _ = self.changes.changed().await;
        let count = *self.changes.borrow_and_update();
        if std::mem::replace(&mut self.seen, count) == count { Recheck::OneThatFails } else { Recheck::All }
    }
}
