//! A process whose only handler runs for long sends no requests, but it is not idle.
//! `LOAD_FACTOR` multiplies the runs.

use futures_util::future::join_all;
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::environment::load_factor;
use test_support::eventually::{ms, secs};
use test_support::instances::{acquire_when_available, instance, instance_on_this_thread, take_turn};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use tokio::time::{Instant, sleep};

/// Returns how many milliseconds after the switch to an empty server the holder starts new work.
async fn start_after_switch(mut random: fastrand::Rng) -> u128 {
    let (old, new) = tokio::join!(RedisServer::start(), RedisServer::start());
    new.use_connection_ids(200).await;
    let endpoint = Proxy::to(old.addr()).await;
    let locker = instance(&endpoint.url());
    let _long = acquire_when_available(&locker, &key("long")).await;
    sleep(ms(random.u64(1000..2000))).await;
    let switched = Instant::now();
    endpoint.repoint(new.addr());
    endpoint.close_all();
    sleep(ms(random.u64(..300))).await;
    if random.bool() {
        take_turn(&locker, &key("k")).await;
    } else {
        // As a worker of actix-web that gets its first request, and so had no connection.
        let on_new_runtime = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(take_turn(&locker, &key("k")));
        };
        tokio::task::spawn_blocking(on_new_runtime).await.unwrap();
    }
    switched.elapsed().as_millis()
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn closing_all_connections_of_a_lock_holder_is_treated_as_a_failover() {
    let mut starts = Vec::new();
    for round in 0..2 * u64::from(load_factor()) {
        let runs = (0..4).map(|run| start_after_switch(fastrand::Rng::with_seed(round * 4 + run)));
        starts.extend(join_all(runs).await);
    }
    assert!(starts.iter().all(|start| *start >= 500), "{starts:?}");
}

#[tokio::test]
async fn closing_only_an_idle_connection_of_a_lock_holder_is_not_treated_as_a_failover() {
    let (redis, logged) = (RedisServer::start().await, Logged::start());
    let locker = instance_on_this_thread(&redis.url());
    let _long = acquire_when_available(&locker, &key("long")).await;
    let clients: String = redis.command(&["CLIENT", "LIST"]).await;
    let of_requests = clients.lines().find(|client| client.contains("cmd=get")).expect("SET and GET");
    let id = of_requests.split(['=', ' ']).nth(1).unwrap();
    sleep(secs(3)).await;
    assert_eq!(redis.command::<u32>(&["CLIENT", "KILL", "ID", id]).await, 1);
    take_turn(&locker, &key("k")).await;
    assert_eq!(logged.lines_with("a connection was closed"), [""; 0]);
}
