//! Redis servers that refuse writes, are full, load data, evict keys or belong to a cluster.

use test_support::cluster::Cluster;
use test_support::eventually::{eventually, ms, secs};
use test_support::history::check_exclusive;
use test_support::http::{Answer, Refusal};
use test_support::lockers::tolerant_locker;
use test_support::orders_process::{Orders, RunningOrders, key_of, ship_path};
use test_support::redis_server::RedisServer;
use test_support::running::{Running, ends};
use test_support::settled::{check_lost, check_no_orphans, check_orphans_expire, check_settled};
use tower_redis_lock::lock_key;

async fn store_errors(orders: &RunningOrders, kind: &str) -> f64 {
    orders.metrics().await.sum("tower_lock_store_errors_total", &[("kind", kind)])
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn renewal_and_release_succeed_after_a_script_flush() {
    const REQUESTS: usize = 100;
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).ttl("6s").max_wait("30s").start().await;
    let all = (0..REQUESTS).map(|n| orders.start_to_ship(&format!("o{n}"), 7200)).collect();
    let flushing = async {
        loop {
            let () = redis.command(&["SCRIPT", "FLUSH"]).await;
            tokio::time::sleep(ms(2)).await;
        }
    };
    let answers = tokio::select! {
        answers = ends(all) => answers,
        () = flushing => unreachable!("an endless loop"),
    };
    for answer in answers {
        answer.shipped();
    }
    assert_eq!(orders.metric("tower_lock_renewals_total", &[("outcome", "error")]).await, 0.0);
    assert!(orders.metric("tower_lock_renewals_total", &[("outcome", "renewed")]).await >= 200.0);
    assert_eq!(orders.releases("released").await, REQUESTS as f64);
    check_lost(&orders, &[]).await;
    check_settled(&orders, Some(REQUESTS as u64)).await;
    check_no_orphans(&redis, secs(6)).await;
}

#[tokio::test]
async fn lock_is_reported_lost_after_redis_restarts_empty() {
    let mut redis = RedisServer::start().await;
    let orders = Orders::on(&redis).ttl("6s").start().await;
    let shipping = orders.start_to_ship("42", 60_000);
    redis.until_handler_runs("42").await;
    redis.restart().await;
    shipping.end().await.refused(Refusal::LockLost);
    check_lost(&orders, &["deleted"]).await;

    orders.ship("42", 0).await.shipped();
    check_settled(&orders, Some(2)).await;
    check_no_orphans(&redis, secs(6)).await;
}

#[tokio::test]
async fn lock_is_lost_at_its_deadline_while_redis_refuses_writes() {
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).ttl("6s").start().await;
    let shipping = orders.start_to_ship("42", 60_000);
    redis.until_handler_runs("42").await;
    redis.config_set("min-replicas-to-write", "1").await;
    shipping.end().await.refused(Refusal::LockLost);
    orders.ship("43", 0).await.refused(Refusal::StoreUnavailable);

    let metrics = orders.metrics().await;
    check_lost(&orders, &["unconfirmed"]).await;
    for operation in ["renew", "acquire"] {
        let labels = [("operation", operation), ("kind", "noreplicas")];
        assert!(metrics.sum("tower_lock_store_errors_total", &labels) >= 1.0, "{operation}");
    }
    check_settled(&orders, Some(2)).await;
    redis.config_set("min-replicas-to-write", "0").await;
    check_orphans_expire(&redis, secs(6)).await;
    orders.ship_when_available("42").await;
}

#[tokio::test]
async fn redis_out_of_memory_refuses_new_locks_and_keeps_held_ones() {
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).ttl("6s").start().await;
    let held: Vec<_> = (0..5).map(|n| orders.start_to_ship(&format!("o{n}"), 8000)).collect();
    eventually("all to have their fencing tokens", secs(10), async || redis.fencing_counters("o").await == 5)
        .await;
    redis.config_set("maxmemory", "1000").await;
    orders.ship("42", 0).await.refused(Refusal::StoreUnavailable);
    assert!(store_errors(&orders, "oom").await >= 1.0);

    for answer in ends(held).await {
        answer.shipped();
    }
    assert_eq!(orders.releases("released").await, 5.0);
    check_lost(&orders, &[]).await;
    check_settled(&orders, Some(6)).await;
    check_no_orphans(&redis, secs(6)).await;
}

