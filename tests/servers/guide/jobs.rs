//! The recipe for tokens in the documentation of `Locker::single_flight`.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use test_support::eventually::secs;
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use tokio::time::sleep;
use tower_redis_lock::{ConfigError, HeldLock, LockSettings, Locker, OnLost, lock_key};

type Error = Box<dyn std::error::Error + Send + Sync>;

test_support::recipe!("src/jobs/single_flight.rs", "fn for_token");

/// Returns what the database contains afterwards.
async fn refresh_token_while_redis_restarts(configure: fn(Locker) -> Locker) -> Option<&'static str> {
    let mut redis = RedisServer::start().await;
    let locker = configure(tolerant_locker(&redis.url(), "shop:"));
    let database = Arc::new(Mutex::new(None));
    let (started, has_started) = tokio::sync::oneshot::channel();
    let look_up = || async { Ok::<_, Error>(*database.lock()) };
    let stored = Arc::clone(&database);
    let refresh = |held: HeldLock| async move {
        started.send(()).unwrap();
        held.lost().await;
        sleep(Duration::from_millis(1)).await; // a fill that is stopped ends here at the latest
        Ok(*stored.lock().insert("new token"))
    };
    let restart = async {
        has_started.await.unwrap();
        redis.restart().await;
    };
    let key = lock_key!("token").unwrap();
    let (token, ()) = tokio::join!(locker.single_flight(&key, look_up, refresh), restart);
    let stored = *database.lock();
    assert_eq!(token.ok().map(Result::unwrap), stored);
    stored
}

#[tokio::test]
async fn token_refresh_survives_a_redis_restart_with_the_guides_settings_but_not_the_defaults() {
    let (with_recipe, by_default) = tokio::join!(
        refresh_token_while_redis_restarts(|locker| for_token(&locker, secs(60)).unwrap()),
        refresh_token_while_redis_restarts(|locker| locker),
    );
    assert_eq!((with_recipe, by_default), (Some("new token"), None));
}
