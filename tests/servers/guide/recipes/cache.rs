//! "Cache stampedes" in `guide/jobs.md`.

use std::{sync::Arc, time::Duration};

use redis::aio::{ConnectionManager, ConnectionManagerConfig};
use redis::{Client, Cmd, FromRedisValue};
use test_support::endpoint::Endpoint;
use test_support::eventually::{eventually, ms, secs};
use test_support::lockers::default_locker;
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::running::{Running, ends};
use tokio::{sync::Mutex, time::Instant};
use tower_redis_lock::{LockError, LockSettings, Locker, lock_key};

use super::single_flight::{check_waiters_survive_a_late_crash, with_default_wait};
use super::{End, Work};

type Error = Box<dyn std::error::Error + Send + Sync>;

const FILL_LIMIT: Duration = Duration::from_secs(10);

// Call this once, at startup.
async fn for_prices(locker: &Locker, url: &str) -> Result<(Locker, Cache), Error> {
    let settings = LockSettings::builder().max_hold(FILL_LIMIT).build()?;
    let client = Client::open(url)?;
    let manager = client.get_connection_manager_with_config(one_retry()).await?;
    let manager = Arc::new(Mutex::new((manager, Instant::now())));
    Ok((locker.with_name("prices").with_settings(settings), Cache { client, manager }))
}

async fn prices(locker: &Locker, cache: &Cache) -> Result<String, Error> {
    let look_up = || cache.query(Cmd::get("cache:prices"));
    let cache = cache.clone(); // the fill can outlive this call, so it owns what it uses
    let fill = |_held| async move {
        let prices = compute_prices().await?;
        let () = cache.query(Cmd::set_ex("cache:prices", &prices, 60)).await?;
        Ok(prices)
    };
    // The outer error is the lock's, the inner one is yours.
    locker.single_flight(&lock_key!("prices")?, look_up, fill).await?
}

// Each query waits for the retries of a reconnect. The default ones take several seconds.
fn one_retry() -> ConnectionManagerConfig {
    ConnectionManagerConfig::new().set_number_of_retries(1).set_min_delay(Duration::from_millis(500))
}

#[derive(Clone)]
struct Cache {
    client: Client,
    manager: Arc<Mutex<(ConnectionManager, Instant)>>, // and when it was created
}

impl Cache {
    async fn query<T: FromRedisValue>(&self, command: Cmd) -> Result<T, Error> {
        let mut manager = self.manager.lock().await.0.clone();
        let result = command.query_async(&mut manager).await;
        if result.is_err() {
            let (manager, created) = &mut *self.manager.lock().await;
            if created.elapsed() >= Duration::from_secs(1) {
                *manager = self.client.get_connection_manager_lazy(one_retry())?;
                *created = Instant::now();
            }
        }
        Ok(result?)
    }
}

async fn compute_prices() -> Result<String, Error> {
    Work::run().await?;
    Ok("9.99".to_owned())
}

async fn instance(redis: &RedisServer) -> (Locker, Cache) {
    instance_at(&redis.url()).await
}

async fn instance_at(url: &str) -> (Locker, Cache) {
    let (locker, cache) = for_prices(&with_default_wait(url), url).await.unwrap();
    // The default timeouts of the `redis` crate can fire on a busy machine.
    let patient = ConnectionManagerConfig::new()
        .set_response_timeout(Some(secs(30)))
        .set_connection_timeout(Some(secs(30)));
    cache.manager.lock().await.0 = cache.client.get_connection_manager_with_config(patient).await.unwrap();
    (locker, cache)
}

fn request(instance: &(Locker, Cache)) -> Running<Result<String, Error>> {
    let (locker, cache) = instance.clone();
    Running::start(async move { prices(&locker, &cache).await })
}

/// Whether a request succeeds. It is the only request, so its lock is never busy.
async fn is_served(instance: &(Locker, Cache)) -> bool {
    Work::end(End::Success);
    let Err(error) = request(instance).end().await else { return true };
    assert!(!error.downcast_ref().is_some_and(LockError::is_busy), "{error:?}");
    false
}

#[tokio::test]
async fn cache_is_filled_again_after_each_restart_of_redis() {
    let mut redis = RedisServer::start().await;
    let instance = instance(&redis).await;
    for _ in 0..3 {
        let works = async || is_served(&instance).await;
        eventually("a request that succeeds", secs(60), works).await;
        assert_eq!(redis.get("cache:prices").await.as_deref(), Some("9.99"));
        redis.restart().await;
    }
}

/// One address leads to another server, and `retire` does something to the old one that closes no
/// connection.
async fn check_recovers_from_a_failover(retire: impl AsyncFnOnce(&mut RedisServer, &RedisServer)) {
    let (mut old, new) = (RedisServer::start().await, RedisServer::start().await);
    let address = Proxy::to(old.addr()).await;
    let instance = for_prices(&default_locker(&address.url(), "shop:"), &address.url()).await.unwrap();
    let mut plain = instance.1.client.get_connection_manager().await.unwrap();
    let works = async || is_served(&instance).await;
    eventually("a request before the failover", secs(60), works).await;
    let () = old.command(&["DEL", "cache:prices"]).await;

    address.repoint(new.addr());
    retire(&mut old, &new).await;
    eventually("a request after the failover", secs(60), works).await;
    assert_eq!(new.get("cache:prices").await.as_deref(), Some("9.99"));
    // This is why the recipe needs its `Cache`.
    for _ in 0..3 {
        assert!(Cmd::set("cache:other", 1).exec_async(&mut plain).await.is_err());
    }
}