#[tokio::test]
async fn service_does_not_start_on_a_server_that_allows_two_holders() {
    let redis = RedisServer::start_with(&["--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru"]).await;
    let (status, stderr) = Orders::on(&redis).try_start().await.expect_err("the server evicts keys");
    assert!(!status.success(), "{status}");
    assert!(stderr.join("\n").contains("set maxmemory-policy to noeviction"), "{stderr:?}");
}

#[tokio::test]
async fn evicted_lock_is_reported_lost() {
    for policy in ["volatile-ttl", "allkeys-lru"] {
        let redis = RedisServer::start_with(&["--maxmemory-policy", policy]).await;
        let orders = Orders::on(&redis).ttl("6s").start().await;
        let shipping = orders.start_to_ship("42", 60_000);
        redis.until_handler_runs("42").await;
        redis.config_set("maxmemory", "3mb").await;
        let junk = "x".repeat(100_000);
        let mut number = 0;
        eventually("the lock to be evicted", secs(30), async || {
            for _ in 0..20 {
                number += 1;
                // Keys with an expiry can be evicted under both policies.
                let key = format!("junk:{number}");
                let _full = redis.try_command::<()>(&["SET", &key, &junk, "EX", "1000"]).await;
            }
            redis.pttl(&key_of("42")).await == -2
        })
        .await;
        shipping.end().await.refused(Refusal::LockLost);
        check_lost(&orders, &["deleted"]).await;
        check_settled(&orders, Some(1)).await;
        check_no_orphans(&redis, secs(6)).await;
    }
}

#[tokio::test]
async fn requests_get_503_while_redis_loads_and_200_afterwards() {
    let mut redis = RedisServer::start_with(&["--enable-debug-command", "yes"]).await;
    let orders = Orders::on(&redis).max_wait("200ms").start().await;
    let () = redis.command(&["DEBUG", "POPULATE", "5000"]).await;
    let () = redis.command(&["SAVE"]).await;
    // 1 ms for each key.
    let slowly = ["--key-load-delay", "1000", "--loading-process-events-interval-bytes", "1024"];
    redis.restart_with_data(&slowly).await;
    eventually("Redis to report that it is loading", secs(10), async || {
        orders.ship("42", 0).await.refused(Refusal::StoreUnavailable);
        store_errors(&orders, "loading").await > 0.0
    })
    .await;
    eventually("requests to be served again", secs(120), async || {
        let answer = orders.ship("42", 0).await;
        if answer.status != http::StatusCode::OK {
            answer.refused(Refusal::StoreUnavailable);
        }
        answer.status == http::StatusCode::OK
    })
    .await;
    assert_eq!(orders.acquisitions("contended").await, 0.0);
    check_settled(&orders, None).await;
    check_no_orphans(&redis, secs(30)).await;
}

async fn cluster_is_up(node: &RedisServer) {
    eventually("the cluster to be up", secs(30), async || {
        let info: String = node.command(&["CLUSTER", "INFO"]).await;
        info.contains("cluster_state:ok")
    })
    .await;
}

#[tokio::test]
async fn lock_key_and_fencing_counter_share_a_cluster_slot_for_ids_with_braces() {
    let redis = RedisServer::start_with(&["--cluster-enabled", "yes"]).await;
    let () = redis.command(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]).await;
    cluster_is_up(&redis).await;
    for prefix in ["orders:", "{shop}:"] {
        let orders = Orders::on(&redis).option("--prefix", prefix).start().await;
        let ids = ["42", "a%7Bb%7Dc", "%7B%7D", "%7D%7B", "x%7B%7Dy", "%7B%7Bx%7D"];
        for id in ids {
            let first = orders.ship(id, 0).await.shipped();
            let second = orders.ship(id, 0).await.shipped();
            assert!(second.fencing_token > first.fencing_token, "{prefix} {id}");
        }
        check_settled(&orders, Some(2 * ids.len() as u64)).await;
    }
    // These prefixes need `allow_any_prefix`, which the example does not call.
    for prefix in ["a{b:", "a}b:", "{}:"] {
        let locker = tolerant_locker(&redis.url(), prefix);
        for id in ["42", "a{b}c", "{}", "}{"] {
            let guard = locker.acquire_unsupervised(&lock_key!("order", id).unwrap()).await.unwrap();
            guard.held().fencing_token().await.unwrap();
            guard.release().await.unwrap();
        }
    }
    check_no_orphans(&redis, secs(30)).await;
}

