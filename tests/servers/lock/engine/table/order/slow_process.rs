//! The waiters of a slow process poll before they queue. A proxy that delays replies makes a locker slow.

use std::convert::Infallible;
use std::num::NonZeroU8;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::middleware::{Next, from_fn};
use axum::{Router, body::Body, routing::post};
use http::Request;
use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs};
use test_support::front::{Verdict, front};
use test_support::instances::{Arrivals, instance, take_turn};
use test_support::lockers::default_locker;
use test_support::proxy::Proxy;
use test_support::redis_server::{RIVAL, RedisServer};
use test_support::rounds::check_in_one_of_four_rounds;
use test_support::running::Running;
use tokio::time::{Instant, sleep};
use tower::ServiceExt;
use tower_redis_lock::{AcquireError, LockKey, LockLayer, Locker};

const QUEUE: &str = "p:queue:{p:k}";
const POLL_FOR: Duration = ms(250);

async fn proxy_to(url: &str) -> Proxy {
    Proxy::to(url.trim_start_matches("redis://").trim_end_matches('/').parse().unwrap()).await
}

/// Delays the replies to `count` attempts, one after the other.
async fn delay_attempts(locker: &Locker, proxy: &Proxy, count: usize, by: Duration) {
    for _ in 0..count {
        take_turn(locker, &key("free")).await;
        proxy.delay_replies(by);
        let guard = locker.acquire_unsupervised(&key("free")).await.unwrap();
        proxy.delay_replies(Duration::ZERO);
        guard.release().await.unwrap();
    }
}

/// The locker is slow for the next 2 s.
async fn slow_instance(proxy: &Proxy) -> Locker {
    let locker = instance(&proxy.url());
    delay_attempts(&locker, proxy, 2, ms(300)).await;
    locker
}

fn wait_for_k(locker: &Locker) -> Running<()> {
    let locker = locker.clone();
    Running::start(async move { locker.with_lock(&key("k"), async |_| {}).await.unwrap() })
}

#[tokio::test]
async fn waiter_of_a_slow_process_sends_no_script_and_joins_no_queue_for_250_ms() {
    let redis = RedisServer::start().await;
    let (proxy, monitor) = (Proxy::to(redis.addr()).await, redis.monitor().await);
    redis.rival_takes("p:k").await;
    let locker = slow_instance(&proxy).await;
    let (began, _waiter) = (Instant::now(), wait_for_k(&locker));
    redis.until_key(QUEUE).await;
    assert!(began.elapsed() >= POLL_FOR, "{:?}", began.elapsed());

    monitor.catch_up(&redis).await;
    let commands = monitor.naming("p:k");
    let names: Vec<_> = commands[1..].iter().map(|command| command.words[0].as_str()).collect();
    let polls = names.chunks(3).take_while(|poll| *poll == ["SET", "GET", "PTTL"]).count();
    assert!((1..=50).contains(&polls), "{names:?}");
    assert!(commands[1 + 3 * polls].words.iter().any(|word| word == QUEUE), "{names:?}");
}

/// Counts the polls that a slow process sends for the held key `k`, until `wait` has joined the queue.
async fn polls_before_queueing<F>(wait: impl FnOnce(Locker) -> F) -> usize
where
    F: Future<Output: Send> + Send + 'static,
{
    let redis = RedisServer::start().await;
    let (proxy, monitor) = (Proxy::to(redis.addr()).await, redis.monitor().await);
    redis.rival_takes("p:k").await;
    let _waiter = Running::start(wait(slow_instance(&proxy).await));
    redis.until_key(QUEUE).await;
    monitor.catch_up(&redis).await;
    monitor.commands_on("PTTL", "p:k").iter().filter(|command| command.from != "lua").count()
}

/// Each waits for `k` while it holds `outer`.
mod nested {
    use super::*;

    pub(super) async fn calls(locker: Locker, outer: LockKey) {
        let inner = async |_| locker.with_lock(&key("k"), async |_| {}).await;
        locker.with_lock_scoped(&outer, inner).await.unwrap().unwrap();
    }

