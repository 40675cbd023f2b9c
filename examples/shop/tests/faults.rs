//! The shop with a carrier, a database or a Redis that fails, and with an order that has a newer fence.

#[allow(dead_code, reason = "shared with the other tests of the shop")]
mod servers;

use std::process::Command;

use sqlx::{Connection, Executor, PgConnection};
use test_support::eventually::{eventually, secs};
use test_support::http::{HttpClient, Refusal, Version};
use test_support::process::Process;
use test_support::redis_server::RedisServer;

use self::servers::{Postgres, SlowCommits};

const SHIP: &str = "/orders/1/ship";
const KEY: &str = "shop:prod:order:1";

/// A shop that has the order 1.
async fn start(variables: &[(&str, &str)]) -> (Process, HttpClient) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_shop"));
    command.env_remove("REDIS_URL").env("LISTEN", "127.0.0.1:0").envs(variables.iter().copied());
    let process = Process::start(&mut command, "Cargo builds it");
    let line = process.stdout.until("listening on ").await;
    let client = HttpClient::new(line.split_once("http://").unwrap().1.parse().unwrap(), Version::H1);
    assert_eq!(client.send("PUT".parse().unwrap(), "/orders/1").await.unwrap().status, 204);
    (process, client)
}

fn new_sqlite(name: &str) -> String {
    let file = format!("{}/{name}.db", env!("CARGO_TARGET_TMPDIR"));
    let _ = std::fs::remove_file(&file);
    format!("sqlite:{file}?mode=rwc")
}

async fn order(database: &mut PgConnection) -> (i64, Option<String>) {
    sqlx::query_as("SELECT fence, parcel FROM orders").fetch_one(database).await.unwrap()
}

#[tokio::test]
async fn shop_without_a_redis_url_says_on_stderr_that_it_locks_in_memory() {
    let (shop, _) = start(&[("DATABASE_URL", &new_sqlite("in-memory"))]).await;
    shop.stderr.until("in-memory lock").await;
}

#[tokio::test]
async fn request_gets_503_while_redis_is_down_and_the_log_says_why() {
    let mut redis = RedisServer::start().await;
    let (shop, client) = start(&[("DATABASE_URL", &new_sqlite("outage")), ("REDIS_URL", &redis.url())]).await;
    redis.kill();
    client.post(SHIP).await.refused(Refusal::StoreUnavailable);
    shop.stderr.until("lock store failed").await;
}

#[tokio::test]
async fn carrier_that_never_answers_gives_504_and_leaves_the_lock_to_expire() {
    let (database, redis) = (new_sqlite("carrier"), RedisServer::start().await);
    let variables = [("DATABASE_URL", &*database), ("REDIS_URL", &redis.url()), ("CARRIER_MS", "3600000")];
    let (shop, client) = start(&variables).await;
    let answer = client.post(SHIP).await;
    assert_eq!((answer.status.as_u16(), answer.header("retry-after")), (504, None));
    assert!(answer.text().contains("carrier"), "{answer:?}");
    shop.stderr.until("lock left to expire").await;
    assert!(redis.get(KEY).await.is_some());
}

#[tokio::test]
async fn statement_that_waits_for_a_row_lock_is_cancelled_in_postgresql_and_frees_the_order() {
    let (database, redis) = (Postgres::start(), RedisServer::start().await);
    let (shop, client) = start(&[("DATABASE_URL", &database.url), ("REDIS_URL", &redis.url())]).await;
    let mut blocker = PgConnection::connect(&database.url).await.unwrap();
    blocker.execute("BEGIN; SELECT * FROM orders FOR UPDATE").await.unwrap();
    assert_eq!(client.post(SHIP).await.status, 500);
    shop.stderr.until("statement timeout").await;
    redis.until_no_key(KEY, secs(10)).await;

    blocker.execute("ROLLBACK").await.unwrap();
    assert!(client.post(SHIP).await.text().starts_with("order 1 shipped as "));
}

