//! The leader recipe, around work that returns `Ok` when its broker disconnects.
//!
//! The broker is a second Redis, with Pub/Sub.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;

use futures_util::StreamExt;
use test_support::eventually::{eventually, secs};
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use tokio::time::sleep;
use tower_redis_lock::{KeyError, Leadership, Locker, TermEnd, lock_key};

/// The broker's URL.
type Database = Arc<str>;

/// "Leader election" in `guide/jobs.md`.
fn start_relay(locker: &Locker, db: Database) -> Result<(), KeyError> {
    let (locker, key) = (locker.with_name("outbox"), lock_key!("outbox")?);
    tokio::spawn(locker.run_as_leader(&key, move |leader| relay(db.clone(), leader)));
    Ok(())
}

async fn relay(broker: Database, leader: Leadership) -> redis::RedisResult<TermEnd> {
    let mut connection = redis::Client::open(&*broker)?.get_async_pubsub().await?;
    connection.subscribe("orders").await?;
    let mut messages = Box::pin(connection.into_on_message().take_until(leader.shutting_down()));
    while let Some(_message) = messages.next().await {}
    Ok(leader.stand_by())
}

struct Setup {
    redis: RedisServer,
    broker: RedisServer,
}

impl Setup {
    async fn start() -> Self {
        Self { redis: RedisServer::start().await, broker: RedisServer::start().await }
    }

    fn instance(&self) -> Locker {
        let locker = tolerant_locker(&self.redis.url(), "shop:");
        start_relay(&locker, self.broker.url().into()).unwrap();
        locker
    }

    async fn until_one_consumer(&self) {
        let consumers = async || self.broker.command::<u32>(&["PUBLISH", "orders", "42"]).await;
        eventually("one consumer", secs(30), async || consumers().await == 1).await;
    }

    /// A loop owns a clone of its locker, so its connections stay open until the loop ends.
    async fn until_all_loops_have_ended(&self) {
        let clients = async || self.redis.command::<String>(&["CLIENT", "LIST"]).await.lines().count();
        eventually("the lockers to disconnect", secs(30), async || clients().await == 1).await;
    }
}

#[tokio::test]
async fn guides_leader_loop_consumes_again_after_more_disconnects_than_there_are_instances() {
    let setup = Setup::start().await;
    let _instances = [setup.instance(), setup.instance()];
    for _ in 0..4 {
        setup.until_one_consumer().await;
        assert_eq!(setup.broker.command::<u32>(&["CLIENT", "KILL", "TYPE", "pubsub"]).await, 1);
    }
    setup.until_one_consumer().await;
}

async fn check_ends_on_a_standby_and_a_leader(shut_down: impl AsyncFn(Locker)) {
    let setup = Setup::start().await;
    let leader = setup.instance();
    setup.until_one_consumer().await;
    let standby = setup.instance();
    sleep(secs(1)).await;
    shut_down(standby).await;
    shut_down(leader).await;
    setup.until_all_loops_have_ended().await;
    assert_eq!(setup.redis.get("shop:outbox").await, None);
}

#[tokio::test]
async fn drain_ends_both_leader_loops() {
    check_ends_on_a_standby_and_a_leader(async |locker| {
        let report = locker.drain(secs(60)).await;
        assert_eq!((report.unfinished(), report.stopped()), (0, 0));
    })
    .await;
}

#[tokio::test]
async fn serve_until_ends_both_leader_loops_even_if_the_server_is_slow_to_stop() {
    check_ends_on_a_standby_and_a_leader(async |locker| {
        let server = |_stop| pending::<Result<(), Infallible>>();
        let report = locker.serve_until(async {}, secs(3), server).await.unwrap();
        assert_eq!((report.unfinished(), report.stopped()), (0, 0));
    })
    .await;
}
