//! "Leader election" in `guide/jobs.md`.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use test_support::eventually::{eventually, secs};
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use tokio::time::{sleep, timeout};
use tower::BoxError;
use tower_redis_lock::{KeyError, Leadership, Locker, TermEnd, lock_key};

use super::{End, FastForward, Work, at};

test_support::recipe!("guide/jobs.md", "fn start_relay");

/// The name of its instance. The test can tell from the number of clones whether a loop has ended.
type Database = Arc<&'static str>;

thread_local!(static SENDER: Cell<&'static str> = const { Cell::new("") });

async fn send_next_batch(db: &Database) -> std::io::Result<()> {
    SENDER.set(db);
    Work::run().await
}

fn instance(redis: &RedisServer, name: &'static str) -> (Locker, Database) {
    let (locker, db) = (tolerant_locker(&redis.url(), "shop:"), Arc::new(name));
    start_relay(&locker, Arc::clone(&db)).unwrap();
    (locker, db)
}

#[tokio::test]
async fn leader_task_restarts_after_repeated_panics_and_errors() {
    let redis = RedisServer::start().await;
    let _instances = [instance(&redis, "a"), instance(&redis, "b")];
    for end in [End::Panic, End::Panic, End::Panic, End::Error, End::Error, End::Error] {
        Work::end(end);
    }
    Work::until_started(7).await;
}

#[tokio::test]
async fn leader_task_restarts_after_a_redis_restart() {
    let mut redis = RedisServer::start().await;
    let _instance = instance(&redis, "a");
    Work::until_started(1).await;
    redis.restart().await;
    Work::until_started(2).await;
    assert!(redis.get("shop:outbox").await.is_some());
}

#[tokio::test]
async fn drain_ends_the_leader_loop_and_another_instance_takes_over() {
    let redis = RedisServer::start().await;
    let (locker, db) = instance(&redis, "a");
    Work::until_started(1).await;
    let _other = instance(&redis, "b");
    Work::end(End::Success);
    assert_eq!(locker.drain(secs(10)).await.unfinished(), 0);
    eventually("the end of the loop", secs(60), async || Arc::strong_count(&db) == 1).await;
    eventually("the successor", secs(60), async || SENDER.get() == "b").await;
}

#[tokio::test]
async fn leader_whose_batch_hangs_steps_down_and_batches_resume_a_ttl_later() {
    let service = FastForward::starting_at(at(0, 0)).await;
    for name in ["a", "b"] {
        start_relay(&service.instance(), Arc::new(name)).unwrap();
    }
    Work::until_started(1).await;
    let first_term = service.redis.get("shop:outbox").await;
    service.skip(secs(15)).await;
    assert_eq!(Work::started(), 1, "a slow batch was stopped early");
    service.skip(secs(15)).await;
    sleep(secs(2)).await; // time for a standby to start too early
    assert_eq!((Work::started(), &service.redis.get("shop:outbox").await), (1, &first_term));
    // The key expires by Redis's own clock, which the test cannot move.
    let () = service.redis.command(&["PEXPIRE", "shop:outbox", "1"]).await;
    Work::until_started(2).await;
    assert_ne!(service.redis.get("shop:outbox").await, first_term);
    Work::end(End::Success);
    Work::until_started(3).await;
}
