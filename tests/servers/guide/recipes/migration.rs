//! "Migrations" in `guide/jobs.md`.

use std::cell::Cell;
use std::time::Duration;

use test_support::eventually::secs;
use test_support::lockers::redis_locker;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::time::sleep;
use tower::BoxError;
use tower_redis_lock::{LockSettings, Locker, lock_key};

use super::{End, Work, other_process};

test_support::recipe!("guide/jobs.md", "fn migrate_in_turn");

/// The schema that a release needs.
type Pool = u32;

thread_local!(static SCHEMA: Cell<u32> = const { Cell::new(0) });

async fn migrate(needed: Pool) -> std::io::Result<()> {
    if SCHEMA.get() < needed {
        Work::run().await?;
        SCHEMA.set(needed);
    }
    Ok(())
}

/// Returns the schema with which the instance begins to serve.
fn start(url: &str, release: u32) -> Running<u32> {
    let locker = redis_locker(url, "shop:", LockSettings::builder().ttl(secs(9)).command_timeout(secs(1)));
    Running::start(async move { migrate_in_turn(&locker, release).await.map(|()| SCHEMA.get()).unwrap() })
}

#[tokio::test]
async fn release_that_starts_during_a_migration_waits_and_migrates_and_a_rollback_starts_immediately() {
    let redis = RedisServer::start().await;
    let first = start(&redis.url(), 1);
    Work::until_started(1).await;
    let second = [(); 3].map(|()| start(&redis.url(), 2));
    sleep(secs(2)).await;
    assert!(Work::started() == 1 && !second.iter().any(Running::has_ended));
    Work::end(End::Success);
    assert_eq!(first.end().await, 1);
    Work::end(End::Success);
    for instance in second {
        assert_eq!(instance.end().await, 2);
    }
    assert_eq!((start(&redis.url(), 1).end().await, Work::started()), (2, 2));
}

#[tokio::test]
async fn instance_migrates_after_the_holder_was_killed() {
    if let Some(url) = other_process::url() {
        start(&url, 1).end().await;
        return;
    }
    let redis = RedisServer::start().await;
    other_process::holding(&redis, "shop:migration").await.kill();
    Work::end(End::Success);
    assert_eq!(start(&redis.url(), 1).end().await, 1);
}
