//! The runbook's section `TowerLockLost` shows the evidence of the cause that a test has injected
//! under work of 5 ms, and of no other cause.

use std::collections::HashMap;

use futures_util::future::join_all;
use test_support::eventually::{eventually, eventually_some, secs};
use test_support::orders_process::{Orders, RunningOrders, key_of};
use test_support::process::output_of;
use test_support::redis_server::RedisServer;
use test_support::twemproxy::Twemproxy;
use tower_redis_lock::RedisStore;

use super::runbook::{bash, blocks};

const FLUSHDB: &str = "redis.call('FLUSHDB')";
const FLUSHALL: &str = "redis.call('FLUSHALL')";
const DELETE: &str = "redis.call('DEL', KEYS[1])";
/// Redis evicts random keys before the next command.
const FILL: &str = "for i = 1, 50 do redis.call('SET', 'cache:' .. i, string.rep('x', 400000)) end";
/// Half of the default TTL, in seconds.
const HALF_TTL: i64 = 15;

fn section() -> &'static str {
    let runbook = include_str!("../../../dashboards/RUNBOOK.md");
    runbook.split("\n## ").find(|section| section.starts_with("TowerLockLost\n")).unwrap()
}

/// Returns `text`, after checking that the section tells the reader to look for it.
fn quoted(text: &str) -> &str {
    assert!(section().contains(&format!("`{text}`")), "the section does not name `{text}`");
    text
}

