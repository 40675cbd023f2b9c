//! The server stays the same, and handshakes are slow. The additional handshakes that look for a new
//! master must neither prevent a connection nor stay open.

use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::join;
use test_support::attempts::lock_once_within;
use test_support::doubles::key;
use test_support::endpoint::Endpoint;
use test_support::eventually::{eventually, ms, secs};
use test_support::front::{Verdict, front};
use test_support::instances::acquire_when_available;
use test_support::redis_server::RedisServer;
use test_support::tls::trusting;
use tokio::time::sleep;
use tower_redis_lock::{LockSettings, Locker, RedisStore};

async fn lock_once(store: &RedisStore) {
    lock_once_within(store, &key("k"), secs(60)).await.unwrap();
}

async fn until_only_one_is_open(endpoint: &Endpoint) {
    eventually("unused connections to close", secs(30), async || endpoint.counts().open == 1).await;
}

/// With TLS, a full server closes a connection without saying why.
#[tokio::test]
async fn first_connection_of_5_s_succeeds_on_a_server_with_room_for_three() {
    let run = async |tls| {
        let redis = RedisServer::start_over(tls, &["--maxclients", "3"]).await;
        let endpoint = Endpoint::to(redis.announced());
        endpoint.switch(redis.announced(), secs(5));
        let store = trusting(&endpoint.url(tls)).build().unwrap();
        lock_once(&store).await;
        until_only_one_is_open(&endpoint).await;
    };
    join(run(false), run(true)).await;
}

#[tokio::test]
async fn reconnect_succeeds_if_the_credentials_callback_suddenly_takes_3_s() {
    static IS_SLOW: AtomicBool = AtomicBool::new(false);
    let redis = RedisServer::start().await;
    let endpoint = Endpoint::to(redis.addr());
    let store = RedisStore::builder(&endpoint.url(false)).credentials(async || {
        if IS_SLOW.load(Ordering::Relaxed) {
            sleep(secs(3)).await;
        }
        Ok(("default".to_owned(), "any".to_owned()))
    });
    let store = store.build().unwrap();
    lock_once(&store).await;
    IS_SLOW.store(true, Ordering::Relaxed);
    let _killed: u32 = redis.command(&["CLIENT", "KILL", "TYPE", "normal"]).await;
    lock_once(&store).await;
    until_only_one_is_open(&endpoint).await;
}

#[tokio::test]
async fn handshakes_whose_hello_is_never_answered_are_closed() {
    let redis = RedisServer::start().await;
    let url = front(&redis, |words, _| if words[0] == "HELLO" { Verdict::Hang } else { Verdict::Pass });
    let endpoint = Endpoint::to(url["redis://".len()..].trim_end_matches('/').parse().unwrap());
    let store = RedisStore::new(&endpoint.url(false)).unwrap();
    lock_once(&store).await;
    assert!(endpoint.counts().accepted > 1);
    until_only_one_is_open(&endpoint).await;
}

#[tokio::test]
async fn lock_survives_a_stall_of_5_s_on_a_server_whose_maxclients_just_fits() {
    let run = async |tls| {
        let mut redis = RedisServer::start_over(tls, &["--maxclients", "4"]).await;
        let endpoint = Endpoint::to(redis.announced());
        let store = trusting(&endpoint.url(tls)).build().unwrap();
        let settings = LockSettings::builder().ttl(secs(300)).max_wait(secs(4)).build().unwrap();
        let locker = Locker::builder(store, "p:").settings(settings).build().unwrap();
        let guard = acquire_when_available(&locker, &key("long")).await;
        sleep(ms(500)).await;
        redis.pause().await;
        let other = key("other");
        let (refused, ()) = tokio::join!(locker.acquire_unsupervised(&other), sleep(secs(5)));
        refused.unwrap_err();
        redis.resume();
        let _served = acquire_when_available(&locker, &key("k")).await;
        assert_eq!(guard.held().lost_reason(), None);
    };
    join(run(false), run(true)).await;
}
