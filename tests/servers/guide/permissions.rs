//! Checks what the guide says about Redis permissions.

use std::collections::HashMap;
use std::fs;
use std::num::NonZeroU8;

use redis::Value;
use test_support::cluster::Cluster;
use test_support::doubles::Tune;
use test_support::eventually::{eventually_some, ms, secs};
use test_support::lockers::{redis_locker, ttl_and_wait};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use tower_redis_lock::store::LockStore;
use tower_redis_lock::store::custom::Check;
use tower_redis_lock::{LockKey, Locker, RedisStore};

use super::persistence::path_of;

fn locker(url: &str) -> Locker {
    // Renewed every 500 ms, and watched from the age of 250 ms.
    let settings = ttl_and_wait(secs(60), secs(60)).tuned(|tuning| tuning.renew_every = Some(ms(500)));
    redis_locker(url, "shop:prod:", settings)
}

#[tokio::test]
async fn user_with_the_documented_permissions_can_use_all_features() {
    check_permissions(&[RedisServer::start().await], "redis://", "").await;
}

#[tokio::test]
async fn user_with_the_documented_permissions_can_use_all_features_of_a_cluster() {
    let cluster = Cluster::without_replicas().await;
    let more = GUIDE.split('`').find(|text| text.starts_with("+cluster|slots")).unwrap();
    check_permissions(&cluster.nodes, "redis-cluster://", more).await;
}

#[tokio::test]
async fn startup_check_error_names_the_step_that_the_redis_acl_forbids() {
    let redis = RedisServer::start().await;
    let () = redis
        .command(&["ACL", "SETUSER", "locks", "on", ">PASSWORD", "~*", "+@all", "-eval", "-evalsha"])
        .await;
    let error = locker(&format!("redis://locks:PASSWORD@{}", redis.addr())).check().await.unwrap_err();
    assert!(error.to_string().contains("acquiring a lock by script failed"), "{error}");
}

/// `client|tracking`, `evalsha` and `info` are optional.
#[tokio::test]
async fn startup_check_fails_if_any_documented_redis_permission_is_missing() {
    let redis = RedisServer::start().await;
    let rules = GUIDE.lines().find(|line| line.starts_with("ACL SETUSER")).unwrap();
    for missing in rules
        .split(' ')
        .filter(|rule| rule.starts_with('+') && !["+client|tracking", "+evalsha", "+info"].contains(rule))
    {
        let rules: Vec<_> = rules.split(' ').filter(|rule| *rule != missing).collect();
        let () = redis.command(&["ACL", "DELUSER", "locks"]).await;
        let () = redis.command(&rules).await;
        let result = locker(&format!("redis://locks:PASSWORD@{}", redis.addr())).check().await;
        assert!(result.is_err(), "{missing}");
    }
}

/// After a slow first connection, the store times another handshake, which ends with its ping.
#[tokio::test]
async fn slow_redis_logs_a_denial_for_the_key_of_the_stores_ping_and_locks_still_work() {
    let redis = RedisServer::start().await;
    create_documented_user(&redis).await;
    let proxy = Proxy::to(redis.addr()).await;
    proxy.delay_replies(ms(600));
    let key = LockKey::from_parts(["order", "42"]).unwrap();
    let denial = eventually_some("a denial", secs(60), async || {
        let locker = locker(&format!("redis://locks:PASSWORD@{}", proxy.addr()));
        locker.with_lock(&key, async |_| ()).await.unwrap();
        let log: Vec<HashMap<String, Value>> = redis.command(&["ACL", "LOG"]).await;
        log.into_iter().find(|entry| entry["reason"] == Value::BulkString("key".into()))
    })
    .await;
    let field = |name: &str| redis::from_redis_value_ref::<String>(&denial[name]).unwrap();
    let number = field("object").strip_prefix("tower-redis-lock:").map(str::parse::<u32>);
    assert!(matches!(number, Some(Ok(_))), "{denial:?}");
    assert!(field("client-info").contains("cmd=evalsha"), "{denial:?}");
    assert_eq!(redis.keys("tower-redis-lock:*").await, []);
}

