//! Reports restarts and failovers of a store's server to the lock engine.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;

use super::unanswered::Unanswered;
use crate::clock::Moment;

/// Notices that the server of a [`RedisStore`](crate::RedisStore) may have been restarted or replaced.
/// See [`LockStore::server_monitor`](super::LockStore::server_monitor).
#[derive(Debug)]
pub struct ServerMonitor {
    pub(super) server: Arc<dyn Monitored>,
    /// Carries the store's requests to renew locks immediately. An increased counter means "renew
    /// all held locks". A notification with the same value means "retry one failed renewal".
    pub(super) changes: watch::Receiver<u64>,
    pub(super) seen: u64,
    pub(super) is_queue_off: bool,
}

/// Which held locks the engine must renew immediately to verify that they still exist in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Recheck {
    /// Renew all held locks, because the server may have been restarted or replaced and have lost
    /// them.
    All,
    /// Retry only one failed renewal: retrying all of them would flood a server that is still loading.
    OneFailed,
}

pub(super) trait Monitored: Debug + Send + Sync {
    fn start_delay(&self) -> Duration;
    fn standby_start_delay(&self, found_held_at: Moment, answered_by: Moment) -> Duration;
    fn follow(&self) -> BoxFuture<'static, ()>;
}

impl ServerMonitor {
    /// Whether the store is one [without the queue](crate::RedisStore::without_queue). The monitor carries this,
    /// because each store that wraps a `RedisStore` forwards it.
    pub(crate) fn is_queue_off(&self) -> bool {
        self.is_queue_off
    }

    /// The remaining start delay: how long new work has to wait after a restart or failover, so
    /// that earlier holders can notice that their locks are lost. Usually zero.
    pub(crate) fn start_delay(&self) -> Duration {
        self.server.start_delay()
    }

    /// Returns how long a caller that waited for a lock, and has now acquired it, must delay its
    /// work. The lock may have become free only because a failover erased it, in which case the
    /// previous holder needs time to stop.
    ///
    /// `found_held_at` is when the caller saw the lock held (system clock). `attempts` shows
    /// whether the lock was acquired on a connection first used after that time, which suggests a
    /// failover.
    pub(crate) fn standby_start_delay(&self, found_held_at: Moment, attempts: &Unanswered) -> Duration {
        attempts.answered_by().map_or(Duration::ZERO, |by| self.server.standby_start_delay(found_held_at, by))
    }

    /// Returns a future that keeps reconnecting to the server, or to the new master after a
    /// failover, so that holders notice a restart quickly. The future runs until it is dropped.
    pub(crate) fn follow(&self) -> BoxFuture<'static, ()> {
        self.server.follow()
    }

    /// Waits until the store asks for held locks to be renewed immediately, and returns which ones.
    /// Cancel safe.
    pub(crate) async fn changed(&mut self) -> Recheck {
        // `changed` cannot fail, because `self.server` keeps the sender of the channel alive.
        let _ = self.changes.changed().await;
        let count = *self.changes.borrow_and_update();
        if std::mem::replace(&mut self.seen, count) == count { Recheck::OneFailed } else { Recheck::All }
    }
}
