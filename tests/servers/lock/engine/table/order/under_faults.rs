//! The queue keeps its order if a link becomes slow, or a backend of a proxy fails. Each locker stands
//! for a process.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::eventually::{eventually, ms, secs};
use test_support::front::{Verdict, front};
use test_support::guards::Guards;
use test_support::instances::{Arrivals, instance, take_turn};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::rounds::check_in_one_of_four_rounds;
use test_support::running::Running;
use test_support::stalls::{OVERLOADED_WAITER, Stalls};
use test_support::twemproxy::Twemproxy;
use tokio::time::sleep;
use tower_redis_lock::{AcquireError, LockKey, Locker};

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn instance_with_80_ms_latency_is_not_starved_by_low_latency_instances() {
    check_in_one_of_four_rounds(async || {
        let redis = RedisServer::start().await;
        let (proxy, near_turns) = (Proxy::to(redis.addr()).await, Arc::new(AtomicUsize::new(0)));
        let _near = [(); 2].map(|()| {
            let (locker, turns) = (instance(&redis.url()), Arc::clone(&near_turns));
            Running::start(async move {
                loop {
                    locker.with_lock(&key("k"), |_held| sleep(ms(150))).await.unwrap();
                    turns.fetch_add(1, Ordering::Relaxed);
                }
            })
        });
        let near_turns = || near_turns.load(Ordering::Relaxed);
        eventually("a turn of a near instance", secs(20), async || near_turns() > 0).await;
        // Waiting opens the connection of the watch too.
        let distant = instance(&proxy.url());
        take_turn(&distant, &key("k")).await;
        proxy.delay_commands(ms(40));
        proxy.delay_replies(ms(40));

        for request in 0..5 {
            let (before, stalls) = (near_turns(), Stalls::measure());
            let guard = distant.acquire_unsupervised(&key("k")).await.unwrap();
            let turns = near_turns() - before;
            guard.release().await.unwrap();
            // Two requests are ahead, a third can arrive first, and one offer may be too short.
            if turns > 4 {
                return Err(
                    stalls.excuse(OVERLOADED_WAITER, &format!("request {request} ran after {turns} turns"))
                );
            }
        }
        Ok(())
    })
    .await;
}

/// Asserts that each locker still uses the queue of `name`, which is stored in `redis`.
async fn check_queue_is_used(lockers: &[Locker; 3], name: &str, redis: &RedisServer, logged: &Logged) {
    let (key, queue) = (key(name), format!("p:queue:{{p:{name}}}"));
    let monitor = redis.monitor().await;
    for (number, locker) in lockers.iter().enumerate() {
        let before = monitor.naming(&queue).len();
        take_turn(locker, &key).await;
        monitor.catch_up(redis).await;
        let sent = monitor.naming(&queue).len() - before;
        assert!(sent > 0, "instance {number} sends no script with the queue: {}", logged.text());
    }
    check_in_one_of_four_rounds(async || {
        let (guard, mut arrivals) =
            (lockers[0].acquire_unsupervised(&key).await.unwrap(), Arrivals::at(&key));
        for instance in [2, 1, 2, 0, 1, 1, 0] {
            arrivals.add_waiting(&lockers[instance]).await;
        }
        guard.release().await.unwrap();
        arrivals.ran_in_order().await
    })
    .await;
    assert_eq!(logged.lines_with("lock queue not used"), [""; 0]);
}

/// The name of a lock that twemproxy stores in this shard.
async fn name_in(proxy: &Twemproxy, shard: usize) -> String {
    let locker = instance(&proxy.url);
    // Names that differ only at their ends have similar hashes.
    for name in (0..1000).map(|number| format!("{number}:order")) {
        let guard = locker.acquire_unsupervised(&key(&name)).await.unwrap();
        let is_there = proxy.shards[shard].get(&format!("p:{name}")).await.is_some();
        guard.release().await.unwrap();
        if is_there {
            return name;
        }
    }
    panic!("no key is stored in shard {shard}");
}

async fn check_store_fails(locker: &Locker, key: &LockKey) {
    let result = locker.guard_within(key, ms(300)).await;
    assert!(matches!(result, Err(AcquireError::Store(_))), "{result:?}");
}

/// No script with the queue has succeeded before the first error.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn healthy_twemproxy_shard_keeps_its_wait_queue_after_requests_to_a_dead_shard() {
    let (mut proxy, logged) = (Twemproxy::start(true).await, Logged::start());
    let (healthy, dead) = (name_in(&proxy, 0).await, key(&name_in(&proxy, 1).await));
    proxy.shards[1].kill();
    let lockers = [(); 3].map(|()| instance(&proxy.url));
    for locker in &lockers {
        check_store_fails(locker, &dead).await;
    }
    check_queue_is_used(&lockers, &healthy, &proxy.shards[0], &logged).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn healthy_twemproxy_shard_keeps_its_wait_queue_after_a_shard_with_waiters_dies() {
    let (mut proxy, logged) = (Twemproxy::start(true).await, Logged::start());
    let (healthy, dying) = (name_in(&proxy, 0).await, key(&name_in(&proxy, 1).await));
    let lockers = [(); 3].map(|()| instance(&proxy.url));
    let guard = lockers[0].acquire_unsupervised(&dying).await.unwrap();
    let crash = async {
        let is_refused = |locker: &Locker| locker.inspect().waiting().iter().any(|seen| seen.refusals() > 0);
        eventually("two waiters", secs(20), async || lockers[1..].iter().all(is_refused)).await;
        proxy.shards[1].kill();
        guard.release().await.unwrap_err();
    };
    let wait = async |locker: &Locker| locker.guard_within(&dying, secs(3)).await.unwrap_err();
    tokio::join!(wait(&lockers[1]), wait(&lockers[2]), crash);
    check_queue_is_used(&lockers, &healthy, &proxy.shards[0], &logged).await;
}

/// The backend is back immediately, so the script without the queue would succeed.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn wait_queue_stays_enabled_after_one_backend_error_from_a_proxy() {
    let (redis, logged) = (RedisServer::start().await, Logged::start());
    let fails_next = Arc::new(AtomicBool::new(false));
    let url = front(&redis, {
        let fails_next = Arc::clone(&fails_next);
        move |words, _| match words.contains(&"p:queue:{p:other}")
            && fails_next.swap(false, Ordering::Relaxed)
        {
            true => Verdict::Refuse("ERR Connection reset by peer".to_owned()),
            false => Verdict::Pass,
        }
    });
    let lockers = [(); 3].map(|()| instance(&url));
    for locker in &lockers {
        take_turn(locker, &key("k")).await;
        let guard = locker.acquire_unsupervised(&key("other")).await.unwrap();
        fails_next.store(true, Ordering::Relaxed);
        let _may_fail = guard.release().await;
        assert!(!fails_next.load(Ordering::Relaxed), "the release has not used the queue");
        let () = redis.command(&["DEL", "p:other"]).await;
    }
    check_queue_is_used(&lockers, "k", &redis, &logged).await;
}
