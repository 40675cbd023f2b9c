//! Two instances of the shop share a database and a Redis server.

#![allow(clippy::disallowed_methods, reason = "the rules of the crate's own code")]

mod servers;

use std::path::Path;
use std::process::Command;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use sqlx::{Connection, PgConnection};
use test_support::eventually::{eventually_some, secs};
use test_support::redis_server::RedisServer;

use self::servers::{Postgres, Process, SlowCommits, redis_reply, send, start};

#[tokio::test]
async fn order_is_shipped_once_with_sqlite() {
    let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join("shop.db");
    let _ = std::fs::remove_file(&file);
    check_shop(&format!("sqlite:{}?mode=rwc", file.display())).await;
}

#[tokio::test]
async fn order_is_shipped_once_with_postgresql() {
    let database = Postgres::start();
    check_shop(&database.url).await;
}

#[tokio::test]
async fn retry_gets_409_while_the_disconnected_first_request_is_still_committing() {
    let (database, redis) = (Postgres::start(), RedisServer::start().await);
    let [first, second] = [(); 2].map(|()| Shop::start(&database.url, &redis.url()));
    first.create(1);
    let mut commits = SlowCommits::after("UPDATE OF parcel ON orders", &database).await;
    let client = start(&first.address, "POST /orders/1/ship");
    commits.until_blocked(1).await;
    drop(client);

    // If the disconnect had released the lock, this request's handler would block behind the commit.
    let (status, body) = second.send("POST /orders/1/ship");
    assert!(status == 409 && body.contains("urn:tower-redis-lock:contended"), "{status} {body}");

    drop(commits);
    let (status, body) = second.ship(1);
    assert!(status == 200 && body.starts_with("order 1 was shipped before"), "{status} {body}");
}

#[tokio::test]
async fn sigterm_between_booking_and_recording_books_one_parcel() {
    let (database, redis) = (Postgres::start(), RedisServer::start().await);
    let [mut first, second] = [(); 2].map(|()| Shop::start(&database.url, &redis.url()));
    let mut connection = PgConnection::connect(&database.url).await.unwrap();
    first.create(1);
    let client = start(&first.address, "POST /orders/1/ship");
    // The handler stores its fencing token just before the booking, and names the parcel after it.
    let fence: i64 = eventually_some("the booking", secs(60), async || {
        let fence = sqlx::query_scalar("SELECT fence FROM orders WHERE fence > 0");
        fence.fetch_optional(&mut connection).await.unwrap()
    })
    .await;
    // The server's own graceful shutdown would wait for a client that is still connected.
    drop(client);
    first.process.signal("-TERM");
    let exit = first.process.until_exit().await;
    assert_eq!(second.ship(1), (200, format!("order 1 was shipped before, as 1-{fence}\n")));
    assert!(exit.success(), "{exit}");
}

async fn check_shop(database: &str) {
    let server = RedisServer::start().await;
    let redis = server.url();
    let first = Shop::start(database, &redis);
    let second = Shop::start(database, &redis);
    assert_eq!(first.send("POST /orders/1/ship").0, 404);

    // A double click.
    first.create(1);
    let click = first.start_to_ship(1);
    let answers = [second.ship(1), click.join().unwrap()];
    let (shipped, repeated): (Vec<_>, Vec<_>) =
        answers.iter().partition(|(_, body)| body.starts_with("order 1 shipped as "));
    assert_eq!((shipped.len(), repeated.len()), (1, 1), "{answers:?}");
    let parcel = shipped[0].1.trim_start_matches("order 1 shipped as ");
    assert_eq!(*repeated[0], (200, format!("order 1 was shipped before, as {parcel}")));

    // The client disconnects while the parcel is booked, as a browser does on the second click.
    first.create(100);
    let click = start(&first.address, "POST /orders/100/ship");
    let has_token = (0..1000).any(|_| {
        thread::sleep(Duration::from_millis(10));
        redis_reply(&redis, "KEYS fence:*order:100*") == "*1"
    });
    assert!(has_token, "the handler has not requested a fencing token");
    drop(click);
    let (_, repeated) = second.ship(100);
    assert!(repeated.starts_with("order 100 was shipped before, as "), "{repeated}");

    // A process is paused for longer than its lock lives. On a busy machine it may be paused too early or too late, so this is
    // repeated.
    let refused = (2..12).any(|order| {
        first.create(order);
        let stale = first.start_to_ship(order);
        thread::sleep(Duration::from_millis(200));
        first.process.signal("-STOP");
        let (_, answer) = second.ship(order);
        first.process.signal("-CONT");
        let stale = stale.join().unwrap();
        let parcel = answer.rsplit(' ').next().unwrap();
        assert_eq!(second.ship(order), (200, format!("order {order} was shipped before, as {parcel}")));
        stale == (409, "another request has shipped the order\n".to_owned())
    });
    assert!(refused, "the first instance was never paused while it shipped an order");

    // Redis loses its data while an order is shipped, so two handlers run.
    let refused = (12..22).any(|order| {
        first.create(order);
        let click = first.start_to_ship(order);
        thread::sleep(Duration::from_millis(200));
        assert_eq!(redis_reply(&redis, "FLUSHALL"), "+OK");
        let answers = [second.ship(order), click.join().unwrap()];
        let shipped = answers.iter().filter(|(_, body)| body.contains("shipped as "));
        assert_eq!(shipped.count(), 1, "{answers:?}");
        answers[1].0 == 409
    });
    assert!(refused, "Redis never lost its data while the first instance shipped an order");
}

struct Shop {
    process: Process,
    address: String,
}

impl Shop {
    fn start(database: &str, redis: &str) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_shop"));
        command.env("DATABASE_URL", database).env("REDIS_URL", redis).env("LISTEN", "127.0.0.1:0");
        let mut process = Process::start(&mut command);
        let address = process.find_line("listening on http://");
        Self { process, address }
    }

    fn send(&self, request: &str) -> (u16, String) {
        send(&self.address, request)
    }

    fn create(&self, order: u32) {
        assert_eq!(self.send(&format!("PUT /orders/{order}")).0, 204);
    }

    fn ship(&self, order: u32) -> (u16, String) {
        ship(&self.address, order)
    }

    fn start_to_ship(&self, order: u32) -> JoinHandle<(u16, String)> {
        let address = self.address.clone();
        thread::spawn(move || ship(&address, order))
    }
}

/// Repeats the request while another one holds the lock, as a client should.
fn ship(address: &str, order: u32) -> (u16, String) {
    loop {
        let answer = send(address, &format!("POST /orders/{order}/ship"));
        if !answer.1.contains("urn:tower-redis-lock:contended") {
            return answer;
        }
        thread::sleep(Duration::from_millis(100));
    }
}
