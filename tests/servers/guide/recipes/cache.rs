//! "Cache stampedes" in `guide/jobs.md`.

use redis::{AsyncConnectionConfig, Client, Cmd, FromRedisValue};
use test_support::eventually::{eventually, secs};
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tower::BoxError;
use tower_redis_lock::{AcquireError, LockError, Locker, LostReason, lock_key};

use super::single_flight::{check_waiters_survive_a_late_crash, with_default_wait};
use super::{End, Work};

test_support::recipe!("guide/jobs.md", "fn prices");

/// Connects for each command, so that it survives a restart of Redis.
#[derive(Clone)]
struct Cache(Client);

impl Cache {
    async fn get(&self, key: &str) -> Result<Option<String>, BoxError> {
        self.query(Cmd::get(key)).await
    }

    async fn set(&self, key: &str, value: &str) -> Result<(), BoxError> {
        self.query(Cmd::set_ex(key, value, 60)).await
    }

    async fn query<T: FromRedisValue>(&self, command: Cmd) -> Result<T, BoxError> {
        // The default timeouts of the `redis` crate can fire on a busy machine.
        let patient = AsyncConnectionConfig::new()
            .set_response_timeout(Some(secs(30)))
            .set_connection_timeout(Some(secs(30)));
        let mut connection = self.0.get_multiplexed_async_connection_with_config(&patient).await?;
        Ok(command.query_async(&mut connection).await?)
    }
}

async fn compute_prices() -> Result<String, BoxError> {
    Work::run().await?;
    Ok("9.99".to_owned())
}

fn instance(redis: &RedisServer) -> (Locker, Cache) {
    instance_at(&redis.url())
}

fn instance_at(url: &str) -> (Locker, Cache) {
    (with_default_wait(url), Cache(Client::open(url).unwrap()))
}

fn request(instance: &(Locker, Cache)) -> Running<Result<String, BoxError>> {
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
    let instance = instance(&redis);
    for _ in 0..3 {
        let works = async || is_served(&instance).await && redis.get("cache:prices").await.is_some();
        eventually("a request that succeeds", secs(60), works).await;
        assert_eq!(redis.get("cache:prices").await.as_deref(), Some("9.99"));
        redis.restart().await;
    }
}

#[tokio::test]
async fn prices_are_computed_but_not_stored_while_the_redis_of_the_locks_or_of_the_cache_is_down() {
    let (healthy, mut down) = (RedisServer::start().await, RedisServer::start().await);
    down.kill();
    for (locks, cache) in [(&down, &healthy), (&down, &down), (&healthy, &down)] {
        Work::end(End::Success);
        assert_eq!(prices(&instance(locks).0, &instance(cache).1).await.unwrap(), "9.99");
        assert_eq!(healthy.get("cache:prices").await, None);
    }
    Work::end(End::Error);
    assert_eq!(request(&instance(&healthy)).end().await.unwrap_err().to_string(), "the work has failed");
}

#[tokio::test]
async fn prices_are_computed_again_but_not_stored_if_the_fill_loses_its_lock() {
    let redis = RedisServer::start().await;
    let served = request(&instance(&redis));
    Work::until_started(1).await;
    let () = redis.command(&["FLUSHALL"]).await;
    Work::until_started(2).await;
    Work::end(End::Success);
    assert_eq!(served.end().await.unwrap(), "9.99");
    assert_eq!(redis.get("cache:prices").await, None);
}

#[tokio::test]
async fn drain_waits_for_the_cache_fill_of_a_cancelled_request() {
    let redis = RedisServer::start().await;
    let (here, elsewhere) = (instance(&redis), instance(&redis));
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
    let (here, elsewhere) = (instance(&redis), instance(&redis));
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
        let (locker, cache) = instance_at(url);
        async move || prices(&locker, &cache).await
    })
    .await;
}
