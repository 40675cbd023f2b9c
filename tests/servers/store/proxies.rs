//! Proxies and managed services: a lock needs only `SET NX PX` and scripts with declared keys.

use std::num::NonZeroU8;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::join_all;
use test_support::cluster::Cluster;
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::eventually::{ms, secs, within};
use test_support::front::{Verdict, front};
use test_support::guards::Guards;
use test_support::lockers::waiting_locker;
use test_support::redis_server::RedisServer;
use test_support::twemproxy::Twemproxy;
use tokio::time::sleep;
use tower_redis_lock::{AcquireError, LockSettings};

/// Uses every feature, with one attempt for each lock.
async fn check_works(url: &str) {
    let (first, second) = (waiting_locker(url, ms(0)), waiting_locker(url, ms(0)));
    tokio::try_join!(first.check(), second.check()).unwrap();
    for number in 0..10 {
        let key = key(&format!("k{number}"));
        let guard = first.acquire_unsupervised(&key).await.unwrap();
        guard.held().fencing_token().await.unwrap();
        assert!(matches!(second.acquire_unsupervised(&key).await, Err(AcquireError::Contended(_))));
        second
            .acquire_unsupervised(&key.at_most(NonZeroU8::new(2).unwrap()))
            .await
            .unwrap()
            .release()
            .await
            .unwrap();
        guard.release().await.unwrap();
    }
}

/// Stricter than ElastiCache Serverless and Envoy.
#[tokio::test]
async fn locking_succeeds_through_a_proxy_that_allows_only_set_eval_and_evalsha() {
    for others in [Verdict::Refuse("ERR not available".to_owned()), Verdict::Close] {
        let redis = RedisServer::start().await;
        let url = front(&redis, move |words, _| match words {
            ["EVAL" | "EVALSHA", _, "0", ..] => others.clone(),
            ["SET" | "EVAL" | "EVALSHA", ..] => Verdict::Pass,
            _ => others.clone(),
        });
        check_works(&url).await;
        check_works(&format!("{url}?protocol=resp3")).await;
    }
}

#[tokio::test]
async fn locking_succeeds_if_the_hello_command_is_never_answered() {
    let redis = RedisServer::start().await;
    let url = front(&redis, |words, _| if words[0] == "HELLO" { Verdict::Hang } else { Verdict::Pass });
    waiting_locker(&url, ms(0)).acquire_unsupervised(&key("k")).await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn locking_succeeds_behind_twemproxy() {
    let (proxy, logged) = (Twemproxy::start(true).await, Logged::start());
    check_works(&proxy.url).await;
    assert_eq!(logged.lines_with("hash tags"), [""; 0]);
    assert_eq!(logged.lines_with("topic=\"watch\"").len(), 2, "once for each store: {}", logged.text());
}

#[tokio::test]
async fn outage_behind_twemproxy_does_not_count_as_a_server_with_two_holders() {
    let mut proxy = Twemproxy::start(true).await;
    proxy.shards.iter_mut().for_each(RedisServer::kill);
    let error = waiting_locker(&proxy.url, ms(0)).check().await.unwrap_err();
    assert!(!error.allows_two_holders(), "{error}");
}

#[tokio::test]
async fn startup_check_warns_once_if_twemproxy_ignores_hash_tags() {
    let (proxy, logged) = (Twemproxy::start(false).await, Logged::start());
    let locker = waiting_locker(&proxy.url, ms(0));
    for _ in 0..3 {
        locker.check().await.unwrap();
        assert_eq!(logged.lines_with("need hash tags").len(), 1, "{}", logged.text());
    }
    for shard in &proxy.shards {
        assert_eq!(shard.keys("p:*").await, []);
    }
}

/// Dragonfly answers `HELLO` in this way.
#[tokio::test]
async fn lock_takeover_is_detected_if_hello_without_a_version_selects_resp2() {
    let redis = RedisServer::start().await;
    let url = front(&redis, |words, _| match words {
        ["HELLO"] => Verdict::Replace(&["HELLO", "2"]),
        ["GET", ..] => Verdict::Replace(&["GET", "absent"]),
        _ => Verdict::Pass,
    });
    let locker = waiting_locker(&url, ms(0));
    // Without reports, only the first key is read at intervals.
    let (_first, guard) = (
        locker.acquire_unsupervised(&key("a")).await.unwrap(),
        locker.acquire_unsupervised(&key("k")).await.unwrap(),
    );
    sleep(secs(1)).await;
    redis.rival_takes("p:k").await;
    within("the loss", secs(10), guard.held().lost()).await;
}

/// As Envoy with a `read_policy`.
#[tokio::test]
async fn stale_get_replies_from_a_replica_cause_no_reconnect_storm() {
    let redis = RedisServer::start().await;
    let url =
        front(
            &redis,
            |words, _| {
                if words[0] == "GET" { Verdict::Replace(&["GET", "absent"]) } else { Verdict::Pass }
            },
        );
    let locker = waiting_locker(&url, ms(0));
    for _ in 0..50 {
        locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.unwrap();
    }
    assert!(redis.connections_received().await < 10);
}

#[tokio::test]
async fn command_is_retried_on_a_new_connection_after_a_noauth_error() {
    let (redis, has_expired) = (RedisServer::start().await, Arc::new(AtomicBool::new(false)));
    let expires = Arc::clone(&has_expired);
    let url = front(&redis, move |_, connection| match connection {
        0 if has_expired.load(Ordering::SeqCst) => {
            Verdict::Refuse("NOAUTH Authentication required.".to_owned())
        }
        _ => Verdict::Pass,
    });
    let locker = waiting_locker(&url, ms(0));
    locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.unwrap();
    redis.rival_takes("p:k").await;
    expires.store(true, Ordering::SeqCst);
    let error = locker.acquire_unsupervised(&key("k")).await.unwrap_err();
    assert!(matches!(error, AcquireError::Contended(_)), "{error}");
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn user_without_client_tracking_permission_opens_few_cluster_connections() {
    let cluster = Cluster::without_replicas().await;
    join_all(cluster.nodes.iter().map(RedisServer::url_without_tracking)).await;
    let locker = waiting_locker(&cluster.url().replace("://", "://blind:secret@"), secs(20));
    let received = async || {
        join_all(cluster.nodes.iter().map(RedisServer::connections_received)).await.iter().sum::<u64>()
    };
    let before = received().await;
    let keys: Vec<_> = (0..200).map(|number| key(&format!("k{number}"))).collect();
    let guards = join_all(keys.iter().map(|key| locker.acquire_unsupervised(key))).await;
    sleep(secs(3)).await;
    assert!(guards.iter().all(Result::is_ok));
    let opened = received().await - before;
    assert!(opened < 40, "{opened} connections");
}

#[tokio::test]
async fn locks_are_renewed_in_a_cluster_that_accepts_no_more_connections() {
    let cluster = Cluster::without_replicas().await;
    let locker =
        waiting_locker(&format!("redis-cluster://localhost:{}", cluster.nodes[0].addr().port()), ms(0));
    let locker = locker.with_settings(
        LockSettings::builder().ttl(secs(9)).command_timeout(secs(3)).max_wait(secs(20)).build().unwrap(),
    );
    locker.check().await.unwrap();
    join_all(cluster.nodes.iter().map(|node| node.config_set("maxclients", "1"))).await;
    let guards = locker.keep_all(&["{a}", "{b}", "{c}"].map(key)).await.unwrap();
    sleep(secs(10)).await;
    guards.release().await.unwrap();
}

#[tokio::test]
async fn startup_check_suggests_check_without_fencing_if_the_time_command_is_forbidden() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["ACL", "SETUSER", "default", "-time"]).await;
    let locker = waiting_locker(&redis.url(), ms(0));
    let error = locker.check().await.unwrap_err().to_string();
    assert!(
        error.contains("fencing tokens need the TIME command") && error.contains("check_without_fencing"),
        "{error}"
    );
    locker.check_without_fencing().await.unwrap();
}

