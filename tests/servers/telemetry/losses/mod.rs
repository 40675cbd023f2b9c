//! `tower_lock_lost_total` under work that ends before a watch or a renewal could notice a loss.

mod counted;
mod not_counted;

use std::time::Duration;

use test_support::doubles::Tune;
use test_support::doubles::recorded::Recorded;
use test_support::eventually::{eventually, ms, secs};
use test_support::lockers::{builder_on, ttl_and_wait};
use tower_redis_lock::store::LockStore;
use tower_redis_lock::telemetry::names::HELD;
use tower_redis_lock::{KeeperMode, LockSettingsBuilder, Locker, RedisStore};

const WORK: Duration = ms(5);

/// Postpones the watch and the renewals, so that the work counts as short even on a busy machine.
fn unwatched() -> LockSettingsBuilder {
    ttl_and_wait(secs(300), secs(60)).watch_after(secs(60))
}

/// Runs its background task on the test's thread, which has the recorder.
fn locker_on(store: impl LockStore, settings: LockSettingsBuilder) -> Locker {
    builder_on(store, "p:", settings).keeper(KeeperMode::Task).build().unwrap()
}

fn locker(url: &str, settings: LockSettingsBuilder) -> Locker {
    locker_on(RedisStore::new(url).unwrap(), settings)
}

async fn until_all_locks_ended(recorded: &Recorded) {
    eventually("all locks to end", secs(30), async || recorded.sum(HELD, &[]) == 0.0).await;
}
