//! Both release modes with `at_most`: own places refuse no client, and other processes get theirs.

use test_support::eventually::{ms, secs};
use test_support::lockers::tolerant_locker;
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use tower_redis_lock::ReleaseMode;

use crate::scenarios::release_with_limit::{app, clients, limited, longest_wait};

/// The limit leaves room for a busy machine. Without fairness, the wait is 10 s.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn busy_client_does_not_starve_another_process_of_a_redis_semaphore() {
    let (redis, key) = (RedisServer::start().await, limited(1));
    let proxy = Proxy::to(redis.addr()).await;
    proxy.delay_commands(ms(5));
    proxy.delay_replies(ms(5));
    let [busy, other] = [(); 2].map(|()| tolerant_locker(&proxy.url(), "p:"));
    let _busy = clients(1, &app(&busy, &key, ReleaseMode::Background, ms(200)));
    let longest = longest_wait(&other, &key, 3).await;
    assert!(longest < secs(8), "{longest:?}");
}