/// `statement_timeout` does not cover a commit.
#[tokio::test]
async fn commit_that_hangs_gives_504_and_keeps_the_order_locked_and_a_retry_does_not_ship_it_again() {
    let (database, redis) = (Postgres::start(), RedisServer::start().await);
    let (_shop, client) = start(&[("DATABASE_URL", &database.url), ("REDIS_URL", &redis.url())]).await;
    let commits = SlowCommits::after("UPDATE OF parcel ON orders", &database).await;
    let answer = client.post(SHIP).await;
    assert_eq!((answer.status.as_u16(), answer.header("retry-after")), (504, None));
    assert_eq!(client.post(SHIP).await.status, 409);

    drop(commits);
    redis.until_no_key(KEY, secs(40)).await;
    assert!(client.post(SHIP).await.text().starts_with("order 1 was shipped before"));
}

#[tokio::test]
async fn order_with_a_newer_fence_and_no_parcel_is_not_called_shipped_and_may_be_retried() {
    let (database, redis) = (Postgres::start(), RedisServer::start().await);
    let (_shop, client) = start(&[("DATABASE_URL", &database.url), ("REDIS_URL", &redis.url())]).await;
    let mut rival = PgConnection::connect(&database.url).await.unwrap();
    rival.execute("UPDATE orders SET fence = 9000000000000000000").await.unwrap();
    let answer = client.post(SHIP).await;
    assert_eq!((answer.status.as_u16(), answer.header("retry-after")), (409, Some("1")));
    assert!(answer.text().contains("booked nothing") && !answer.text().contains("shipped"), "{answer:?}");
    assert_eq!(order(&mut rival).await.1, None);
}

#[tokio::test]
async fn request_that_is_superseded_during_its_booking_names_its_parcel_and_has_no_retry_after() {
    let (database, redis) = (Postgres::start(), RedisServer::start().await);
    let variables = [("DATABASE_URL", &*database.url), ("REDIS_URL", &redis.url()), ("CARRIER_MS", "4000")];
    let (shop, client) = start(&variables).await;
    let mut rival = PgConnection::connect(&database.url).await.unwrap();
    let (answer, parcel) = tokio::join!(client.post(SHIP), async {
        eventually("the booking", secs(60), async || order(&mut rival).await.0 > 0).await;
        let parcel = format!("1-{}", order(&mut rival).await.0);
        rival.execute("UPDATE orders SET fence = fence + 1").await.unwrap();
        parcel
    });
    assert_eq!((answer.status.as_u16(), answer.header("retry-after")), (409, None));
    assert!(answer.text().contains(&parcel) && !answer.text().contains("shipped"), "{answer:?}");
    shop.stderr.until(&parcel).await;
    assert_eq!(order(&mut rival).await.1, None);
}

#[tokio::test]
async fn parcel_that_the_database_fails_to_record_is_logged_and_the_500_warns_of_it() {
    let (database, redis) = (Postgres::start(), RedisServer::start().await);
    let (shop, client) = start(&[("DATABASE_URL", &database.url), ("REDIS_URL", &redis.url())]).await;
    let mut admin = PgConnection::connect(&database.url).await.unwrap();
    admin.execute("ALTER TABLE orders ADD CHECK (parcel IS NULL)").await.unwrap();
    let answer = client.post(SHIP).await;
    assert_eq!((answer.status.as_u16(), answer.header("retry-after")), (500, None));
    assert!(answer.text().contains("a parcel may have been booked"), "{answer:?}");
    shop.stderr.until(&format!("1-{}", order(&mut admin).await.0)).await;
}

/// The shop's own `statement_timeout` would cancel the statement.
#[tokio::test]
async fn statement_timeout_in_the_database_url_is_kept() {
    let (database, redis) = (Postgres::start(), RedisServer::start().await);
    let url = format!("{}?options=-c%20statement_timeout%3D60s", database.url);
    let (_shop, client) = start(&[("DATABASE_URL", &url), ("REDIS_URL", &redis.url())]).await;
    let mut blocker = PgConnection::connect(&database.url).await.unwrap();
    blocker.execute("BEGIN; SELECT * FROM orders FOR UPDATE").await.unwrap();
    assert_eq!(client.post(SHIP).await.status, 504, "only the handler's timeout applies");
}
