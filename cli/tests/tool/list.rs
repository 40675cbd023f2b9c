//! `locks list` shows all locks and nothing else, or says why it cannot.

use test_support::doubles::key;
use test_support::eventually::{eventually, secs};
use test_support::front::{Verdict, front};
use test_support::lockers::tolerant;
use test_support::process::Process;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use test_support::twemproxy::Twemproxy;
use tower_redis_lock::{Locker, RedisStore};

use super::locks::locks;
use super::{command, failure, output};

fn listed_keys(list: &[String]) -> Vec<&str> {
    list[1..].iter().map(|line| line[40..].split(' ').next().unwrap()).collect()
}

#[tokio::test]
async fn list_command_omits_wait_queues_fencing_counters_and_cached_values() {
    let redis = RedisServer::start().await;
    let instance = || {
        let settings = tolerant().max_wait(secs(60)).build().unwrap();
        Locker::builder(RedisStore::new(&redis.url()).unwrap(), "shop:").settings(settings).build().unwrap()
    };
    let (holder, mut guards, mut waiters) = (instance(), Vec::new(), Vec::new());
    // One waiter makes a queue as short as a token, and three make a longer one.
    for (name, instances) in [("order:1", 1), ("order:2", 2), ("queue:mail", 3), ("{eu}:3", 1)] {
        let guard = holder.acquire_unsupervised(&key(name)).await.unwrap();
        guard.held().fencing_token().await.unwrap();
        guards.push(guard);
        for locker in (0..instances).map(|_| instance()) {
            waiters
                .push(Running::start(async move { locker.acquire_unsupervised(&key(name)).await.is_ok() }));
        }
    }
    eventually("the queues", secs(30), async || redis.keys("shop:queue:*shop:*").await.len() == 4).await;
    let () = redis.command(&["SET", "shop:cache:catalog:1", "1798280000000000"]).await;

    let list = output(&mut locks(&redis, &["list"])).await;
    assert_eq!(listed_keys(&list), ["order:1", "order:2", "queue:mail", "{eu}:3"]);
    let list = output(&mut locks(&redis, &["list", "--prefix", ""])).await;
    assert_eq!(listed_keys(&list), ["shop:order:1", "shop:order:2", "shop:queue:mail", "shop:{eu}:3"]);
}

#[tokio::test]
async fn cli_prints_the_key_prefix_if_it_finds_no_lock() {
    let redis = RedisServer::start().await;
    redis.rival_takes("shop:order:1").await;
    for arguments in [&["list"][..], &["show", "order:1"], &["release", "order:1", "token", "--yes"]] {
        let mut locks = locks(&redis, arguments);
        let locks = Process::start(locks.env("LOCK_PREFIX", "shpo"), "build it with: cargo build --examples");
        locks.stderr.until(r#"The prefix is "shpo:""#).await;
    }
}

#[tokio::test]
async fn cli_says_that_it_assumed_the_default_prefix_if_none_was_given() {
    const NOTE: &str = r#"assumed prefix: "orders:". If the service has another one, set --prefix"#;
    let redis = RedisServer::start().await;
    redis.rival_takes("shop:order:1").await;
    for arguments in
        [&["show", "order:1"][..], &["release", "order:1", "x"], &["release", "order:1", "x", "--yes"]]
    {
        let mut locks = locks(&redis, arguments);
        let assumed = output(locks.env_remove("LOCK_PREFIX")).await;
        assert!(assumed[0].contains(NOTE), "{assumed:?}");
        let given = output(locks.args(["--prefix", "orders:"])).await;
        assert!(!given[0].contains("assumed"), "{given:?}");
    }
    for command in ["list", "jobs"] {
        let mut locks = locks(&redis, &[command]);
        let locks = Process::start(locks.env_remove("LOCK_PREFIX"), "build it with: cargo build --examples");
        locks.stderr.until(NOTE).await;
    }
}

#[tokio::test]
async fn list_command_fails_with_advice_if_redis_scan_is_unavailable() {
    let (proxy, redis) = tokio::join!(Twemproxy::start(true), RedisServer::start());
    let () = redis.command(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", "-scan"]).await;
    let refusing = front(&redis, |words, _| match words[0] {
        "SCAN" | "CLUSTER" => Verdict::Refuse(format!("unsupported command '{}'", words[0])),
        _ => Verdict::Pass,
    });
    for (url, advice) in [
        (&proxy.url, "has no SCAN: use the URL of each server behind it"),
        (&refusing, "has no SCAN: use the URL of each server behind it"),
        (&format!("redis://app:secret@{}", redis.addr()), "use an administrator's account"),
    ] {
        let error = failure(command("locks").args(["list", "--redis-url", url])).await;
        assert!(error.contains(advice) && !error.contains("NoScript"), "{error}");
    }
}

#[tokio::test]
async fn scan_always_finds_a_lock_on_a_cluster_master_that_owns_only_one_slot() {
    let start = || RedisServer::start_with(&["--cluster-enabled", "yes"]);
    let (large, small) = tokio::join!(start(), start());
    let slot: u16 = large.command(&["CLUSTER", "KEYSLOT", "shop:order:1"]).await;
    let () = large.command(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]).await;
    let () = large.command(&["CLUSTER", "DELSLOTS", &slot.to_string()]).await;
    let () = small.command(&["CLUSTER", "ADDSLOTS", &slot.to_string()]).await;
    let myself: String = small.command(&["CLUSTER", "NODES"]).await;
    let bus_port = myself.split('@').nth(1).unwrap().split([' ', ',']).next().unwrap();
    let () =
        large.command(&["CLUSTER", "MEET", "127.0.0.1", &small.addr().port().to_string(), bus_port]).await;
    for node in [&large, &small] {
        eventually("the cluster to be up", secs(30), async || {
            node.command::<String>(&["CLUSTER", "INFO"]).await.contains("cluster_state:ok")
        })
        .await;
    }
    let () = small.command(&["SET", "shop:order:1", "token"]).await;

    // Random keys would miss the slot in one of three runs.
    for url in [format!("redis-cluster://{}", large.addr()), large.url()] {
        for _ in 0..5 {
            let found = RedisStore::new(&url).unwrap().scan("shop:").await.unwrap();
            assert_eq!(found, [key("shop:order:1")], "{url}");
        }
    }
    assert_eq!(listed_keys(&output(&mut locks(&large, &["list"])).await), ["order:1"]);
}
