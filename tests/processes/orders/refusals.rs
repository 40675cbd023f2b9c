//! While Redis refuses commands, busy clients send few of them, and few lines are logged.

use test_support::eventually::{eventually, ms, secs};
use test_support::http::{HttpClient, Version};
use test_support::orders_process::{Orders, RunningOrders, ship_path};
use test_support::redis_server::RedisServer;
use test_support::running::Running;

const CLIENTS: usize = 8;
/// Limit of refused commands per second.
const MOST_REFUSALS: f64 = 30.0;
/// Limit of log lines in the first seconds. Later, there are fewer.
const MOST_LOG_LINES: usize = 14;

/// Number of commands that the server has refused so far.
async fn refusals(redis: &RedisServer) -> u64 {
    let text: String = redis.command(&["INFO", "errorstats"]).await;
    let count = |line: &str| {
        let (kind, count) = line.trim().strip_prefix("errorstat_")?.split_once(":count=")?;
        // A script that the server does not know yet is sent again in full.
        (kind != "NOSCRIPT").then(|| count.parse::<u64>().unwrap())
    };
    text.lines().filter_map(count).sum()
}

/// A client that sends a request for another order every 50 ms.
fn client(orders: &RunningOrders, name: usize) -> Running<()> {
    let http = HttpClient::new(orders.addr, Version::H1);
    Running::start(async move {
        for number in 0..=u64::MAX {
            http.post(&ship_path(&format!("{name}x{number}"), 20)).await;
            tokio::time::sleep(ms(50)).await;
        }
    })
}

async fn run(redis: &RedisServer, command: &str) {
    let words: Vec<_> = command.split(' ').collect();
    let _answer: redis::Value = redis.command(&words).await;
}

async fn check(refuse: &[&str], permit: &str) {
    let redis = RedisServer::start().await;
    let () = redis.command(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all"]).await;
    let orders = Orders::at(&format!("redis://app:secret@{}/", redis.addr())).start().await;
    let _clients: Vec<_> = (0..CLIENTS).map(|name| client(&orders, name)).collect();
    eventually("all clients to be served", secs(20), async || orders.acquisitions("acquired").await > 50.0)
        .await;
    let (log, state) = (orders.log().all().len(), refuse.join("; "));
    for command in refuse {
        run(&redis, command).await;
    }
    let is_up = async || orders.metrics().await.value("tower_lock_store_up", &[]) == 1.0;
    eventually(&format!("{state}: the store to be reported as down"), secs(15), async || !is_up().await)
        .await;
    let (before, start) = (refusals(&redis).await, tokio::time::Instant::now());
    tokio::time::sleep(secs(4)).await;
    let rate = (refusals(&redis).await - before) as f64 / start.elapsed().as_secs_f64();
    assert!(rate < MOST_REFUSALS, "{state}: {rate:.1} refused commands each second");
    let lines = orders.log().all().split_off(log);
    assert!(lines.len() <= MOST_LOG_LINES, "{state}: {lines:#?}");

    run(&redis, permit).await;
    eventually(&format!("{state}: requests to be served again"), secs(15), async || {
        orders.ship("42", 0).await.is_served()
    })
    .await;
    eventually("the store to be reported as usable", secs(15), is_up).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn few_commands_are_sent_while_the_user_lacks_permissions() {
    tokio::join!(
        check(&["ACL SETUSER app -eval -evalsha"], "ACL SETUSER app +@all"),
        check(&["ACL SETUSER app -@all"], "ACL SETUSER app +@all"),
        check(
            &["ACL SETUSER app resetpass >other", "CLIENT KILL TYPE normal SKIPME yes"],
            "ACL SETUSER app >secret",
        ),
    );
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn few_commands_are_sent_while_redis_accepts_no_writes() {
    tokio::join!(
        check(&["REPLICAOF 127.0.0.1 1"], "REPLICAOF NO ONE"),
        check(&["CONFIG SET replica-serve-stale-data no", "REPLICAOF 127.0.0.1 1"], "REPLICAOF NO ONE"),
        check(&["CONFIG SET min-replicas-to-write 1"], "CONFIG SET min-replicas-to-write 0"),
        check(&["CONFIG SET maxmemory 1000"], "CONFIG SET maxmemory 0"),
    );
}