    /// With `spawns`, a task between the layers hides the outer work, as tower's `Buffer` does.
    pub(super) async fn layers(locker: Locker, outer: LockKey, spawns: bool) {
        let between = move |request: Request<Body>, next: Next| async move {
            match spawns {
                true => tokio::spawn(next.run(request)).await.unwrap(),
                false => next.run(request).await,
            }
        };
        let route = post(async || ()).layer(LockLayer::new(locker.clone(), key("k")));
        let route = route.layer::<_, Infallible>(from_fn(between)).layer(LockLayer::new(locker, outer));
        Router::new()
            .route("/", route)
            .oneshot(Request::post("/").body(Body::empty()).unwrap())
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn waiter_of_a_slow_process_that_holds_an_ordinary_lock_queues_without_a_poll() {
    let of_one_call = |keys: Vec<LockKey>| {
        move |locker: Locker| async move { locker.with_locks(&keys, async |_| {}).await.unwrap() }
    };
    let many = (0..128).map(|number| key(&format!("a{number}")));
    let polls = [
        polls_before_queueing(|locker| nested::calls(locker, key("shop"))).await,
        polls_before_queueing(|locker| nested::layers(locker, key("shop"), false)).await,
        polls_before_queueing(|locker| nested::layers(locker, key("shop"), true)).await,
        polls_before_queueing(of_one_call(vec![key("a"), key("k")])).await,
        // `k` begins the second batch of the call.
        polls_before_queueing(of_one_call(many.chain([key("k"), key("z")]).collect())).await,
    ];
    assert_eq!(polls, [0; 5]);
}

#[tokio::test]
async fn waiter_of_a_slow_process_polls_under_a_permit_and_for_the_first_key_of_a_call() {
    let permit = || key("shop").at_most(NonZeroU8::new(3).unwrap());
    let first_key =
        async |locker: Locker| locker.with_locks(&[key("k"), key("z")], async |_| {}).await.unwrap();
    // A process is slow for only 2 s, which a busy machine can use up before the wait begins.
    check_in_one_of_four_rounds(async || {
        let polls = [
            polls_before_queueing(|locker| nested::calls(locker, permit())).await,
            polls_before_queueing(|locker| nested::layers(locker, permit(), true)).await,
            polls_before_queueing(first_key).await,
        ];
        if polls.contains(&0) { Err(format!("{polls:?}")) } else { Ok(()) }
    })
    .await;
}

#[tokio::test]
async fn waiter_that_has_polled_runs_before_a_later_one_that_queued_first() {
    let redis = RedisServer::start().await;
    let (proxy, healthy) = (Proxy::to(redis.addr()).await, instance(&redis.url()));
    check_in_one_of_four_rounds(async || {
        let guard = instance(&redis.url()).acquire_unsupervised(&key("k")).await.unwrap();
        let (slow, mut arrivals) = (slow_instance(&proxy).await, Arrivals::at(&key("k")));
        arrivals.add_waiting(&slow).await;
        arrivals.add_waiting(&healthy).await;
        let entries = async || redis.get(QUEUE).await.map_or(0, |queue| queue.lines().count() - 1);
        eventually("both to queue", secs(20), async || entries().await == 2).await;
        guard.release().await.unwrap();
        arrivals.ran_in_order().await
    })
    .await;
}

#[tokio::test]
async fn caller_behind_a_polling_waiter_learns_the_holder_and_its_remaining_time() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["SET", "p:k", RIVAL, "PX", "600000"]).await;
    let proxy = Proxy::to(redis.addr()).await;
    let locker = slow_instance(&proxy).await;
    let _waiter = wait_for_k(&locker);
    let has_polled = async || locker.inspect().waiting().iter().any(|seen| seen.refusals() > 0);
    eventually("a poll", secs(20), has_polled).await;
    let refused = locker.no_wait().acquire_unsupervised(&key("k")).await;
    let Err(AcquireError::Contended(holder)) = refused else { panic!("{refused:?}") };
    assert_eq!(holder.token().unwrap().as_str(), RIVAL);
    assert!((secs(500)..=secs(600)).contains(&holder.remaining().unwrap()), "{holder:?}");
}

