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
        let guard = first.acquire(&key).await.unwrap();
        guard.held().fencing_token().await.unwrap();
        assert!(matches!(second.acquire(&key).await, Err(AcquireError::Contended(_))));
        second.acquire(&key.at_most(NonZeroU8::new(2).unwrap())).await.unwrap().release().await.unwrap();
        guard.release().await.unwrap();
    }
}

/// Stricter than ElastiCache Serverless and Envoy.
#[tokio::test]
async fn locks_work_if_every_other_command_is_refused_or_closes_the_connection() {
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
async fn locks_work_if_hello_is_never_answered() {
    let redis = RedisServer::start().await;
    let url = front(&redis, |words, _| if words[0] == "HELLO" { Verdict::Hang } else { Verdict::Pass });
    waiting_locker(&url, ms(0)).acquire(&key("k")).await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn locks_work_behind_twemproxy() {
    let (proxy, logged) = (Twemproxy::start(true).await, Logged::start());
    check_works(&proxy.url).await;
    assert_eq!(logged.lines_with("hash tags"), [""; 0]);
    assert_eq!(logged.lines_with("topic=\"watch\"").len(), 2, "once for each store: {}", logged.text());
}

#[tokio::test]
async fn check_warns_once_if_twemproxy_ignores_hash_tags() {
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

/// As Dragonfly.
#[tokio::test]
async fn loss_is_reported_if_hello_without_a_version_selects_resp2() {
    let redis = RedisServer::start().await;
    let url = front(&redis, |words, _| match words {
        ["GET", ..] => Verdict::Replace(&["GET", "absent"]),
        _ => Verdict::Pass,
    });
    let locker = waiting_locker(&url, ms(0));
    // Without reports, only the first key is read at intervals.
    let (_first, guard) =
        (locker.acquire(&key("a")).await.unwrap(), locker.acquire(&key("k")).await.unwrap());
    sleep(secs(1)).await;
    redis.rival_takes("p:k").await;
    within("the loss", secs(10), guard.held().lost()).await;
}

/// As Envoy with a `read_policy`.
#[tokio::test]
async fn locks_use_one_connection_if_get_goes_to_a_replica_that_is_behind() {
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
        locker.acquire(&key("k")).await.unwrap().release().await.unwrap();
    }
    assert!(redis.connections_received().await < 10);
}

#[tokio::test]
async fn command_is_sent_on_a_new_connection_if_the_token_of_the_old_one_has_expired() {
    let (redis, has_expired) = (RedisServer::start().await, Arc::new(AtomicBool::new(false)));
    let expires = Arc::clone(&has_expired);
    let url = front(&redis, move |_, connection| match connection {
        0 if has_expired.load(Ordering::SeqCst) => {
            Verdict::Refuse("NOAUTH Authentication required.".to_owned())
        }
        _ => Verdict::Pass,
    });
    let locker = waiting_locker(&url, ms(0));
    locker.acquire(&key("k")).await.unwrap().release().await.unwrap();
    redis.rival_takes("p:k").await;
    expires.store(true, Ordering::SeqCst);
    let error = locker.acquire(&key("k")).await.unwrap_err();
    assert!(matches!(error, AcquireError::Contended(_)), "{error}");
}

#[tokio::test]
async fn user_without_tracking_opens_few_connections_to_a_cluster() {
    let cluster = Cluster::without_replicas().await;
    join_all(cluster.nodes.iter().map(RedisServer::url_without_tracking)).await;
    let locker = waiting_locker(&cluster.url().replace("://", "://blind:secret@"), secs(20));
    let received = async || {
        join_all(cluster.nodes.iter().map(RedisServer::connections_received)).await.iter().sum::<u64>()
    };
    let before = received().await;
    let keys: Vec<_> = (0..200).map(|number| key(&format!("k{number}"))).collect();
    let guards = join_all(keys.iter().map(|key| locker.acquire(key))).await;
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
    let locker = locker.with_settings(LockSettings::builder().ttl(secs(3)).build().unwrap());
    locker.check().await.unwrap();
    join_all(cluster.nodes.iter().map(|node| node.config_set("maxclients", "1"))).await;
    let guards = locker.acquire_all(&["{a}", "{b}", "{c}"].map(key)).await.unwrap();
    sleep(secs(4)).await;
    guards.release().await.unwrap();
}

#[tokio::test]
async fn error_for_a_forbidden_time_says_how_to_start_without_fencing_tokens() {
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
async fn check_with_the_documented_permissions_is_refused_nothing() {
    let (redis, logged) = (RedisServer::start().await, Logged::start());
    let user = "ACL SETUSER locks on >pw resetkeys ~p:* ~fence:* -@all +set +get +del +pexpire +pttl +time +eval +evalsha +client|tracking";
    let () = redis.command(&user.split(' ').collect::<Vec<_>>()).await;
    check_works(&format!("redis://locks:pw@{}", redis.addr())).await;
    assert_eq!(redis.command::<Vec<redis::Value>>(&["ACL", "LOG"]).await, []);
    assert_eq!(logged.lines_with("WARN"), [""; 0]);
}

#[tokio::test]
async fn job_is_marked_as_finished_on_a_full_server() {
    let redis = RedisServer::start().await;
    let locker = waiting_locker(&redis.url(), ms(0));
    let job = |_| async { redis.try_command::<()>(&["CONFIG", "SET", "maxmemory", "1"]).await };
    locker.run_once(&key("job"), secs(600), job).await.unwrap().unwrap().unwrap();
    assert!(locker.holder(&key("job")).await.unwrap().unwrap().is_finished());
}

/// As the lock of Redisson.
#[tokio::test]
async fn hash_with_an_expiry_counts_as_held() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["HSET", "p:k", "thread", "1"]).await;
    let () = redis.command(&["PEXPIRE", "p:k", "60000"]).await;
    let locker = waiting_locker(&redis.url(), ms(0));
    let error = locker.acquire(&key("k")).await.unwrap_err();
    assert!(
        matches!(&error, AcquireError::Contended(holder) if holder.remaining() > Some(secs(1))),
        "{error}"
    );
    let () = redis.command(&["PEXPIRE", "p:k", "100"]).await;
    locker.acquire_within(&key("k"), secs(10)).await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn locks_work_without_the_permission_for_evalsha() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["ACL", "SETUSER", "default", "-evalsha"]).await;
    check_works(&redis.url()).await;
}

#[tokio::test]
async fn last_connection_to_a_full_server_is_not_closed_as_idle_while_a_lock_is_held() {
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
    let guard = locker.acquire(&key("k")).await.unwrap();
    fills.store(true, Ordering::SeqCst);
    sleep(secs(5)).await;
    guard.release().await.unwrap();
}

#[tokio::test]
async fn locks_work_if_the_refusal_of_evalsha_does_not_name_it() {
    let redis = RedisServer::start().await;
    check_works(&front(&redis, |words, _| match words {
        ["EVALSHA", ..] => Verdict::Refuse("ERR unknown command".to_owned()),
        _ => Verdict::Pass,
    }))
    .await;
}
