//! Redis stalls for longer than a time limit, and then executes what it has received.

use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::{key, prefixed_locker_builder};
use test_support::eventually::{ms, secs};
use test_support::redis_server::RedisServer;
use test_support::running::{Running, ends};
use test_support::twemproxy::Twemproxy;
use tokio::time::sleep;
use tower_redis_lock::telemetry::names::LOST;
use tower_redis_lock::{LockError, LockGuard, LockSettings, Locker, RedisStore};

/// Redis stalls for 650 ms while `release` runs, which gets the guard of the key `k`.
async fn check_no_loss_is_reported(release: impl AsyncFnOnce(&Locker, LockGuard) -> Result<(), LockError>) {
    // The proxy answers with an error if Redis has not answered within 400 ms.
    let pool = "  timeout: 400\n  hash_tag: \"{}\"\n";
    let mut twemproxy = Twemproxy::before(vec![RedisServer::start().await], pool).await;
    let (url, redis) = (twemproxy.url.clone(), &mut twemproxy.shards[0]);
    let (logged, recorded) = (Logged::start(), Recorded::start());
    let settings = LockSettings::builder().max_wait(secs(10));
    let locker = prefixed_locker_builder(RedisStore::new(&url).unwrap(), "p:", settings).build().unwrap();
    // Redis executes the delayed release only if it knows the script.
    locker.with_lock(&key("warm"), async |_| ()).await.unwrap();
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();

    redis.pause().await;
    let stall = async {
        sleep(ms(650)).await;
        redis.resume();
    };
    let (released, ()) = tokio::join!(release(&locker, guard), stall);
    redis.until_no_key("p:k", secs(5)).await;
    assert!(!matches!(released, Err(LockError::Lost(_))), "{released:?}");
    assert_eq!((recorded.releases("not_owned"), recorded.sum(LOST, &[])), (0.0, 0.0), "{}", logged.text());
    assert_eq!([logged.lines_with("had already expired"), logged.lines_with("lock lost")].concat(), [""; 0]);
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn release_that_succeeds_after_a_twemproxy_timeout_reports_no_lock_loss() {
    check_no_loss_is_reported(async |_, guard| guard.release().await).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn handover_that_succeeds_after_a_twemproxy_timeout_reports_no_lock_loss() {
    check_no_loss_is_reported(async |locker, guard| {
        let key = key("k");
        // The waiter is polled first, so it is in the queue when the holder releases.
        let (next, released) = tokio::join!(biased; locker.with_lock(&key, async |_| ()), guard.release());
        next.and(released)
    })
    .await;
}

/// The connections of clients, without the one that asks.
async fn connections(redis: &RedisServer) -> usize {
    redis.command::<String>(&["CLIENT", "LIST", "TYPE", "normal"]).await.lines().count() - 1
}

/// Each stall outlasts the time limit of a command, as one of 0.7 s does with the default settings.
/// Both are a fifth of that here, to keep the test short.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn waiters_keep_at_most_12_connections_open_during_repeated_redis_stalls() {
    const KEYS: usize = 16;
    let mut redis = RedisServer::start().await;
    let settings = LockSettings::builder().max_wait(secs(30)).command_timeout(ms(100)).build().unwrap();
    let locker =
        Locker::builder(RedisStore::new(&redis.url()).unwrap(), "p:").settings(settings).build().unwrap();
    for number in 0..KEYS {
        redis.rival_takes(&format!("p:k{number}")).await;
    }
    let (mut waiters, mut counts) = (Vec::new(), Vec::new());
    for number in 0..KEYS {
        redis.pause().await;
        // One waiter arrives in each stall, so each of them has an unanswered attempt on another connection.
        let (locker, key) = (locker.clone(), key(&format!("k{number}")));
        waiters.push(Running::start(async move { locker.acquire_unsupervised(&key).await.map(drop) }));
        sleep(ms(140)).await;
        redis.resume();
        sleep(ms(60)).await;
        counts.push(connections(&redis).await);
    }
    assert!(counts.iter().all(|count| *count <= 12), "connections after each stall: {counts:?}");
    let () = redis.command(&["FLUSHALL"]).await;
    for acquired in ends(waiters).await {
        acquired.expect("each waiter gets its lock");
    }
}