#[tokio::test]
async fn locking_succeeds_with_a_cluster_url_or_the_plain_url_of_one_node() {
    let cluster = Cluster::shared().await;
    for url in [cluster.url(), cluster.nodes[0].url()] {
        let orders = Orders::at(&url).start().await;
        for id in 0..20 {
            orders.ship(&format!("cluster{id}"), 0).await.shipped();
        }
        assert_eq!(orders.metrics().await.sum("tower_lock_store_errors_total", &[]), 0.0);
        check_settled(&orders, Some(20)).await;
    }
}

#[tokio::test]
async fn redis_key_that_contains_foreign_data_is_never_deleted() {
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).max_wait("200ms").start().await;
    let () = redis.command(&["SET", &key_of("text"), "data"]).await;
    let () = redis.command(&["RPUSH", &key_of("list"), "data"]).await;
    orders.ship("text", 0).await.refused(Refusal::Contended);
    orders.ship("list", 0).await.refused(Refusal::StoreUnavailable);
    let left = redis.order_locks().await;
    assert_eq!(left.len(), 2, "{left:?}");

    let shipping = orders.start_to_ship("mine", 60_000);
    redis.until_handler_runs("mine").await;
    let () = redis.command(&["DEL", &key_of("mine")]).await;
    let () = redis.command(&["HSET", &key_of("mine"), "field", "data"]).await;
    drop(shipping);
    check_settled(&orders, Some(3)).await;
    let kind: String = redis.command(&["TYPE", &key_of("mine")]).await;
    assert_eq!(kind, "hash");
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn handlers_never_overlap_during_client_kills_and_script_flushes() {
    let redis = RedisServer::start().await;
    // Each kill delays new work by 0.5 s, so the 30 requests for an order need 15 s.
    let (a, b) =
        tokio::join!(Orders::on(&redis).max_wait("20s").start(), Orders::on(&redis).max_wait("20s").start());
    let request = |n: usize| {
        let http = [&a, &b][n % 2].http.clone();
        let path = ship_path(&format!("o{}", n / 2 % 3), 20);
        Running::start(async move { http.post(&path).await })
    };
    let all = (0..90).map(request).collect();
    let faults = async {
        loop {
            let () = redis.command(&["SCRIPT", "FLUSH"]).await;
            let _killed: u64 = redis.command(&["CLIENT", "KILL", "TYPE", "normal", "SKIPME", "yes"]).await;
            tokio::time::sleep(ms(100)).await;
        }
    };
    let answers = tokio::select! {
        answers = ends(all) => answers,
        () = faults => unreachable!("an endless loop"),
    };
    let holdings: Vec<_> = answers.iter().flat_map(Answer::holdings).collect();
    assert!(holdings.len() > 45, "only {} of 90 were served", holdings.len());
    check_exclusive(&holdings);
    check_settled(&a, Some(45)).await;
    check_settled(&b, Some(45)).await;
    check_no_orphans(&redis, secs(30)).await;
}

#[tokio::test]
async fn fail_open_request_for_a_held_lock_gets_503_if_redis_forbids_scripts() {
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).option("--on-store-error", "proceed").start().await;
    redis.rival_takes(&key_of("42")).await;
    let () = redis.command(&["ACL", "SETUSER", "default", "-eval", "-evalsha"]).await;
    for _ in 0..3 {
        orders.ship("42", 0).await.refused(Refusal::StoreUnavailable);
    }
    assert!(store_errors(&orders, "noperm").await >= 3.0);
}

#[tokio::test]
#[cfg(target_os = "linux")]
async fn fail_open_request_gets_503_if_the_process_is_out_of_file_descriptors() {
    let redis = RedisServer::start_aged().await;
    check_503_without_file_descriptors(&redis, Orders::on(&redis)).await;
}

/// Each new connection reads the file of `--redis-ca` before it opens a socket.
#[tokio::test]
#[cfg(target_os = "linux")]
async fn fail_open_request_gets_503_if_no_file_descriptor_is_left_for_the_certificates() {
    let redis = RedisServer::start_aged().await;
    let url = test_support::tunnel::with_tls(&redis.url());
    check_503_without_file_descriptors(&redis, Orders::trusting(&url)).await;
}

#[cfg(target_os = "linux")]
async fn check_503_without_file_descriptors(redis: &RedisServer, orders: Orders) {
    let orders = orders.option("--on-store-error", "proceed").start().await;
    orders.ship("42", 0).await.shipped();
    orders.forbid_new_files();
    let _killed: i64 = redis.command(&["CLIENT", "KILL", "TYPE", "normal"]).await;
    for _ in 0..3 {
        orders.ship("42", 0).await.refused(Refusal::StoreUnavailable);
        tokio::time::sleep(ms(500)).await;
    }
}
