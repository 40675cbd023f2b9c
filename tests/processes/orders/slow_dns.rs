//! Redis closes its connections, and the next DNS lookup is slow. That wait is no outage.
//!
//! A preloaded library imitates the slow name server.

use std::path::PathBuf;
use std::process::Command;

use futures_util::future::join_all;
use test_support::eventually::ms;
use test_support::orders_process::{Orders, key_of};
use test_support::process::output_of;
use test_support::redis_server::RedisServer;
use test_support::tunnel::distant;
use tokio::time::sleep;

/// Each lookup waits while the file `DNS_PAUSE` exists.
const RESOLVER: &str = r#"
    #define _GNU_SOURCE
    #include <dlfcn.h>
    #include <stdlib.h>
    #include <unistd.h>
    typedef int Resolve(void *, void *, void *, void *);
    int getaddrinfo(void *host, void *port, void *hints, void *found) {
        while (access(getenv("DNS_PAUSE"), F_OK) == 0) usleep(2000);
        return ((Resolve *)dlsym(RTLD_NEXT, "getaddrinfo"))(host, port, hints, found);
    }"#;

async fn check_slow_lookup_is_no_outage(option: &str, value: &str) {
    let folder = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(format!("dns-{}", uuid::Uuid::new_v4()));
    std::fs::create_dir_all(&folder).unwrap();
    let [source, library, pause] =
        ["dns.c", "dns.so", "pause"].map(|name| folder.join(name).to_str().unwrap().to_owned());
    std::fs::write(&source, RESOLVER).unwrap();
    let built = output_of(Command::new("cc").args(["-shared", "-fPIC", "-o", &library, &source]));
    assert!(built.status.success(), "{built:?}");

    let redis = RedisServer::start_aged().await;
    let orders = Orders::at(&format!("redis://localhost:{}", distant(redis.addr(), ms(60))));
    let orders = orders.env("LD_PRELOAD", &library).env("DNS_PAUSE", &pause).default_timeout();
    let orders = orders.option("--on-store-error", "proceed").option(option, value).start().await;
    redis.rival_takes(&key_of("held")).await;
    orders.ship_when_available("before").await;

    std::fs::write(&pause, "").unwrap();
    let _killed: u32 = redis.command(&["CLIENT", "KILL", "TYPE", "normal"]).await;
    let answer_lookups = async {
        sleep(ms(1200)).await;
        std::fs::remove_file(&pause).unwrap();
    };
    let is_unlocked = async |number: u32| {
        sleep(ms(20) * number).await;
        let order = if number.is_multiple_of(4) { "held".to_owned() } else { number.to_string() };
        let answer = orders.ship(&order, 0).await;
        answer.status.is_success() && answer.json()["fencing_token"].is_null()
    };
    let ((), unlocked) = tokio::join!(answer_lookups, join_all((0..110).map(is_unlocked)));
    std::fs::remove_dir_all(folder).unwrap();
    let unlocked = unlocked.iter().filter(|is_unlocked| **is_unlocked).count();
    orders.ship_when_available("afterwards").await;
    assert_eq!(orders.ship("held", 0).await.status, 409);
    // This line follows each fall of `tower_lock_store_up`. Scraping the gauge instead would keep the
    // unoptimized process so busy that the rest of its handshake is overdue.
    let has_gauge_fallen = orders.log().find("lock store restored").is_some();
    assert_eq!((unlocked, has_gauge_fallen), (0, false));
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn slow_lookup_is_no_outage_with_max_wait_0() {
    check_slow_lookup_is_no_outage("--max-wait", "0s").await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn slow_lookup_is_no_outage_with_a_max_wait_of_250_ms() {
    check_slow_lookup_is_no_outage("--max-wait", "250ms").await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn slow_lookup_is_no_outage_with_a_command_timeout_of_1_s() {
    check_slow_lookup_is_no_outage("--command-timeout", "1s").await;
}
