//! The queue is suspended while waiters for many keys get slow replies, and only then. A proxy that
//! delays replies imitates the overload, so that it occurs on a fast machine too.

use std::time::Duration;

use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::instances::{instance, instance_on_this_thread, take_turn};
use test_support::proxy::Proxy;
use test_support::redis_monitor::{Command, Monitor};
use test_support::redis_server::RedisServer;
use test_support::running::{Running, ends};
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::sleep;
use tower_redis_lock::{AcquireError, Locker};

const KEYS: usize = 100;
/// What an overload adds to a reply. A busy machine adds far less to the fastest of several replies.
const SLOW: Duration = ms(200);
/// A timer adds up to 1 ms, so the waiters spread over most of the 330 ms between two polls.
const BETWEEN_ARRIVALS: Duration = ms(2);
/// The latency for tests that run on a busy machine. A reply counts as fast up to 1.5 times as much. Without
/// that room, the process becomes slow, and the polls of 100 waiters are a real overload.
const DISTANT: Duration = ms(200);
const LOG_LINE: &str = "lock queue suspended";

/// In a debug build, 100 waiters need half a core. Together, these tests would cause a real overload
/// on a busy machine, and it would suspend the queue where they expect it to be used.
static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());

/// One process, whose requests wait for keys that another program holds.
struct Waiting {
    redis: RedisServer,
    proxy: Proxy,
    locker: Locker,
    logged: Logged,
    requests: Vec<Running<()>>,
    _turn: MutexGuard<'static, ()>,
}

impl Waiting {
    async fn for_keys(keys: usize, requests: usize, network: Duration) -> Self {
        let _turn = ONE_AT_A_TIME.lock().await;
        let (redis, logged) = (RedisServer::start().await, Logged::start());
        let proxy = Proxy::on_another_thread_to(redis.addr()).await;
        proxy.delay_replies(network);
        let locker = instance_on_this_thread(&proxy.url());
        for _ in 0..5 {
            take_turn(&locker, &key("free")).await;
        }
        for number in 0..keys {
            let () = redis.command(&["SET", &format!("p:{number}"), "rival", "PX", "600000"]).await;
        }
        let start = |number: usize| {
            let (locker, key) = (locker.clone(), key(&(number % keys).to_string()));
            Running::start(async move {
                locker.acquire_unsupervised(&key).await.unwrap().release().await.unwrap()
            })
        };
        // The first waiter makes Redis cache the script. Without it, the first attempt of every
        // waiter would take two round trips, and count as slow.
        let mut started = vec![start(0)];
        redis.until_key("p:queue:{p:0}").await;
        for number in 1..requests {
            // Waiters that arrive together also poll together. Their slow attempts would then fall
            // into one interval, and an overload needs two in a row.
            sleep(BETWEEN_ARRIVALS).await;
            started.push(start(number));
        }
        Self { redis, proxy, locker, logged, requests: started, _turn }
    }

    /// Returns when every waiter has left its queue.
    async fn overloaded(network: Duration) -> Self {
        let waiting = Self::for_keys(KEYS, KEYS, network).await;
        waiting.until_queues(KEYS).await;
        waiting.proxy.delay_replies(network + SLOW);
        waiting.until_queues(0).await;
        waiting
    }

    async fn until_queues(&self, count: usize) {
        let has_count =
            async || self.redis.command::<Vec<String>>(&["KEYS", "p:queue:*"]).await.len() == count;
        eventually(&format!("{count} queues"), secs(30), has_count).await;
    }

    /// Asserts that the next `count` attempts on key 0 use the queue.
    async fn check_queue_is_used(&self, count: usize) {
        let monitor = self.redis.monitor().await;
        eventually("more attempts", secs(60), async || monitor.naming("p:queue:{p:0}").len() >= count).await;
        assert_eq!(self.logged.lines_with(LOG_LINE), [""; 0]);
    }
}

fn uses_queue(command: &Command) -> bool {
    command.words.iter().any(|word| word.starts_with("p:queue:"))
}

fn scripts(monitor: &Monitor) -> Vec<Command> {
    [monitor.commands("EVALSHA"), monitor.commands("EVAL")].concat()
}

#[tokio::test]
async fn slow_replies_to_waiters_for_100_keys_suspend_the_queue_until_replies_are_fast() {
    check_queue_is_suspended_and_returns(DISTANT).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn slow_replies_of_a_near_redis_suspend_the_queue_until_replies_are_fast() {
    check_queue_is_suspended_and_returns(Duration::ZERO).await;
}

async fn check_queue_is_suspended_and_returns(network: Duration) {
    let waiting = Waiting::overloaded(network).await;
    let monitor = waiting.redis.monitor().await;
    eventually("more attempts", secs(30), async || scripts(&monitor).len() >= KEYS).await;
    assert_eq!(scripts(&monitor).into_iter().find(uses_queue), None);

    waiting.proxy.delay_replies(network);
    waiting.until_queues(KEYS).await;
    // Another overload within a minute is not logged.
    waiting.proxy.delay_replies(network + SLOW);
    waiting.until_queues(0).await;
    assert_eq!(waiting.logged.lines_with(LOG_LINE).len(), 1, "{}", waiting.logged.text());

    let () = waiting.redis.command(&["FLUSHALL"]).await;
    ends(waiting.requests).await;
}

#[tokio::test]
async fn waiter_removes_its_entry_when_the_queue_is_suspended() {
    let waiting = Waiting::for_keys(KEYS, KEYS, DISTANT).await;
    waiting.until_queues(KEYS).await;
    let monitor = waiting.redis.monitor().await;
    waiting.proxy.delay_replies(DISTANT + SLOW);
    waiting.until_queues(0).await;
    monitor.catch_up(&waiting.redis).await;
    // An entry that is left to expire would get an offer that no request accepts.
    assert_eq!(monitor.commands_on("DEL", "p:queue:{p:0}").len(), 1);
}

#[tokio::test]
async fn instances_with_and_without_the_queue_exclude_each_other() {
    let waiting = Waiting::overloaded(DISTANT).await;
    let (ordered, shared) = (instance(&waiting.redis.url()), key("shared"));
    let guard = ordered.acquire_unsupervised(&shared).await.unwrap();
    let refused = waiting.locker.guard_within(&shared, ms(1)).await.unwrap_err();
    assert!(matches!(refused, AcquireError::Contended(_)), "{refused:?}");
    guard.release().await.unwrap();

    let guard = waiting.locker.acquire_unsupervised(&shared).await.unwrap();
    let next = Running::start(async move { ordered.acquire_unsupervised(&shared).await.unwrap() });
    waiting.redis.until_key("p:queue:{p:shared}").await;
    sleep(ms(100)).await;
    assert!(!next.has_ended());
    guard.release().await.unwrap();
    next.end().await.release().await.unwrap();
}

#[tokio::test]
async fn waiters_for_100_keys_keep_the_queue_of_a_distant_redis() {
    // At this latency, a busy machine can add 200 ms to a reply before it counts as slow.
    Waiting::for_keys(KEYS, KEYS, ms(400)).await.check_queue_is_used(8).await;
}

#[tokio::test]
async fn waiters_for_one_key_keep_the_queue_however_slow_the_replies_are() {
    let waiting = Waiting::for_keys(1, 100, Duration::ZERO).await;
    waiting.proxy.delay_replies(SLOW);
    waiting.check_queue_is_used(8).await;
}