#[tokio::test]
async fn cache_recovers_after_its_master_has_become_a_replica() {
    check_recovers_from_a_failover(async |old, new| {
        let () = old.command(&["REPLICAOF", "127.0.0.1", &new.addr().port().to_string()]).await;
    })
    .await;
}

#[tokio::test]
async fn cache_recovers_after_its_master_has_stopped_answering() {
    check_recovers_from_a_failover(async |old, _| old.pause().await).await;
}

/// On the paused clock, each handshake can seem to take its whole timeout of 1 s.
#[tokio::test]
async fn no_query_waits_for_more_than_one_retry_while_redis_is_down() {
    let mut redis = RedisServer::start().await;
    let (_, cache) = for_prices(&default_locker(&redis.url(), "shop:"), &redis.url()).await.unwrap();
    redis.kill();
    tokio::time::pause();
    for _ in 0..10 {
        let began = Instant::now();
        assert!(cache.query::<Option<String>>(Cmd::get("cache:prices")).await.is_err());
        assert!(began.elapsed() <= ms(3100), "{:?}", began.elapsed());
    }
}

/// Reads the cache 200 times a second for 2 s. Redis fails from `fault` until `end_of_fault`.
async fn check_opens_few_connections(
    fault: impl AsyncFnOnce(&mut RedisServer),
    end_of_fault: impl AsyncFnOnce(&mut RedisServer),
) {
    let mut redis = RedisServer::start().await;
    let endpoint = Endpoint::to(redis.addr());
    let (_, cache) = for_prices(&default_locker(&redis.url(), "shop:"), &endpoint.url(false)).await.unwrap();
    let read = || {
        let cache = cache.clone();
        Running::start(async move { cache.query::<Option<String>>(Cmd::get("cache:prices")).await.is_ok() })
    };
    let (before, started) = (endpoint.counts().accepted, Instant::now());
    fault(&mut redis).await;
    let mut reads = Vec::new();
    for _ in 0..400 {
        reads.push(read());
        tokio::time::sleep(ms(4)).await;
    }
    end_of_fault(&mut redis).await;
    assert!(ends(reads).await.contains(&false), "no query failed");
    eventually("a query that succeeds", secs(60), async || read().end().await).await;
    // A `ConnectionManager` also reconnects by itself, after a failed handshake or a closed connection.
    let (opened, seconds) = (endpoint.counts().accepted - before, started.elapsed().as_secs() as usize);
    assert!(opened <= 3 * (seconds + 1), "{opened} connections in {seconds} s");
}

#[tokio::test]
async fn cache_opens_few_connections_during_a_stall() {
    check_opens_few_connections(async |redis| redis.pause().await, async |redis| redis.resume()).await;
}

#[tokio::test]
async fn cache_opens_few_connections_while_redis_loads_its_data() {
    let load_for_100_s = async |redis: &mut RedisServer| {
        let fill = "for number = 1, 10000 do redis.call('SET', number, string.rep('x', 1024)) end";
        let () = redis.command(&["EVAL", fill, "0"]).await;
        redis.config_set("rdbcompression", "no").await;
        let () = redis.command(&["SAVE"]).await;
        let slowly = ["--key-load-delay", "10000", "--loading-process-events-interval-bytes", "1024"];
        redis.restart_with_data(&slowly).await;
    };
    check_opens_few_connections(load_for_100_s, async |redis| redis.restart().await).await;
}

#[tokio::test]
async fn drain_waits_for_the_cache_fill_of_a_cancelled_request() {
    let redis = RedisServer::start().await;
    let (here, elsewhere) = (instance(&redis).await, instance(&redis).await);
    let dropped = request(&here);
    Work::until_started(1).await;
    drop(dropped);
    let end_later = async {
        tokio::time::sleep(secs(1) / 10).await;
        Work::end(End::Success);
    };
    let drain = async { (here.0.drain(secs(60)).await.unfinished(), redis.get("cache:prices").await) };
    assert_eq!(tokio::join!(drain, end_later).0, (0, Some("9.99".to_owned())));
    assert_eq!(request(&elsewhere).end().await.unwrap(), "9.99");
    assert_eq!(Work::started(), 1);
}

#[tokio::test]
async fn waiting_request_fills_the_cache_after_a_panic() {
    let redis = RedisServer::start().await;
    let (here, elsewhere) = (instance(&redis).await, instance(&redis).await);
    let first = tokio::spawn(request(&here).end());
    Work::until_started(1).await;
    let second = request(&elsewhere);
    Work::end(End::Panic);
    Work::end(End::Success);
    assert!(first.await.unwrap_err().is_panic());
    assert_eq!(second.end().await.unwrap(), "9.99");
}

#[tokio::test]
async fn waiting_requests_survive_a_crash_late_in_the_fill() {
    check_waiters_survive_a_late_crash(async |url| {
        let (locker, cache) = instance_at(url).await;
        async move || prices(&locker, &cache).await
    })
    .await;
}
