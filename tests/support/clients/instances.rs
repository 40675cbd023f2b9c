//! Lockers on a real Redis, each of which stands for a process, and the order of their requests.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::sleep;
use tower_redis_lock::{
    AcquireError, KeeperMode, LockGuard, LockKey, LockSettings, Locker, LockerBuilder, RedisStore,
};

use super::running::{Running, ends};
use crate::checks::eventually::{eventually, eventually_some, ms, secs};
use crate::checks::stalls::{OVERLOADED_WAITER, Stalls};

/// No lock is renewed or expires during a test. The prefix is `p:`.
fn builder(store: RedisStore) -> LockerBuilder {
    let settings = LockSettings::builder().ttl(secs(300)).max_wait(secs(60)).command_timeout(secs(5));
    Locker::builder(store, "p:").settings(settings.build().unwrap())
}

pub fn instance(url: &str) -> Locker {
    instance_on(RedisStore::new(url).unwrap())
}

pub fn instance_on(store: RedisStore) -> Locker {
    builder(store).build().unwrap()
}

/// Its background task runs on the thread of the test, so the test's subscriber gets all its log lines.
pub fn instance_on_this_thread(url: &str) -> Locker {
    builder(RedisStore::new(url).unwrap()).keeper(KeeperMode::Task).build().unwrap()
}

/// Returns `None` if the store failed. Any other error panics, so that a test that waits for a recovery
/// does not retry a wrong refusal.
#[track_caller]
pub fn unless_store_failed(result: Result<LockGuard, AcquireError>) -> Option<LockGuard> {
    match result {
        Err(AcquireError::Store(_)) => None,
        result => Some(result.unwrap()),
    }
}

/// Acquires a lock, and tries again while the store fails.
pub async fn acquire_when_available(locker: &Locker, key: &LockKey) -> LockGuard {
    let acquire = async || unless_store_failed(locker.acquire_unsupervised(key).await);
    eventually_some("the store to be available", secs(60), acquire).await
}

/// Acquires and releases a lock, so that the locker has a connection to the server of that key.
pub async fn take_turn(locker: &Locker, key: &LockKey) {
    acquire_when_available(locker, key).await.release().await.unwrap();
}

/// Requests for one key. They are numbered in order of arrival, and record the order in which they run.
pub struct Arrivals {
    key: LockKey,
    requests: Vec<Running<()>>,
    order: Arc<Mutex<Vec<usize>>>,
    stalls: Stalls,
}

impl Arrivals {
    pub fn at(key: &LockKey) -> Self {
        Self { key: key.clone(), requests: Vec::new(), order: Arc::default(), stalls: Stalls::measure() }
    }

    /// Starts a request, and returns immediately.
    pub fn add(&mut self, locker: &Locker) {
        let (locker, key, order) = (locker.clone(), self.key.clone(), Arc::clone(&self.order));
        let number = self.requests.len();
        self.requests.push(Running::start(async move {
            let guard = locker.acquire_unsupervised(&key).await.unwrap();
            order.lock().push(number);
            // Handlers under 10 ms may pass the queue.
            sleep(ms(30)).await;
            guard.release().await.unwrap();
        }));
    }

    /// Starts a request. Returns when the store has refused it, or it waits behind another request.
    pub async fn add_waiting(&mut self, locker: &Locker) {
        let waiting = || {
            let inspection = locker.inspect();
            inspection.waiting().iter().filter(|seen| seen.refusals() > 0 || seen.position() > 0).count()
        };
        let before = waiting();
        self.add(locker);
        eventually("the request to wait", secs(20), async || waiting() > before).await;
        // The queue compares times of arrival in whole milliseconds, as each process reports them.
        sleep(ms(20)).await;
    }

    /// Waits for all requests. Panics if they ran out of order, or returns an error if a stall
    /// explains that.
    pub async fn ran_in_order(self) -> Result<(), String> {
        ends(self.requests).await;
        let order = self.order.lock();
        if order.is_sorted() {
            Ok(())
        } else {
            Err(self.stalls.excuse(OVERLOADED_WAITER, &format!("the requests ran as {order:?}")))
        }
    }
}
