//! Order of arrival between processes, by the queue in Redis. Each locker stands for a process.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::FutureExt;
use parking_lot::Mutex;
use test_support::cluster::Cluster;
use test_support::doubles::key;
use test_support::eventually::{eventually, eventually_some, ms, secs, within};
use test_support::front::{Verdict, front};
use test_support::guards::Guards;
use test_support::lockers::{patient_locker, redis_locker, ttl_and_wait};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::rounds::check_in_one_of_four_rounds;
use test_support::running::{Running, ends};
use test_support::sentinels::Sentinels;
use test_support::stalls::{OVERLOADED_WAITER, Stalls};
use test_support::twemproxy::Twemproxy;
use tokio::time::{Instant, sleep};
use tower_redis_lock::{LockKey, Locker};

const QUEUE: &str = "p:queue:{p:k}";

/// Returns when the store has refused the request, or it waits behind another one of its locker.
async fn start_waiter(locker: &Locker, keys: &[LockKey], work: impl Future + Send + 'static) -> Running<()> {
    let waiting = || {
        locker.inspect().waiting().iter().filter(|seen| seen.refusals() > 0 || seen.position() > 0).count()
    };
    let (before, own, keys) = (waiting(), locker.clone(), keys.to_vec());
    let waiter = Running::start(async move {
        let guards = own.keep_all(&keys).await.unwrap();
        work.await;
        guards.release().await.unwrap();
    });
    eventually("the request to wait", secs(20), async || waiting() > before).await;
    waiter
}

/// Seven requests on four lockers wait for `keys`, of which one place becomes free.
///
/// By chance, about one round in 600 has this order.
async fn check_order(url: &str, keys: &[LockKey]) {
    let (holder, lockers) = (patient_locker(url), [(); 4].map(|()| patient_locker(url)));
    let mut places = keys.last().unwrap().places();
    let last = places.pop().unwrap();
    let _others = holder.keep_all(&places).await.unwrap();
    check_in_one_of_four_rounds(async || {
        let (guard, order) =
            (holder.acquire_unsupervised(&last).await.unwrap(), Arc::new(Mutex::new(Vec::new())));
        let (mut waiters, stalls) = (Vec::new(), Stalls::measure());
        for (number, instance) in [2, 0, 2, 3, 1, 1, 0].into_iter().enumerate() {
            let order = Arc::clone(&order);
            let work = async move {
                order.lock().push(number);
                sleep(ms(30)).await;
            };
            // The other keys are free, and each request has its own.
            let own = keys[1..].iter().map(|_| key(&format!("a{number}")));
            waiters.push(
                start_waiter(&lockers[instance], &own.chain(keys.last().cloned()).collect::<Vec<_>>(), work)
                    .await,
            );
            sleep(ms(20)).await;
        }
        // A slow process polls for 250 ms before it queues.
        sleep(ms(300)).await;
        guard.release().await.unwrap();
        ends(waiters).await;
        let order = order.lock();
        if order.is_sorted() {
            Ok(())
        } else {
            Err(stalls.excuse(OVERLOADED_WAITER, &format!("the requests for {keys:?} ran as {order:?}")))
        }
    })
    .await;
}

