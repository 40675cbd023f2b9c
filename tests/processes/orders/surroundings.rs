//! What surrounds a service in production: TLS, pauses, slow name servers, and logs that block.

use std::io::Write;

use http::StatusCode;
use test_support::cluster::Cluster;
use test_support::eventually::{eventually, ms, secs};
use test_support::orders_process::{Orders, key_of};
#[cfg(target_os = "linux")]
use test_support::process::output_of;
use test_support::redis_server::RedisServer;
use test_support::sentinels::Sentinels;
use tokio::time::sleep;

#[tokio::test]
async fn locked_requests_succeed_over_tls_with_standalone_sentinel_and_cluster() {
    let (redis, group, cluster) = tokio::join!(
        RedisServer::start_over(true, &[]),
        Sentinels::start_over(true, 1, &[]),
        Cluster::start_over(true, 3, &[])
    );
    for url in [
        format!("rediss://localhost:{}", redis.announced().port()),
        format!("rediss+sentinel://localhost:{}/m", group.sentinels[0].announced.port()),
        format!("rediss-cluster://localhost:{}", cluster.nodes[0].announced().port()),
    ] {
        let orders = Orders::trusting(&url).max_wait("10s").start().await;
        for order in 0..12 {
            orders.ship(&order.to_string(), 0).await.shipped();
        }
    }
}

#[tokio::test]
async fn locks_are_still_renewed_while_log_output_is_blocked() {
    let (redis, (_reader, mut writer)) = (RedisServer::start().await, std::io::pipe().unwrap());
    let orders = Orders::on(&redis).ttl("6s").logging_to(writer.try_clone().unwrap()).start().await;
    // Ends when the reader is dropped.
    std::thread::spawn(move || while writer.write_all(b".").is_ok() {});
    let (healthy, deleted) =
        (orders.start_to_ship("healthy", 12_000), orders.start_to_ship("deleted", 12_000));
    redis.until_handler_runs("deleted").await;
    sleep(secs(1)).await;
    let () = redis.command(&["DEL", &key_of("deleted")]).await;
    assert_eq!(deleted.end().await.status, StatusCode::INTERNAL_SERVER_ERROR);
    healthy.end().await.shipped();
}

#[tokio::test]
async fn fail_open_process_answers_409_for_a_held_lock_if_redis_recovered_while_it_was_paused() {
    let mut redis = RedisServer::start().await;
    let mut orders = Orders::on(&redis).max_wait("0s").option("--on-store-error", "proceed").start().await;
    redis.kill();
    eventually("a request without its lock", secs(20), async || orders.ship("1", 0).await.is_served()).await;
    orders.pause().await;
    redis.restart().await;
    redis.rival_takes(&key_of("2")).await;
    let pending = [(); 8].map(|()| orders.start_to_ship("2", 0));
    sleep(ms(2000)).await;
    orders.resume();
    for request in pending {
        assert_eq!(request.end().await.status, StatusCode::CONFLICT);
    }
}

/// Imitates a first name server that is silent: each lookup takes over 5 s.
#[cfg(target_os = "linux")]
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn service_starts_and_acquires_locks_despite_slow_dns() {
    const SOURCE: &str = r#"
        #define _GNU_SOURCE
        #include <dlfcn.h>
        #include <unistd.h>
        typedef int Resolve(void *, void *, void *, void *);
        int getaddrinfo(void *host, void *port, void *hints, void *found) {
            usleep(5200000);
            return ((Resolve *)dlsym(RTLD_NEXT, "getaddrinfo"))(host, port, hints, found);
        }"#;
    let [source, library] = ["c", "so"].map(|end| format!("{}/slow-dns.{end}", env!("CARGO_TARGET_TMPDIR")));
    std::fs::write(&source, SOURCE).unwrap();
    let built =
        output_of(std::process::Command::new("cc").args(["-shared", "-fPIC", "-o", &library, &source]));
    assert!(built.status.success(), "{built:?}");
    let mut redis = RedisServer::start().await;
    let orders = Orders::at(&format!("redis://localhost:{}", redis.addr().port())).ttl("3s");
    let orders = orders.env("LD_PRELOAD", &library).default_timeout().start().await;
    assert_eq!(orders.log().find("cannot be used"), None);
    orders.ship("renewed", 3500).await.shipped();
    redis.kill();
    orders.ship("refused", 0).await;
    orders.log().until("DNS").await;
}
