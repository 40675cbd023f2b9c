//! An instance that started during an outage handles the next outage like any other instance.
//!
//! A store that took the first outage for the duration of a handshake would wait for 17 s before it
//! reports the second one, or looks for a new master.

use std::time::Duration;

use test_support::endpoint::Endpoint;
use test_support::eventually::{eventually, ms, secs, within};
use test_support::orders_process::{Orders, key_of};
use test_support::redis_server::RedisServer;
use tokio::time::sleep;

const NEVER: Duration = secs(3600);

enum FirstOutage {
    FrozenServer,
    SilentAddress,
}

async fn check_second_outage(first: FirstOutage) {
    let (mut old, new) = tokio::join!(RedisServer::start(), RedisServer::start());
    let endpoint = Endpoint::to(old.addr());
    match first {
        FirstOutage::FrozenServer => old.pause().await,
        FirstOutage::SilentAddress => endpoint.switch(old.addr(), NEVER),
    }
    let orders = Orders::at(&endpoint.url(false)).option("--on-store-error", "proceed");
    let (orders, ()) = tokio::join!(orders.default_timeout().ttl("300s").start(), sleep(ms(8500)));
    old.resume();
    endpoint.switch(old.addr(), Duration::ZERO);
    eventually("the first connection", secs(20), async || endpoint.counts().open <= 1).await;
    // The instance shows no sign of having measured a handshake.
    sleep(secs(1)).await;
    orders.ship_when_available("short").await;

    // New connections hang from now on. Those of a long handler would correct the measurement.
    endpoint.switch(old.addr(), NEVER);
    let long = orders.start_to_ship("long", 60_000);
    old.until_key(&key_of("long")).await;
    orders.until_handler_has_its_token().await;
    old.pause().await;
    let proceeds = async || orders.ship("in-outage", 0).await.status.is_success();
    eventually("a request to run without its lock", secs(7), proceeds).await;
    let is_down = async || orders.metrics().await.sum("tower_lock_store_up", &[]) == 0.0;
    eventually("the gauge to show the outage", secs(4), is_down).await;

    endpoint.switch(new.addr(), Duration::ZERO);
    assert_eq!(within("the long handler to stop", secs(4), long.end()).await.status, 500);
    let is_locked = async || {
        orders.ship("afterwards", 0).await;
        new.fencing_counters("afterwards").await > 0
    };
    eventually("a lock on the new master", secs(4), is_locked).await;
}

#[tokio::test]
async fn instance_that_started_on_a_frozen_server_notices_the_next_outage_and_the_new_master() {
    check_second_outage(FirstOutage::FrozenServer).await;
}

#[tokio::test]
async fn instance_that_started_on_a_silent_address_notices_the_next_outage_and_the_new_master() {
    check_second_outage(FirstOutage::SilentAddress).await;
}