#[tokio::test]
async fn check_with_the_documented_redis_permissions_causes_no_acl_denial() {
    let (redis, logged) = (RedisServer::start().await, Logged::start());
    let user = "ACL SETUSER locks on >pw resetkeys ~p:* ~fence:* -@all +set +get +del +pexpire +pttl +time +eval +evalsha +client|tracking +info";
    let () = redis.command(&user.split(' ').collect::<Vec<_>>()).await;
    check_works(&format!("redis://locks:pw@{}", redis.addr())).await;
    assert_eq!(redis.command::<Vec<redis::Value>>(&["ACL", "LOG"]).await, []);
    assert_eq!(logged.lines_with("WARN"), [""; 0]);
}

#[tokio::test]
async fn job_is_marked_as_finished_even_if_redis_is_out_of_memory() {
    let redis = RedisServer::start().await;
    let locker = waiting_locker(&redis.url(), ms(0));
    let job = |_| async { redis.try_command::<()>(&["CONFIG", "SET", "maxmemory", "1"]).await };
    locker.run_once_scoped(&key("job"), secs(600), job).await.unwrap().unwrap();
    assert!(locker.holder(&key("job")).await.unwrap().unwrap().is_finished());
}

/// As the lock of Redisson.
#[tokio::test]
async fn hash_value_with_a_ttl_at_the_lock_key_counts_as_a_held_lock() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["HSET", "p:k", "thread", "1"]).await;
    let () = redis.command(&["PEXPIRE", "p:k", "60000"]).await;
    let locker = waiting_locker(&redis.url(), ms(0));
    let error = locker.acquire_unsupervised(&key("k")).await.unwrap_err();
    assert!(
        matches!(&error, AcquireError::Contended(holder) if holder.remaining() > Some(secs(1))),
        "{error}"
    );
    let () = redis.command(&["PEXPIRE", "p:k", "100"]).await;
    locker.guard_within(&key("k"), secs(10)).await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn locking_succeeds_if_the_acl_forbids_evalsha() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["ACL", "SETUSER", "default", "-evalsha"]).await;
    check_works(&redis.url()).await;
}

#[tokio::test]
async fn lock_can_be_released_after_the_idle_timeout_while_redis_is_at_maxclients() {
    let redis = RedisServer::start_with(&["--timeout", "3"]).await;
    let is_full = Arc::new(AtomicBool::new(false));
    let fills = Arc::clone(&is_full);
    let url = front(&redis, move |words, _| match words {
        ["HELLO", ..] if is_full.load(Ordering::SeqCst) => {
            Verdict::Refuse("ERR max number of clients reached".to_owned())
        }
        _ => Verdict::Pass,
    });
    let locker = waiting_locker(&url, ms(0));
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    fills.store(true, Ordering::SeqCst);
    sleep(secs(5)).await;
    guard.release().await.unwrap();
}

#[tokio::test]
async fn locking_succeeds_if_evalsha_fails_with_a_generic_unknown_command_error() {
    let redis = RedisServer::start().await;
    check_works(&front(&redis, |words, _| match words {
        ["EVALSHA", ..] => Verdict::Refuse("ERR unknown command".to_owned()),
        _ => Verdict::Pass,
    }))
    .await;
}
