//! What the settings and commands in `guide/redis.md` and in `reference` do to a server's other clients.

use redis::{
    AsyncCommands, AsyncConnectionConfig, Client, IntoConnectionInfo, RedisConnectionInfo, RedisResult,
};
use test_support::doubles::logged::Logged;
use test_support::redis_server::{RedisServer, connect};
use test_support::twemproxy::Twemproxy;
use tower_redis_lock::store::LockStore;
use tower_redis_lock::store::custom::Check;
use tower_redis_lock::{RedisStore, lock_key};

use super::advice::locker;

/// Another client writes a cache entry to another database.
async fn write_entry(redis: &RedisServer, number: usize) -> RedisResult<()> {
    let mut cache = connect(format!("redis://{}/1", redis.addr())).await?;
    cache.set(format!("entry:{number}"), "x".repeat(100_000)).await
}

#[tokio::test]
async fn noeviction_makes_a_full_cache_in_another_database_refuse_writes() {
    let redis = RedisServer::start_with(&["--maxmemory", "4mb", "--maxmemory-policy", "allkeys-lru"]).await;
    for number in 0..100 {
        write_entry(&redis, number).await.unwrap();
    }
    redis.config_set("maxmemory-policy", "noeviction").await;
    for number in 100..110 {
        let _may_still_fit = write_entry(&redis, number).await;
    }
    assert_eq!(write_entry(&redis, 110).await.unwrap_err().code(), Some("OOM"));
}

#[tokio::test]
async fn eviction_finding_names_a_separate_server_wherever_it_asks_for_noeviction() {
    let (redis, logged) = (RedisServer::start().await, Logged::start());
    let finding_at = async |url: &str| {
        let diagnosis = RedisStore::new(url).unwrap().diagnose("p:").await;
        let finding = diagnosis.findings().iter().find(|finding| finding.topic() == "eviction").unwrap();
        (finding.state().to_owned(), finding.advice().map(str::to_owned))
    };
    let names_both = |text: &str| text.contains("noeviction") && text.contains("a server of their own");
    assert_eq!(finding_at(&redis.url()).await, ("noeviction".to_owned(), None));

    redis.config_set("maxmemory-policy", "allkeys-lru").await;
    redis.command::<()>(&["ACL", "SETUSER", "blind", "on", ">secret", "~*", "+@all", "-info"]).await;
    let without_info = format!("redis://blind:secret@{}/", redis.addr());
    let (state, advice) = finding_at(&redis.url()).await;
    assert!(state.contains("without a memory limit") && names_both(&state), "{state}");
    assert_eq!(advice, None);
    let (state, advice) = finding_at(&without_info).await;
    assert_eq!(state, "not revealed");
    assert!(advice.as_deref().is_some_and(names_both), "{advice:?}");

    redis.config_set("maxmemory", "1gb").await;
    let (state, advice) = finding_at(&redis.url()).await;
    assert_eq!(state, "allkeys-lru");
    assert!(advice.as_deref().is_some_and(names_both), "{advice:?}");
    let error = locker(&redis.url()).check().await.unwrap_err().to_string();
    assert!(names_both(&error), "{error}");
    assert!(logged.lines_with("evict held locks").iter().any(|line| names_both(line)), "{}", logged.text());
}

#[tokio::test]
async fn min_replicas_to_write_refuses_the_writes_of_other_clients_without_a_replica() {
    let redis = RedisServer::start().await;
    write_entry(&redis, 0).await.unwrap();
    redis.config_set("min-replicas-to-write", "1").await;
    assert_eq!(write_entry(&redis, 0).await.unwrap_err().code(), Some("NOREPLICAS"));
}

#[tokio::test]
async fn documented_acl_takes_a_shared_users_other_permissions_unless_only_keys_and_commands_are_added() {
    let guide = include_str!("../../../reference/operations.md");
    let command = guide.lines().find_map(|line| line.strip_prefix("ACL SETUSER locks ")).unwrap();
    let additions = command.split(' ').filter(|rule| rule.starts_with(['~', '+']));
    for (rules, keeps_access) in
        [(command.split(' ').collect::<Vec<_>>(), false), (additions.collect(), true)]
    {
        let redis = RedisServer::start().await;
        redis.command::<()>(&["ACL", "SETUSER", "app", "on", ">secret", "~cart:*", "+@hash"]).await;
        redis.command::<()>(&[&["ACL", "SETUSER", "app"], &rules[..]].concat()).await;
        let url = format!("redis://app:secret@{}/", redis.addr());
        RedisStore::new(&url).unwrap().check(Check::new(b"shop:prod:")).await.unwrap();
        let write: RedisResult<()> = connect(url).await.unwrap().hset("cart:1", "milk", 2).await;
        assert_eq!(write.is_ok(), keeps_access, "{write:?}");
    }
}

#[tokio::test]
async fn hash_tags_in_twemproxy_hide_the_existing_keys_of_other_clients_that_contain_braces() {
    let keys: Vec<_> = (0..100).map(|user| format!("{user}:cart:{{{user}{user}{user}{user}}}")).collect();
    let client_of = async |proxy: &Twemproxy| {
        // twemproxy disconnects a client that reports its library.
        let settings = RedisConnectionInfo::default().set_skip_set_lib_name();
        let address = proxy.url.as_str().into_connection_info().unwrap().set_redis_settings(settings);
        let patient = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        Client::open(address).unwrap().get_multiplexed_async_connection_with_config(&patient).await.unwrap()
    };
    let found = async |proxy: &Twemproxy| {
        let values: Vec<Option<String>> = client_of(proxy).await.mget(&keys).await.unwrap();
        values.iter().flatten().count()
    };
    let before = Twemproxy::start_with("  hash: md5\n").await;
    let mut client = client_of(&before).await;
    for key in &keys {
        let () = client.set(key, "milk").await.unwrap();
    }
    assert_eq!(found(&before).await, keys.len());
    let after = Twemproxy::before(before.shards, "  hash: md5\n  hash_tag: \"{}\"\n").await;
    assert!(found(&after).await < keys.len());
}

/// The runbook of `TowerLockKeyWithoutExpiry` warns of this.
#[tokio::test]
async fn forced_release_deletes_another_programs_data_that_has_the_name_of_a_lock() {
    let redis = RedisServer::start().await;
    let (locker, key) = (locker(&redis.url()), lock_key!("order", 42).unwrap());
    redis.command::<()>(&["SET", "p:order:42", r#"{"total":90}"#]).await;
    assert!(locker.acquire_unsupervised(&key).await.unwrap_err().is_busy());
    let holder = locker.holder(&key).await.unwrap().unwrap();
    assert!(redis.get("p:order:42").await.is_some());
    locker.force_release(&key, holder.token().unwrap()).await.unwrap();
    assert_eq!(redis.get("p:order:42").await, None);
}
