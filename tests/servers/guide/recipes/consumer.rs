//! The loops of the two leader recipes, around work that returns `Ok` when its broker disconnects.
//!
//! The broker is a second Redis, with Pub/Sub.

use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use test_support::eventually::{eventually, secs};
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use tokio::time::sleep;
use tower_redis_lock::{KeyError, Leadership, Locker, lock_key};

/// The broker's URL.
type Database = Arc<str>;

thread_local!(static BROKER: std::cell::RefCell<Database> = Default::default());

/// "Leader election" in `guide/jobs.md`.
fn start_relay(locker: &Locker, db: Database) -> Result<(), KeyError> {
    let (locker, key) = (locker.with_name("outbox"), lock_key!("outbox")?);
    tokio::spawn(async move {
        loop {
            let (locker, key, db) = (locker.clone(), key.clone(), db.clone());
            let lead = async move { locker.run_as_leader(&key, |me| relay(&db, me)).await };
            // In a task of its own, so that a panic does not end this loop.
            match tokio::spawn(lead).await {
                Ok(None) => return,    // the process is ending
                Ok(Some(Ok(()))) => {} // for example, a broker closed the connection
                Ok(Some(Err(error))) => eprintln!("relay failed: {error}"),
                Err(panic) => eprintln!("relay failed: {panic}"),
            }
            sleep(Duration::from_secs(1)).await;
        }
    });
    Ok(())
}

/// The example of `Locker::run_as_leader`.
fn start_example(locker: &Locker, db: Database) -> Result<(), KeyError> {
    // The example's `relay` takes only the leadership, and its loop copies that function.
    BROKER.set(db);
    let relay = |me| async move { relay(&BROKER.with_borrow(Arc::clone), me).await };

    let (outbox, key) = (locker.with_name("outbox"), lock_key!("outbox")?);
    tokio::spawn(async move {
        // Only `None` means that the process is ending. Work can also return `Ok`, as a consumer
        // does when its broker closes the connection.
        while let Some(result) = outbox.run_as_leader(&key, relay).await {
            if let Err(error) = result {
                eprintln!("relay failed: {error}");
            }
            sleep(Duration::from_secs(1)).await; // another instance can take over meanwhile
        }
    });
    Ok(())
}

async fn relay(broker: &Database, leader: Leadership) -> redis::RedisResult<()> {
    let mut connection = redis::Client::open(&**broker)?.get_async_pubsub().await?;
    connection.subscribe("orders").await?;
    let mut messages = Box::pin(connection.into_on_message().take_until(leader.shutting_down()));
    while let Some(_message) = messages.next().await {}
    Ok(())
}

type Recipe = fn(&Locker, Database) -> Result<(), KeyError>;

struct Setup {
    redis: RedisServer,
    broker: RedisServer,
}

impl Setup {
    async fn start() -> Self {
        Self { redis: RedisServer::start().await, broker: RedisServer::start().await }
    }

    fn instance(&self, recipe: Recipe) -> Locker {
        let locker = tolerant_locker(&self.redis.url(), "shop:");
        recipe(&locker, self.broker.url().into()).unwrap();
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

async fn check_consumes_after_disconnects(recipe: Recipe) {
    let setup = Setup::start().await;
    let _instances = [setup.instance(recipe), setup.instance(recipe)];
    for _ in 0..4 {
        setup.until_one_consumer().await;
        assert_eq!(setup.broker.command::<u32>(&["CLIENT", "KILL", "TYPE", "pubsub"]).await, 1);
    }
    setup.until_one_consumer().await;
}

#[tokio::test]
async fn guides_leader_loop_consumes_again_after_more_disconnects_than_there_are_instances() {
    check_consumes_after_disconnects(start_relay).await;
}

#[tokio::test]
async fn examples_leader_loop_consumes_again_after_more_disconnects_than_there_are_instances() {
    check_consumes_after_disconnects(start_example).await;
}

async fn check_ends_on_a_standby_and_a_leader(shut_down: impl AsyncFn(Locker)) {
    for recipe in [start_relay, start_example] {
        let setup = Setup::start().await;
        let leader = setup.instance(recipe);
        setup.until_one_consumer().await;
        let standby = setup.instance(recipe);
        sleep(secs(1)).await;
        shut_down(standby).await;
        shut_down(leader).await;
        setup.until_all_loops_have_ended().await;
        assert_eq!(setup.redis.get("shop:outbox").await, None);
    }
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
