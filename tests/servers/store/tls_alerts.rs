//! A TLS proxy that sends a fatal alert instead of a reply. Redis may still run the command.

use std::time::Duration;

use test_support::attempts::lock_once;
use test_support::doubles::UnlessBusy;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::{Tune, key};
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::lockers::{builder_on, ttl_and_wait};
use test_support::proxy::{Connection, Proxy};
use test_support::redis_server::{RedisServer, free_port};
use test_support::tls::{Certificates, trusting};
use test_support::tunnel::with_tls_alerts;
use tokio::time::{sleep, timeout};
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::telemetry::names::{HELD, LOST};
use tower_redis_lock::{AcquireError, KeeperMode, Locker, RedisStore};

/// Far shorter than the TTL, so a key that is gone by then was released.
const FREE_WITHIN: Duration = secs(20);

/// A locker that gets an alert whenever `proxy` closes a connection. Its connection for requests
/// has already worked. Its background task runs on the test's thread, which has the recorder.
async fn locker_behind(proxy: &Proxy) -> Locker {
    let store = trusting(&with_tls_alerts(&proxy.url())).build().unwrap();
    let settings = ttl_and_wait(secs(300), secs(60)).watch_after(secs(60)).command_timeout(secs(20));
    let locker = builder_on(store, "p:", settings).keeper(KeeperMode::Task).build().unwrap();
    locker.with_lock_scoped(&key("loads the scripts"), async |_| ()).await.unwrap();
    locker
}

/// Closes the connections once Redis has sent the reply that `proxy` was told to swallow.
async fn alert_instead_of_the_reply(proxy: &Proxy) {
    eventually("the reply", secs(20), async || proxy.has_swallowed_all()).await;
    proxy.close_all();
}

#[tokio::test]
async fn alert_instead_of_the_reply_to_a_release_counts_no_loss() {
    let (redis, recorded) = (RedisServer::start().await, Recorded::start());
    let proxy = Proxy::to(redis.addr()).await;
    let locker = locker_behind(&proxy).await;
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    sleep(ms(5)).await;
    proxy.swallow(1);
    let (released, ()) = tokio::join!(guard.release(), alert_instead_of_the_reply(&proxy));
    assert_eq!(recorded.sum(LOST, &[]), 0.0);
    released.unwrap();
    assert_eq!(redis.get("p:k").await, None);
}

#[tokio::test]
async fn loss_counts_after_an_alert_on_a_connection_without_a_command_in_flight() {
    let (redis, recorded) = (RedisServer::start().await, Recorded::start());
    let proxy = Proxy::to(redis.addr()).await;
    let locker = locker_behind(&proxy).await;
    proxy.close_all();
    let deletes_its_key = async |_| {
        assert_eq!(redis.command::<u64>(&["DEL", "p:k"]).await, 1);
        sleep(ms(5)).await;
    };
    let _may_be_stopped = locker.with_lock_scoped(&key("k"), deletes_its_key).await;
    eventually("the lock to end", secs(20), async || recorded.sum(HELD, &[]) == 0.0).await;
    assert_eq!(recorded.sum(LOST, &[("reason", "deleted")]), 1.0);
}

#[tokio::test]
async fn alert_instead_of_the_reply_to_a_failed_acquisition_leaves_no_lock() {
    let redis = RedisServer::start_aged().await;
    let proxy = Proxy::to(redis.addr()).await;
    let (locker, key) = (locker_behind(&proxy).await, key("k"));
    proxy.swallow(1);
    let fault = async {
        redis.until_key("p:k").await;
        proxy.refuse();
        alert_instead_of_the_reply(&proxy).await;
    };
    let (acquired, ()) = tokio::join!(locker.try_guard(&key), fault);
    assert!(matches!(acquired, Err(AcquireError::Store(_))), "{acquired:?}");
    proxy.accept_again();
    redis.until_no_key("p:k", FREE_WITHIN).await;
}

/// Delivers the attempt that `proxy` held back, and checks that its token is removed.
async fn check_late_token_is_removed(redis: &RedisServer, proxy: &Proxy) {
    sleep(secs(2)).await; // longer than a cleanup that ends with its first answer
    let monitor = redis.monitor().await;
    assert_eq!(proxy.deliver_held_back().await.len(), 1);
    monitor.catch_up(redis).await;
    assert!(!monitor.commands_on("SET", "p:k").is_empty(), "the late attempt has stored its token");
    redis.until_no_key("p:k", FREE_WITHIN).await;
}

#[tokio::test]
async fn acquire_command_that_reaches_redis_after_the_alert_leaves_no_lock() {
    for can_reconnect in [true, false] {
        let redis = RedisServer::start_aged().await;
        let proxy = Proxy::to(redis.addr()).await;
        let locker = locker_behind(&proxy).await;
        proxy.hold_back("p:k", Connection::Closes);
        if !can_reconnect {
            proxy.refuse();
        }
        let ran =
            locker.no_wait().with_lock_scoped(&key("k"), async |_| sleep(ms(5)).await).await.unless_busy();
        assert_eq!(ran.is_ok(), can_reconnect, "{ran:?}");
        proxy.accept_again();
        check_late_token_is_removed(&redis, &proxy).await;
    }
}

/// The release that undoes the attempt is sent behind it, and gets the alert instead of its reply.
#[tokio::test]
async fn cancelled_acquire_command_that_reaches_redis_after_the_alert_leaves_no_lock() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let locker = locker_behind(&proxy).await;
    proxy.hold_back("p:k", Connection::StaysOpen);
    timeout(ms(100), locker.acquire_unsupervised(&key("k"))).await.unwrap_err();
    sleep(ms(100)).await;
    proxy.close_all();
    check_late_token_is_removed(&redis, &proxy).await;
}

#[tokio::test]
async fn alert_after_the_first_command_of_a_connection_is_a_tls_error_with_an_unknown_outcome() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let store = trusting(&with_tls_alerts(&proxy.url())).build().unwrap();
    proxy.hold_back("k", Connection::Closes);
    let error = lock_once(&store, &key("k")).await.unwrap_err();
    assert!(error.to_string().contains("fatal alert"), "{error}");
    assert_eq!((error.kind(), error.is_unresolved()), (StoreErrorKind::Tls, true), "{error}");
}

/// With TLS 1.3, that alert also arrives instead of a reply: the one to the first command.
#[tokio::test]
async fn refused_client_certificate_is_a_tls_error_whose_command_was_not_sent() {
    let (certificates, port) = (Certificates::new(), free_port());
    let options = certificates.server_options(port, true);
    let _redis = RedisServer::start_with(&options.iter().map(String::as_str).collect::<Vec<_>>()).await;
    for login in ["", ":certificate-alert@"] {
        let store = RedisStore::builder(&format!("rediss://{login}localhost:{port}/"))
            .ca_certificates(certificates.read("ca.pem"))
            .client_certificate(certificates.read("expired.pem"), certificates.read("expired.key"));
        let error = lock_once(&store.build().unwrap(), &key("k")).await.unwrap_err();
        assert_eq!((error.kind(), error.is_unresolved()), (StoreErrorKind::Tls, false), "{error}");
        assert!(error.to_string().contains("fatal alert: CertificateExpired"), "{error}");
    }
}