/// The key gets the token with a short TTL, as from an earlier copy of the command, or from an offer.
#[tokio::test]
async fn poll_that_finds_its_own_token_sets_the_whole_ttl() {
    const STORE_BUT_REFUSE: &str = "redis.call('SET', KEYS[1], ARGV[1], 'PX', 30000)";
    let (redis, is_first) = (RedisServer::start().await, AtomicBool::new(true));
    let url = front(&redis, move |words, _| match words {
        ["SET", "p:k", token, ..] if is_first.swap(false, Ordering::Relaxed) => {
            Verdict::Send(["EVAL", STORE_BUT_REFUSE, "1", "p:k", token].map(str::to_owned).into())
        }
        _ => Verdict::Pass,
    });
    let (proxy, monitor) = (proxy_to(&url).await, redis.monitor().await);
    let _guard = slow_instance(&proxy).await.acquire_unsupervised(&key("k")).await.unwrap();
    assert!(redis.pttl("p:k").await > 200_000);
    monitor.catch_up(&redis).await;
    assert_eq!(monitor.naming("p:k")[2].words[0], "PTTL", "the attempt was a poll");
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn waiter_queues_immediately_after_one_late_reply_or_with_a_distant_redis_and_jitter() {
    for (network, late_replies) in [(ms(0), 1), (ms(20), 0)] {
        check_in_one_of_four_rounds(async || {
            let redis = RedisServer::start_aged().await;
            let (proxy, monitor) = (Proxy::to(redis.addr()).await, redis.monitor().await);
            redis.rival_takes("p:k").await;
            proxy.delay_commands(network);
            let locker = instance(&proxy.url());
            locker.check().await.unwrap();
            sleep(secs(2)).await;
            delay_attempts(&locker, &proxy, late_replies, ms(100)).await;
            for jitter in [0, 5, 2, 4, 5, 1, 3, 5] {
                proxy.delay_replies(ms(jitter));
                take_turn(&locker, &key("free")).await;
            }
            let _waiter = wait_for_k(&locker);
            redis.until_key(QUEUE).await;
            monitor.catch_up(&redis).await;
            match monitor.commands_on("PTTL", "p:k").iter().filter(|command| command.from != "lua").count() {
                0 => Ok(()),
                polls => Err(format!("{polls} polls with a latency of {network:?}")),
            }
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn quiet_instance_beside_seven_on_one_key_is_served_whether_it_is_slow_or_they_are() {
    for (is_quiet_slow, are_others_slow) in [(true, false), (false, true), (true, true)] {
        // The last holder of a round loses its proxy, and so leaves its lock behind.
        let redis = RedisServer::start_aged().await;
        let mut tasks = Vec::new();
        let mut start = async |is_slow| {
            let proxy = Proxy::to(redis.addr()).await;
            let locker = default_locker(&proxy.url(), "p:");
            let (slowed, free) = (locker.clone(), key(&format!("free{}", tasks.len())));
            take_turn(&locker, &free).await;
            tasks.push(Running::start(async move {
                for delay in [if is_slow { ms(30) } else { ms(0) }, ms(0), ms(0)].into_iter().cycle() {
                    proxy.delay_replies(delay);
                    slowed.with_lock(&free, async |_| {}).await.unwrap();
                    sleep(ms(50)).await;
                }
            }));
            locker
        };
        let (quiet, mut busy) = (start(is_quiet_slow).await, Vec::new());
        for _ in 0..7 {
            let locker = start(are_others_slow).await;
            busy.extend([locker.clone(), locker].map(|locker| {
                Running::start(async move {
                    loop {
                        let _may_be_refused = locker.with_lock(&key("k"), |_| sleep(ms(5))).await;
                    }
                })
            }));
        }
        sleep(secs(1)).await;
        for _ in 0..10 {
            let served = quiet.with_lock(&key("k"), |_| sleep(ms(5))).await;
            assert!(served.is_ok(), "{is_quiet_slow} {are_others_slow}: {served:?}");
            sleep(ms(50)).await;
        }
    }
}
