//! A stall is no overload: waiters use the queue again as soon as Redis answers quickly.

use std::num::NonZeroU8;

use futures_util::future::join_all;
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::eventually::ms;
use test_support::instances::{instance_on_this_thread, take_turn};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::time::sleep;
use tower_redis_lock::{AcquireError, LockKey, Locker};

/// Lets attempts on 100 free keys time out, over half a second.
async fn stall(locker: &Locker, proxy: &Proxy) {
    let settings = locker.settings().to_builder().command_timeout(ms(500)).max_wait(ms(1));
    let hasty = locker.with_settings(settings.build().unwrap());
    proxy.freeze();
    let request = async |number: u64| {
        sleep(ms(5 * number)).await;
        let error = hasty.acquire_unsupervised(&key(&number.to_string())).await.unwrap_err();
        assert!(matches!(error, AcquireError::Store(_)), "{error:?}");
    };
    join_all((0..100).map(request)).await;
    proxy.unfreeze();
}

/// After the stall, only requests for the key `free` show that Redis is fast again.
async fn check_waiter_joins_the_queue_after_a_stall(free: LockKey) {
    let (redis, logged) = (RedisServer::start().await, Logged::start());
    let proxy = Proxy::on_another_thread_to(redis.addr()).await;
    let locker = instance_on_this_thread(&proxy.url());
    redis.rival_takes("p:busy").await;
    take_turn(&locker, &free).await;
    stall(&locker, &proxy).await;
    // One fast reply is enough, but a busy machine can delay many.
    for _ in 0..50 {
        take_turn(&locker, &free).await;
    }

    let monitor = redis.monitor().await;
    let _waiter = Running::start(async move { locker.acquire_unsupervised(&key("busy")).await });
    redis.until_key("p:queue:{p:busy}").await;
    monitor.catch_up(&redis).await;
    let commands = monitor.naming("p:busy");
    let first_script = commands.iter().find(|command| command.words[0].starts_with("EVAL")).unwrap();
    assert!(first_script.words.iter().any(|word| word == "p:queue:{p:busy}"), "{first_script:?}");
    assert_eq!(logged.lines_with("lock queue suspended"), [""; 0]);
}

#[tokio::test]
async fn waiter_joins_the_queue_after_a_stall_once_a_free_key_was_acquired_quickly() {
    check_waiter_joins_the_queue_after_a_stall(key("free")).await;
}

#[tokio::test]
async fn waiter_joins_the_queue_after_a_stall_once_a_free_place_was_acquired_quickly() {
    check_waiter_joins_the_queue_after_a_stall(key("free").at_most(NonZeroU8::new(3).unwrap())).await;
}
