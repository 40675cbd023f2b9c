//! `locks list` shows all locks and nothing else, or says why it cannot.

use std::collections::BTreeSet;
use std::process::Command;

use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt};
use test_support::doubles::key;
use test_support::eventually::{eventually, secs};
use test_support::front::{Verdict, front};
use test_support::lockers::tolerant;
use test_support::process::output_of;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use test_support::sentinels::Sentinels;
use test_support::twemproxy::Twemproxy;
use tower_redis_lock::store::LockStore;
use tower_redis_lock::{Locker, RedisStore};

use crate::resharding::join;
use crate::{PROGRAM, failure, locks, locks_at, output, run, start};

fn listed_keys(list: &[String]) -> Vec<&str> {
    list[1..].iter().map(|line| line[40..].split(' ').next().unwrap()).collect()
}

#[tokio::test]
async fn list_command_omits_wait_queues_and_fencing_counters() {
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
        let locks = start(locks.env("LOCK_PREFIX", "shpo"));
        locks.stderr.until(r#"The prefix is "shpo:""#).await;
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
        let error = failure(&mut locks_at(url, &["list"])).await;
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
    join(&large, &small).await;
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

#[tokio::test]
async fn list_reads_each_lock_once_and_shows_its_progress_only_on_a_terminal() {
    let redis = RedisServer::start().await;
    let fill =
        "for i = 1, 11000 do redis.call('SET', (i % 11 == 0 and 'shop:' or 'other:') .. i, 'token') end";
    let () = redis.command(&["EVAL", fill, "0"]).await;
    let piped = run(&mut locks(&redis, &["list"])).await;
    assert_eq!((piped.code, piped.stdout.len(), &*piped.stderr), (0, 1001, ""));
    let calls = redis.calls().await;
    assert!(calls["pttl"] == 1000 && calls["scan"] <= 12, "{calls:?}");

    // `script` gives the program a terminal. The result goes elsewhere.
    let mut terminal = Command::new("script");
    terminal.args(["-qec", r#""$PROGRAM" list >/dev/null"#, "/dev/null"]).env("PROGRAM", PROGRAM);
    let shown = output_of(terminal.env("REDIS_URL", redis.url()).env("LOCK_PREFIX", "shop")).stdout;
    let shown = String::from_utf8(shown).unwrap();
    assert!(shown.contains("keys searched") && shown.ends_with("   \r"), "{shown:?}");
}

#[tokio::test]
async fn scan_of_a_master_that_is_replaced_after_the_first_pages_still_finds_each_key() {
    let group = Sentinels::start().await;
    let fill = "for i = 1, 10000 do redis.call('SET', 'shop:' .. i, 'token') end";
    let () = group.master.command(&["EVAL", fill, "0"]).await;
    eventually("the replicas", secs(30), async || {
        join_all(group.replicas.iter().map(|replica| replica.get("shop:10000")))
            .await
            .iter()
            .all(Option::is_some)
    })
    .await;
    let store = RedisStore::new(&format!("redis+sentinel://{}/m", group.hosts())).unwrap();
    let (_, mut pages) = store.scan_masters("shop:").await.unwrap().remove(0);
    let mut keys = pages.by_ref().take(5).try_concat().await.unwrap();
    group.fail_over().await;
    let promoted = group.promoted().await;
    // Only the new master reveals this key, so the store has switched when it finds the key.
    promoted.rival_takes("switched").await;
    let () = group.master.command(&["ACL", "SETUSER", "default", "resetkeys"]).await;
    let has_switched = async || matches!(store.holder(&key("switched"), secs(10)).await, Ok(Some(_)));
    eventually("the new master", secs(60), has_switched).await;
    keys.extend(pages.try_concat().await.unwrap());
    assert_eq!(BTreeSet::from_iter(keys).len(), 10_000);
}