async fn check_order_of_all_kinds(url: &str) {
    check_order(url, &[key("k")]).await;
    check_order(url, &[key("l").at_most(3.try_into().unwrap())]).await;
    check_order(url, &[key("a"), key("m")]).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn requests_run_in_order_with_the_documented_permissions_and_leave_no_key() {
    let redis = RedisServer::start().await;
    let user = "ACL SETUSER locks on >pw resetkeys ~p:* -@all +set +get +del +pexpire +pttl +eval +evalsha +client|tracking +info";
    let () = redis.command(&user.split(' ').collect::<Vec<_>>()).await;
    check_order_of_all_kinds(&format!("redis://locks:pw@{}", redis.addr())).await;
    assert_eq!(redis.command::<Vec<redis::Value>>(&["ACL", "LOG"]).await, []);
    eventually("no key", secs(5), async || redis.keys("*").await.is_empty()).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn requests_run_in_arrival_order_without_redis_notifications() {
    let redis = RedisServer::start().await;
    check_order_of_all_kinds(&redis.url_without_tracking().await).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn requests_run_in_order_in_a_cluster_with_sentinel_and_behind_twemproxy() {
    check_order_of_all_kinds(&Cluster::without_replicas().await.url()).await;
    let group = Sentinels::start().await;
    check_order(&format!("redis+sentinel://{}/m", group.hosts()), &[key("k")]).await;
    for has_hash_tags in [true, false] {
        check_order(&Twemproxy::start(has_hash_tags).await.url, &[key("k")]).await;
    }
}

#[tokio::test]
async fn offered_lock_is_reserved_longer_for_a_waiter_with_high_latency() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    proxy.delay_commands(ms(40));
    proxy.delay_replies(ms(40));
    let guard = patient_locker(&redis.url()).acquire_unsupervised(&key("k")).await.unwrap();
    let waiter = start_waiter(&patient_locker(&proxy.url()), &[key("k")], async {}).await;
    let entry = eventually_some("the queue", secs(20), async || redis.get(QUEUE).await).await;
    let offer: u64 = entry.lines().nth(1).unwrap().split(' ').nth(2).unwrap().parse().unwrap();
    assert!(offer >= 50 + 3 * 80, "{entry}");
    guard.release().await.unwrap();
    waiter.end().await;
}

#[tokio::test]
async fn cancelled_waiter_leaves_the_queue() {
    let redis = RedisServer::start().await;
    let (guard, waiting) = (
        patient_locker(&redis.url()).acquire_unsupervised(&key("k")).await.unwrap(),
        patient_locker(&redis.url()),
    );
    let waiter = start_waiter(&waiting, &[key("k")], async {}).await;
    redis.until_key(QUEUE).await;
    drop(waiter);
    assert_eq!(waiting.drain(secs(10)).await.unfinished(), 0);
    guard.release().await.unwrap();
    assert_eq!(redis.keys("*").await, []);
}

#[tokio::test]
async fn offer_of_a_lock_to_an_unpolled_waiter_expires_and_the_next_waiter_acquires_it() {
    let redis = RedisServer::start().await;
    let (guard, frozen, k) = (
        patient_locker(&redis.url()).acquire_unsupervised(&key("k")).await.unwrap(),
        patient_locker(&redis.url()),
        key("k"),
    );
    let mut parked = Box::pin(frozen.acquire_unsupervised(&k));
    while frozen.inspect().waiting().iter().all(|seen| seen.refusals() < 2) {
        assert!(parked.as_mut().now_or_never().is_none());
        sleep(ms(5)).await;
    }
    let next = start_waiter(&patient_locker(&redis.url()), &[key("k")], async {}).await;
    guard.release().await.unwrap();
    within("the next waiter, long before the ttl", secs(10), next.end()).await;
    parked.await.expect("the lock, when it is polled again").release().await.unwrap();
}

/// Six clients on three lockers take turns while `meanwhile` runs. Returns when each had five more.
async fn check_exclusion(url: &str, key: LockKey, meanwhile: impl Future) {
    let (inside, end) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let lockers = [(); 3].map(|()| patient_locker(url));
    let clients = lockers.iter().cycle().take(6).map(|locker| {
        let (locker, key, inside, end) = (locker.clone(), key.clone(), Arc::clone(&inside), Arc::clone(&end));
        Running::start(async move {
            let mut last_turns = 0;
            while last_turns < 5 {
                let guard = locker.acquire_unsupervised(&key).await.unwrap();
                assert!(inside.fetch_add(1, Ordering::SeqCst) < key.places().len(), "too many holders");
                sleep(ms(5)).await;
                inside.fetch_sub(1, Ordering::SeqCst);
                let _repeated = guard.release().await;
                last_turns += end.load(Ordering::SeqCst);
            }
        })
    });
    let clients = clients.collect();
    meanwhile.await;
    end.store(1, Ordering::SeqCst);
    within("all turns", secs(120), ends(clients)).await;
    for place in key.places() {
        eventually("the lock to be free", secs(30), async || {
            lockers[0].holder(&place).await.unwrap().is_none()
        })
        .await;
    }
}

#[tokio::test]
async fn locks_stay_exclusive_if_the_wait_queue_key_contains_garbage() {
    let redis = RedisServer::start().await;
    let entry = |entry: &str| format!("2 2000 0 0\n{entry}");
    let values = [
        "\u{0}garbage\n\n".to_owned(),
        "2 99999999999999999999999 1 1".to_owned(),
        "2 2000 0 999999999999".to_owned(),
        entry("0 2000 999999999 1 1 keeps-the-lock"),
        entry("0 999999999999 50 1 1 stays-first"),
        entry("-99999999999999999999999999 2000 0 1 1 no-time"),
        entry(&"0 2000 1 1 255 many\n".repeat(500)),
        "x".repeat(1 << 20),
    ];
    let corrupt = async {
        for value in &values {
            for expiry in [&["PX", "1000"][..], &[]] {
                let () = redis.command(&[&["SET", QUEUE, value], expiry].concat()).await;
                sleep(ms(40)).await;
            }
            let () = redis.command(&["DEL", QUEUE]).await;
        }
        let list = "redis.call('DEL', KEYS[1]) redis.call('RPUSH', KEYS[1], 'of another program')";
        let () = redis.command(&["EVAL", list, "1", QUEUE]).await;
    };
    check_exclusion(&redis.url(), key("k"), corrupt).await;
    assert_eq!(redis.command::<i64>(&["LLEN", QUEUE]).await, 1);
}

#[tokio::test]
async fn locks_stay_exclusive_if_access_to_the_wait_queue_key_is_refused() {
    for verdict in [Verdict::Refuse("ERR one key only".to_owned()), Verdict::Close, Verdict::Hang] {
        let redis = RedisServer::start().await;
        let url = front(
            &redis,
            move |words, _| if words.contains(&QUEUE) { verdict.clone() } else { Verdict::Pass },
        );
        check_exclusion(&url, key("k"), async {}).await;
    }
    let redis = RedisServer::start().await;
    let () = redis.command(&["ACL", "SETUSER", "locks", "on", ">pw", "~p:k", "+@all"]).await;
    check_exclusion(&format!("redis://locks:pw@{}", redis.addr()), key("k"), async {}).await;
}

#[tokio::test]
async fn locks_stay_exclusive_while_their_cluster_slot_migrates() {
    for key in [key("{b}"), key("{b}").at_most(2.try_into().unwrap())] {
        let cluster = Cluster::without_replicas().await;
        let moving = async {
            sleep(ms(200)).await;
            cluster.start_moving_keys().await;
            sleep(ms(1500)).await;
            cluster.finish_moving_keys().await;
        };
        check_exclusion(&cluster.url(), key, moving).await;
    }
}

/// The rival asks every millisecond, so it needs the lock to be free, but no luck.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn plain_set_nx_client_is_not_starved_by_queued_waiters() {
    let redis = RedisServer::start().await;
    let rival = async {
        let mut connection = redis.connection().await;
        for _ in 0..3 {
            sleep(ms(200)).await;
            let (start, mut set) = (Instant::now(), redis::cmd("SET"));
            set.arg(&["p:k", "by hand", "NX", "PX", "5"]);
            while set.query_async::<Option<String>>(&mut connection).await.unwrap().is_none() {
                assert!(start.elapsed() < secs(20), "the lock was never free");
                sleep(ms(1)).await;
            }
        }
    };
    check_exclusion(&redis.url(), key("k"), rival).await;
}

#[tokio::test]
async fn waiter_behind_a_long_holder_sends_at_most_five_commands_a_second() {
    let redis = RedisServer::start().await;
    for (name, url) in [("k", redis.url()), ("l", redis.url_without_tracking().await)] {
        let _guard = patient_locker(&redis.url()).acquire_unsupervised(&key(name)).await.unwrap();
        sleep(secs(3)).await;
        let _waiter = start_waiter(&patient_locker(&url), &[key(name)], async {}).await;
        sleep(ms(500)).await;
        let (monitor, start) = (redis.monitor().await, Instant::now());
        sleep(secs(3)).await;
        let commands = || monitor.naming(&format!("p:{name}")).len();
        eventually("the waiter to keep asking", secs(5), async || commands() >= 3).await;
        assert!(commands() as f64 <= 5.0 * start.elapsed().as_secs_f64(), "{url}: {}", commands());
    }
}

#[tokio::test]
async fn lock_whose_key_collides_with_a_wait_queue_key_is_not_overwritten() {
    let redis = RedisServer::start().await;
    let named_so = patient_locker(&redis.url()).acquire_unsupervised(&key("queue:{p:k}")).await.unwrap();
    check_exclusion(&redis.url(), key("k"), async {}).await;
    named_so.release().await.expect("still held");
}

#[tokio::test]
async fn release_with_a_queued_waiter_succeeds_during_a_cluster_slot_migration() {
    let cluster = Cluster::without_replicas().await;
    let guard = patient_locker(&cluster.url()).acquire_unsupervised(&key("{b}")).await.unwrap();
    let waiter = start_waiter(&patient_locker(&cluster.url()), &[key("{b}")], async {}).await;
    sleep(ms(300)).await; // a slow process polls first
    cluster.start_moving_keys().await;
    guard.release().await.unwrap();
    waiter.end().await;
}

#[tokio::test]
async fn lock_is_not_handed_over_to_a_waiter_that_has_not_been_polled_for_long() {
    let redis = RedisServer::start().await;
    // A waiter is overdue after a second and one `command_timeout`.
    let settings = ttl_and_wait(secs(300), secs(60)).command_timeout(secs(2));
    let (own, k) = (redis_locker(&redis.url(), "p:", settings), key("k"));
    let guard = own.acquire_unsupervised(&k).await.unwrap();
    let mut parked = Box::pin(own.acquire_unsupervised(&k));
    assert!(parked.as_mut().now_or_never().is_none());
    sleep(ms(3100)).await;
    guard.release().await.unwrap();
    assert_eq!(redis.get("p:k").await, None);
    parked.await.expect("the lock, when it is polled again").release().await.unwrap();
}