async fn create_documented_user(redis: &RedisServer) {
    let command = GUIDE.lines().find(|line| line.starts_with("ACL SETUSER")).unwrap();
    redis.command::<()>(&command.split(' ').collect::<Vec<_>>()).await;
}

async fn accepts(redis: &RedisServer, user: &str, password: &str) -> bool {
    redis.try_command::<()>(&["AUTH", user, password]).await.is_ok()
}

#[tokio::test]
async fn user_survives_a_restart_with_an_aclfile_only_after_acl_save() {
    let mut redis = RedisServer::start_from_file("", &[]).await;
    let users = path_of(&redis, "users.acl").await;
    fs::write(&users, "").unwrap();
    fs::write(path_of(&redis, "redis.conf").await, format!("aclfile {users:?}\n")).unwrap();
    redis.restart().await;
    for saves in [false, true] {
        create_documented_user(&redis).await;
        if saves {
            redis.command::<()>(&["ACL", "SAVE"]).await;
        }
        redis.restart().await;
        assert_eq!(accepts(&redis, "locks", "PASSWORD").await, saves);
    }
}

#[tokio::test]
async fn users_line_in_the_configuration_survives_a_restart_and_leaves_requirepass_in_effect() {
    let mut redis = RedisServer::start_from_file("", &[]).await;
    create_documented_user(&redis).await;
    let users: Vec<String> = redis.command(&["ACL", "LIST"]).await;
    let line = users.iter().find(|line| line.starts_with("user locks ")).unwrap();
    fs::write(path_of(&redis, "redis.conf").await, format!("{line}\nrequirepass new\n")).unwrap();
    redis.restart_with_data(&[]).await;
    let store = RedisStore::new(&format!("redis://locks:PASSWORD@{}", redis.addr())).unwrap();
    store.check(Check::new(b"shop:prod:")).await.unwrap();
    assert!(accepts(&redis, "default", "new").await && !accepts(&redis, "default", "other").await);
}

const GUIDE: &str = include_str!("../../../reference/operations.md");

async fn check_permissions(nodes: &[RedisServer], scheme: &str, more: &str) {
    let rules = GUIDE.lines().find(|line| line.starts_with("ACL SETUSER")).unwrap();
    let rules: Vec<_> = rules.split(' ').chain(more.split_whitespace()).collect();
    for redis in nodes {
        let () = redis.command(&rules).await;
    }
    let url = format!("{scheme}locks:PASSWORD@{}", nodes[0].addr());
    let (here, elsewhere) = (locker(&url), locker(&url));
    here.check().await.unwrap();

    let key = LockKey::from_parts(["order", "42"]).unwrap();
    let hold = async |locker: &Locker| {
        let guard = locker.acquire_unsupervised(&key).await.unwrap();
        guard.held().fencing_token().await.unwrap();
        tokio::time::sleep(ms(700)).await;
        guard.release().await.unwrap();
    };
    tokio::join!(hold(&here), hold(&here), hold(&elsewhere));
    let limited = key.clone().at_most(NonZeroU8::new(3).unwrap());
    let places = [
        here.acquire_unsupervised(&limited).await.unwrap(),
        elsewhere.acquire_unsupervised(&limited).await.unwrap(),
    ];
    for place in places {
        place.held().hold_at_least(ms(100));
        place.release().await.unwrap();
    }
    let guard = here.acquire_unsupervised(&key).await.unwrap();
    let holder = elsewhere.holder(&key).await.unwrap().unwrap();
    elsewhere.force_release(&key, holder.token().unwrap()).await.unwrap();
    guard.held().lost().await;

    for redis in nodes {
        let refused: Vec<Vec<Value>> = redis.command(&["ACL", "LOG"]).await;
        let refused = refused.iter().map(|entry| format!("{entry:?}"));
        // The client library tries to report its version, which may be refused.
        let refused: Vec<_> = refused.filter(|entry| !entry.contains("client|setinfo")).collect();
        assert_eq!(refused, [""; 0]);
    }
}