async fn run(script: &str, url: &str) -> String {
    let mut shell = bash(script);
    shell.env("MASTER_URL", url).env("LOCK_PREFIX", "orders:");
    let output = tokio::task::spawn_blocking(move || output_of(&mut shell)).await.unwrap();
    assert!(output.status.success(), "{script}\n{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// The first number on each line that the section's commands print.
#[derive(Debug)]
struct Output(HashMap<String, i64>);

impl Output {
    async fn of(redis: &RedisServer) -> Self {
        Self::after("", redis).await
    }

    async fn after(setup: &str, redis: &RedisServer) -> Self {
        let text = run(&format!("{setup}\n{}", blocks(section(), "sh").concat()), &redis.url()).await;
        let figure = |line: &str| {
            let (name, value) = line.trim_end().split_once(':')?;
            Some((name.to_owned(), value.trim_start_matches("calls=").split(',').next()?.parse().ok()?))
        };
        Self(text.lines().map(|line| figure(line).unwrap_or_else(|| panic!("{line}"))).collect())
    }

    fn get(&self, name: &str) -> i64 {
        self.0[quoted(name)]
    }

    fn flushes(&self) -> i64 {
        ["cmdstat_flushdb", "cmdstat_flushall"].iter().filter_map(|name| self.0.get(quoted(name))).sum()
    }

    fn is_full(&self) -> bool {
        self.get("used_memory") > self.get("maxmemory") / 10 * 8
    }

    /// The causes for which the table finds evidence, if the commands printed `earlier` before the loss.
    fn causes_since(&self, earlier: &Self) -> Vec<&'static str> {
        let rows = [
            // Not the log line `lock store may have been replaced`, which a stall causes too.
            ("restart", self.get("uptime_in_seconds") < earlier.get("uptime_in_seconds")),
            ("flush", self.flushes() > earlier.flushes()),
            ("eviction", self.get("evicted_keys") > earlier.get("evicted_keys")),
            ("clock", self.get("clock_ahead_seconds") > HALF_TTL),
        ];
        rows.into_iter().filter(|(_, applies)| *applies).map(|(cause, _)| cause).collect()
    }
}

async fn start() -> (RedisServer, RunningOrders) {
    let redis = RedisServer::start_with(&["--maxmemory", "10mb"]).await;
    let orders = Orders::on(&redis).start().await;
    // Only now, because the service refuses to start on a server that evicts keys.
    redis.config_set("maxmemory-policy", "allkeys-random").await;
    (redis, orders)
}

async fn losses(orders: &RunningOrders) -> f64 {
    orders.metrics().await.sum("tower_lock_lost_total", &[("reason", "deleted")])
}

/// Runs the script `fault` while an order is locked, until the service has counted another loss.
async fn lose_a_lock(redis: &RedisServer, orders: &RunningOrders, fault: &str) {
    let (before, mut connection) = (losses(orders).await, redis.connection().await);
    let mut inject = redis::cmd("EVAL");
    inject.arg(format!("if redis.call('EXISTS', KEYS[1]) == 0 then return 0 end {fault} return 1"));
    inject.arg(1).arg(key_of("42"));
    eventually("a loss", secs(60), async || {
        let injected = async { while !inject.query_async::<bool>(&mut connection).await.unwrap() {} };
        let mut shipping = std::pin::pin!(orders.ship("42", 5));
        tokio::select! { _ = &mut shipping => {}, () = injected => drop(shipping.await) }
        losses(orders).await > before
    })
    .await;
}

#[tokio::test]
async fn commands_show_a_flush_an_eviction_or_neither() {
    for (fault, expected) in
        [(FLUSHDB, &["flush"][..]), (FLUSHALL, &["flush"]), (FILL, &["eviction"]), (DELETE, &[])]
    {
        let (redis, orders) = start().await;
        // A restart could not lower an uptime of 0.
        let has_uptime = async || Some(Output::of(&redis).await).filter(|it| it.get("uptime_in_seconds") > 0);
        let before = eventually_some("an uptime of 1 s", secs(60), has_uptime).await;
        assert_eq!((before.flushes(), before.get("evicted_keys")), (0, 0));
        lose_a_lock(&redis, &orders, fault).await;
        assert_eq!(Output::of(&redis).await.causes_since(&before), expected, "{fault}");
    }
}

#[tokio::test]
async fn commands_tell_the_cause_of_today_from_an_older_flush_or_eviction() {
    for (older, fault, expected) in [(FILL, FLUSHDB, "flush"), (FLUSHDB, FILL, "eviction")] {
        let (redis, orders) = start().await;
        lose_a_lock(&redis, &orders, older).await;
        let before = Output::of(&redis).await;
        lose_a_lock(&redis, &orders, fault).await;
        let output = Output::of(&redis).await;
        assert_eq!(output.causes_since(&before), [expected]);
        // A reader without the earlier output has two suspects.
        assert!(output.flushes() > 0 && output.get("evicted_keys") > 0, "{output:?}");
        assert_eq!(output.is_full(), expected == "eviction", "{output:?}");
    }
}

/// libfaketime does not work with the allocator of `redis-server`, so the reader's `date` is wrong instead.
#[tokio::test]
async fn clocks_that_differ_by_a_second_are_no_evidence_but_by_a_minute_are() {
    let redis = RedisServer::start().await;
    for (ahead, expected) in [(1, &[][..]), (-1, &[]), (-60, &[]), (60, &["clock"])] {
        let date = format!("date() {{ echo $(($(command date +%s) - {ahead})); }}");
        let output = Output::after(&date, &redis).await;
        assert_eq!(output.causes_since(&output), expected, "{output:?}");
    }
}

#[tokio::test]
async fn restart_shows_in_the_uptime_and_in_the_log_of_the_busy_instance_only() {
    let mut redis = RedisServer::start().await;
    redis.use_connection_ids(100).await;
    let (busy, idle) = (Orders::on(&redis).start().await, Orders::on(&redis).start().await);
    let _shipping = busy.start_to_ship("42", 60_000);
    redis.until_handler_runs("42").await;
    let restarted = std::time::Instant::now();
    redis.restart().await;
    busy.ship_when_available("43").await;
    let line = quoted("lock store may have been replaced");
    eventually("the loss and its evidence", secs(30), async || {
        losses(&busy).await == 1.0 && busy.log().find(line).is_some()
    })
    .await;
    assert!(idle.log().find(line).is_none());
    let uptime = Output::of(&redis).await.get("uptime_in_seconds");
    assert!(uptime.unsigned_abs() <= restarted.elapsed().as_secs() + 1);
}

#[tokio::test]
async fn semaphores_lose_locks_and_doctor_says_why_only_if_twemproxy_lacks_hash_tags() {
    let evidence = quoted("keys with the same hash tag are on different servers");
    for has_hash_tags in [false, true] {
        let proxy = Twemproxy::start(has_hash_tags).await;
        let orders = Orders::at(&proxy.url).start().await;
        for tenant in 0..30 {
            // The first permit is the key itself. Only the others need a hash tag.
            let path = format!("/tenants/{tenant}/report?work_ms=5");
            join_all((0..3).map(|_| orders.http.post(&path))).await;
        }
        // `locks doctor` prints this report.
        let report = RedisStore::new(&proxy.url).unwrap().diagnose("orders:").await.to_string();
        let seen =
            [losses(&orders).await > 0.0, report.contains(evidence), orders.log().find(evidence).is_some()];
        assert_eq!(seen, [!has_hash_tags; 3], "{report}");
    }
}
