//! Likely mistakes of an application, and the log line or error that names the cause.

use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;

#[tokio::test]
async fn redis_permission_error_names_the_key_prefix() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["ACL", "SETUSER", "locks", "on", ">secret", "~shop:*", "+@all"]).await;
    let url = redis.url().replace("redis://", "redis://locks:secret@");
    let error = tolerant_locker(&url, "warehouse:").check().await.unwrap_err();
    assert!(error.to_string().contains("warehouse:"), "{error}");
}
