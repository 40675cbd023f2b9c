//! Each version of the server gets the same commands.

use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use tower_redis_lock::LockKey;

#[tokio::test]
async fn uncontended_lock_and_release_run_one_script_and_cause_no_redis_error() {
    let server = RedisServer::start().await;
    let locker = tolerant_locker(&server.url(), "shop:");
    let lock = async || {
        locker.acquire_unsupervised(&LockKey::new("42").unwrap()).await.unwrap().release().await.unwrap()
    };
    // Loads the script.
    lock().await;
    let mut admin = server.connection().await;
    let () = redis::cmd("CONFIG").arg("RESETSTAT").query_async(&mut admin).await.unwrap();
    lock().await;
    let info: String = redis::cmd("INFO").arg("everything").query_async(&mut admin).await.unwrap();
    assert!(info.contains("cmdstat_evalsha:calls=1,") && info.contains("total_error_replies:0"), "{info}");
    assert_eq!(server.keys("shop:*").await, []);
}
