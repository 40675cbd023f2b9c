//! Tests of the test support: with a fault that has no effect, other tests would pass for the wrong reason.

use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, RedisResult};
use test_support::eventually::{eventually, ms, secs};
use test_support::proxy::Proxy;
use test_support::redis_monitor::PttlSamples;
use test_support::redis_server::RedisServer;

async fn connect(url: &str) -> RedisResult<MultiplexedConnection> {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(secs(30)))
        .set_response_timeout(Some(secs(30)));
    let client = redis::Client::open(url)?;
    client.get_multiplexed_async_connection_with_config(&config).await
}

async fn set(connection: &mut MultiplexedConnection, key: &str) -> RedisResult<()> {
    redis::cmd("SET").arg(key).arg("v").query_async(connection).await
}

/// Sends a `SET`, and returns whether it has no answer after 300 ms.
async fn is_unanswered(connection: &mut MultiplexedConnection, key: &str) -> bool {
    tokio::time::timeout(ms(300), set(connection, key)).await.is_err()
}

async fn behind_a_proxy() -> (RedisServer, Proxy, MultiplexedConnection) {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let connection = connect(&proxy.url()).await.expect("a connection through the proxy");
    (redis, proxy, connection)
}

#[tokio::test]
async fn proxy_without_faults_forwards_everything() {
    let (redis, _proxy, mut connection) = behind_a_proxy().await;
    set(&mut connection, "k").await.unwrap();
    assert_eq!(redis.get("k").await.as_deref(), Some("v"));
}

#[tokio::test]
async fn frozen_test_proxy_delivers_pending_data_after_it_is_resumed() {
    let (redis, proxy, mut connection) = behind_a_proxy().await;
    proxy.freeze();
    assert!(is_unanswered(&mut connection, "k").await);
    assert_eq!(redis.get("k").await, None);
    proxy.unfreeze();
    redis.until_key("k").await;
    set(&mut connection, "k2").await.expect("the connection still works");
}

#[tokio::test]
async fn frozen_proxy_accepts_connections_and_does_not_answer() {
    let (_redis, proxy, _connection) = behind_a_proxy().await;
    proxy.freeze();
    assert!(tokio::net::TcpStream::connect(proxy.addr()).await.is_ok());
    assert!(tokio::time::timeout(ms(300), connect(&proxy.url())).await.is_err());
}

#[tokio::test]
async fn proxy_delays_commands_and_replies_separately() {
    let (redis, proxy, mut connection) = behind_a_proxy().await;
    proxy.delay_replies(secs(60));
    assert!(is_unanswered(&mut connection, "slow-reply").await);
    redis.until_key("slow-reply").await;
    proxy.delay_replies(ms(0));
    proxy.delay_commands(secs(5));
    assert!(is_unanswered(&mut connection, "slow-command").await);
    assert_eq!(redis.pttl("slow-command").await, -2, "the command is delayed");
    redis.until_key("slow-command").await;
}

#[tokio::test]
async fn test_proxy_drops_a_reply_although_redis_ran_the_command() {
    let (redis, proxy, mut connection) = behind_a_proxy().await;
    proxy.swallow_replies_to("set", 1);
    let () = redis::cmd("PING").query_async(&mut connection).await.unwrap();
    assert!(!proxy.has_swallowed_all());
    assert!(is_unanswered(&mut connection, "k").await);
    eventually("the swallowed reply", secs(20), async || proxy.has_swallowed_all()).await;
    assert_eq!(redis.get("k").await.as_deref(), Some("v"));
    assert!(is_unanswered(&mut connection, "k").await, "later replies are swallowed too");

    let mut connection = connect(&proxy.url()).await.unwrap();
    proxy.swallow(1);
    assert!(is_unanswered(&mut connection, "k2").await);
    redis.until_key("k2").await;
}

#[tokio::test]
async fn proxy_with_a_new_target_keeps_old_connections() {
    let (old, proxy, mut connection) = behind_a_proxy().await;
    let new = RedisServer::start().await;
    proxy.repoint(new.addr());
    set(&mut connection, "k").await.unwrap();
    let mut later = connect(&proxy.url()).await.unwrap();
    set(&mut later, "k2").await.unwrap();
    assert_eq!((old.pttl("k").await, old.pttl("k2").await), (-1, -2));
    assert_eq!((new.pttl("k").await, new.pttl("k2").await), (-2, -1));
}

#[tokio::test]
async fn closed_test_proxy_drops_open_connections_and_refuses_new_ones() {
    let (_redis, proxy, mut connection) = behind_a_proxy().await;
    proxy.refuse();
    proxy.close_all();
    assert!(set(&mut connection, "k").await.is_err());
    assert!(connect(&proxy.url()).await.is_err());
    proxy.accept_again();
    connect(&proxy.url()).await.expect("new connections are accepted");
}

#[tokio::test]
async fn server_can_be_paused_killed_and_restarted_empty() {
    let mut redis = RedisServer::start().await;
    let mut connection = connect(&redis.url()).await.unwrap();
    redis.pause().await;
    assert!(is_unanswered(&mut connection, "k").await);
    redis.resume();
    redis.until_key("k").await;
    redis.kill();
    assert!(connect(&redis.url()).await.is_err());
    redis.restart().await;
    assert_eq!(redis.pttl("k").await, -2);
}

#[tokio::test]
async fn server_can_be_restarted_with_its_data() {
    let mut redis = RedisServer::start().await;
    let () = redis.command(&["SET", "k", "v"]).await;
    let () = redis.command(&["SAVE"]).await;
    redis.restart_with_data(&[]).await;
    eventually("the data to be loaded", secs(10), async || {
        redis.try_command::<bool>(&["EXISTS", "k"]).await.is_ok_and(|there| there)
    })
    .await;
}

#[tokio::test]
async fn monitor_records_and_counts_commands() {
    let redis = RedisServer::start().await;
    let monitor = redis.monitor().await;
    let script = "return redis.call('SET', KEYS[1], 'v')";
    let () = redis.command(&["EVAL", script, "1", "k"]).await;
    let () = redis.command(&["set", "k", "v"]).await;
    monitor.catch_up(&redis).await;
    assert_eq!(monitor.commands_on("SET", "k").len(), 2);
    assert_eq!(monitor.commands("SET").len(), 1, "commands inside scripts are not counted");
    assert_eq!(redis.calls().await["eval"], 1);
}

#[tokio::test]
async fn pttl_sampler_sees_a_key_exist_and_then_expire() {
    let redis = RedisServer::start().await;
    let samples = PttlSamples::of(&redis, "k", ms(5)).await;
    let () = redis.command(&["SET", "k", "v", "PX", "5000"]).await;
    let mut seen = Vec::new();
    eventually("the key to exist and to expire", secs(20), async || {
        seen.extend(samples.take());
        seen.iter().any(|left| *left > 0) && seen.last() == Some(&-2)
    })
    .await;
    assert!(!seen.contains(&-1), "{seen:?}");
    assert_eq!(redis.keys("*").await, []);
}
