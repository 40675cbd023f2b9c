//! The cleanup of a semaphore's token: one command for all places, and no token stays.

use std::collections::BTreeMap;
use std::num::NonZeroU8;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use test_support::cluster::Cluster;
use test_support::doubles::key;
use test_support::eventually::{eventually, eventually_some, ms, secs};
use test_support::front::{Verdict, front};
use test_support::guards::Guards;
use test_support::instances::{acquire_when_available, take_turn};
use test_support::lockers::{builder_on, patient_locker, redis_locker, ttl_and_wait};
use test_support::proxy::{Connection, Proxy};
use test_support::redis_monitor::{Command, Monitor};
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use test_support::sentinels::Sentinel;
use tokio::time::sleep;
use tower_redis_lock::store::custom::*;
use tower_redis_lock::store::{Holder, OwnerToken, StoreError};
use tower_redis_lock::{LockError, LockKey, Locker, RedisStore};

const LIMIT: u8 = 50;
const QUEUE: &str = "p:queue:{p:k}";

fn semaphore() -> LockKey {
    key("k").at_most(NonZeroU8::new(LIMIT).unwrap())
}

/// The name in Redis of a place after the first.
fn place(number: u8) -> String {
    format!("p:place:{number}:{{p:k}}")
}

/// Gives every place to another program, so that only the test sends commands for them.
async fn fill(redis: &RedisServer) {
    for name in (2..=LIMIT).map(place).chain(["p:k".to_owned()]) {
        let () = redis.command(&["SET", &name, "rival", "PX", "600000"]).await;
    }
}

fn request(locker: &Locker) -> Running<()> {
    let locker = locker.clone();
    Running::start(async move {
        locker.acquire_unsupervised(&semaphore()).await.unwrap().release().await.unwrap()
    })
}

/// Waits until `count` processes are in the queue, and returns the token of the last one.
async fn last_of_waiters(redis: &RedisServer, count: usize) -> String {
    let token = async || Some(redis.get(QUEUE).await?.lines().nth(count)?.rsplit(' ').next()?.to_owned());
    eventually_some("a queue entry", secs(20), token).await
}

async fn until_cleaned_up(locker: &Locker) {
    assert_eq!(locker.drain(secs(60)).await.unfinished(), 0);
}

async fn scripts(redis: &RedisServer) -> u64 {
    let calls = redis.calls().await;
    ["eval", "evalsha"].iter().filter_map(|name| calls.get(*name)).sum()
}

fn check_scripts_name_all_places(monitor: &Monitor) {
    let mut sent = monitor.naming(QUEUE);
    sent.retain(|command| command.words[0].starts_with("EVAL"));
    let has_all = |script: &Command| (2..=LIMIT).all(|number| script.words.contains(&place(number)));
    assert!(!sent.is_empty() && sent.iter().all(has_all), "{} scripts", sent.len());
}

/// Cancels a request whose attempt Redis has executed, but whose reply is delayed. Returns that
/// attempt's token, which has the first place.
async fn cancel_unanswered(locker: &Locker, redis: &RedisServer, proxy: &Proxy) -> String {
    proxy.delay_replies(secs(2));
    let request = request(locker);
    let token = eventually_some("the attempt", secs(20), async || redis.get("p:k").await).await;
    proxy.delay_replies(Duration::ZERO);
    drop(request);
    token
}

fn url_without_queue(redis: &RedisServer) -> String {
    front(redis, |words, _| match words.contains(&QUEUE) {
        true => Verdict::Refuse("NOPERM no permissions to access one of the keys".to_owned()),
        false => Verdict::Pass,
    })
}

async fn proxy_to(url: &str) -> Proxy {
    Proxy::to(url.trim_start_matches("redis://").trim_end_matches('/').parse().unwrap()).await
}

async fn check_unanswered_attempt(redis: &RedisServer, url: &str) {
    let proxy = proxy_to(url).await;
    let locker = patient_locker(&proxy.url());
    take_turn(&locker, &semaphore()).await;
    let before = scripts(redis).await;
    cancel_unanswered(&locker, redis, &proxy).await;
    until_cleaned_up(&locker).await;
    assert_eq!(redis.keys("*").await, []);
    let sent = scripts(redis).await - before;
    assert!(sent <= 6, "{sent} scripts");
}

#[tokio::test]
async fn unanswered_attempt_on_50_places_costs_at_most_6_scripts() {
    let redis = RedisServer::start().await;
    check_unanswered_attempt(&redis, &redis.url()).await;
}

#[tokio::test]
async fn unanswered_attempt_on_50_places_costs_at_most_6_scripts_if_the_queue_is_refused() {
    let redis = RedisServer::start().await;
    check_unanswered_attempt(&redis, &url_without_queue(&redis)).await;
}

#[tokio::test]
async fn first_cleanup_frees_its_place_although_no_noscript_reply_can_arrive() {
    let redis = RedisServer::start().await;
    fill(&redis).await;
    let proxy = Proxy::to(redis.addr()).await;
    let locker = patient_locker(&proxy.url());
    let cancelled = request(&locker);
    let token = last_of_waiters(&redis, 1).await;
    proxy.freeze();
    proxy.swallow_replies_to("EVALSHA", usize::MAX);
    drop(cancelled);
    let () = redis.command(&["SET", &place(9), &token, "PX", "600000"]).await;
    proxy.unfreeze();
    redis.until_no_key(&place(9), secs(20)).await;
}

/// An attempt whose connection closes makes the cleanup repeat its release every second.
async fn check_source_is_sent_once_on_each_connection(redis: &RedisServer, url: &str) {
    let proxy = proxy_to(url).await;
    let locker = patient_locker(&proxy.url());
    take_turn(&locker, &semaphore()).await;
    let monitor = redis.monitor().await;
    proxy.hold_back("p:k", Connection::Closes);
    take_turn(&locker, &semaphore()).await;

    let names_by_connection = || {
        let mut names = BTreeMap::<String, Vec<String>>::new();
        for script in monitor.naming(&place(LIMIT)) {
            // An attempt ends with a number, and a cleanup with its token.
            if script.words.last().unwrap().parse::<u64>().is_err() {
                names.entry(script.from).or_default().push(script.words[0].clone());
            }
        }
        names
    };
    for connections in 1..=2 {
        let repeated = || names_by_connection().values().filter(|names| names.len() >= 2).count();
        eventually("a repeated release", secs(30), async || repeated() >= connections).await;
        proxy.close_all();
    }
    for names in names_by_connection().values() {
        assert!(names[0] == "EVAL" && names[1..].iter().all(|name| name == "EVALSHA"), "{names:?}");
    }
}

#[tokio::test]
async fn each_connection_sends_the_source_of_the_cleanup_script_once() {
    let redis = RedisServer::start().await;
    check_source_is_sent_once_on_each_connection(&redis, &redis.url()).await;
}

#[tokio::test]
async fn each_connection_sends_the_source_of_the_cleanup_script_once_if_the_queue_is_refused() {
    let redis = RedisServer::start().await;
    check_source_is_sent_once_on_each_connection(&redis, &url_without_queue(&redis)).await;
}

#[tokio::test]
async fn every_repeated_release_after_a_closed_connection_names_all_50_places() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let locker = patient_locker(&proxy.url());
    take_turn(&locker, &semaphore()).await;
    proxy.hold_back("p:k", Connection::Closes);
    take_turn(&locker, &semaphore()).await;

    // The late attempt finds only the last place free.
    fill(&redis).await;
    let () = redis.command(&["DEL", &place(LIMIT)]).await;
    let monitor = redis.monitor().await;
    assert_eq!(proxy.deliver_held_back().await.len(), 1);
    redis.until_no_key(&place(LIMIT), secs(20)).await;
    monitor.catch_up(&redis).await;
    assert_eq!(monitor.commands_on("SET", &place(LIMIT)).len(), 1, "the late attempt has stored its token");
    check_scripts_name_all_places(&monitor);
    assert_eq!(redis.keys("*").await.len(), usize::from(LIMIT) - 1);
}

#[tokio::test]
async fn cancelled_waiter_for_50_places_leaves_the_queue_with_one_script() {
    let redis = RedisServer::start().await;
    fill(&redis).await;
    let locker = patient_locker(&redis.url_without_tracking().await);
    let waiter = request(&locker);
    last_of_waiters(&redis, 1).await;
    let monitor = redis.monitor().await;
    drop(waiter);
    until_cleaned_up(&locker).await;
    assert_eq!(redis.get(QUEUE).await, None);
    monitor.catch_up(&redis).await;
    check_scripts_name_all_places(&monitor);
}

#[tokio::test]
async fn cleanup_frees_a_token_in_two_places_and_offers_each_to_the_waiter_that_accepts_it() {
    let redis = RedisServer::start().await;
    fill(&redis).await;
    let proxy = Proxy::to(redis.addr()).await;
    let locker = patient_locker(&proxy.url());
    let cancelled = request(&locker);
    let token = last_of_waiters(&redis, 1).await;
    proxy.freeze();
    drop(cancelled);
    for number in [7, 30] {
        let () = redis.command(&["SET", &place(number), &token, "PX", "600000"]).await;
    }
    // A key of another type must not keep the cleanup from the places after it.
    let () = redis.command(&["DEL", &place(3)]).await;
    let () = redis.command(&["RPUSH", &place(3), "a list"]).await;
    let monitor = redis.monitor().await;
    // A queue lasts for a second, so the test writes this one again until the cleanup has run.
    let queue = "2 3000 0 0\n1 3000 2000 1 6 too-low\n2 3000 2000 8 50 high";
    let offered = async || {
        let () = redis.command(&["SET", QUEUE, queue, "PX", "1000"]).await;
        proxy.unfreeze();
        redis.get(&place(30)).await.as_ref() != Some(&token)
    };
    eventually("the cleanup", secs(20), offered).await;
    until_cleaned_up(&locker).await;
    monitor.catch_up(&redis).await;
    assert_eq!(redis.get(&place(7)).await, None);
    let mut offers = monitor.commands_on("SET", &place(30));
    offers.retain(|set| set.words[3] == "XX");
    assert_eq!(Vec::from_iter(offers.iter().map(|set| set.words[2].as_str())), ["high"]);
    assert_eq!(redis.get(&place(8)).await.as_deref(), Some("rival"));
}

#[tokio::test]
async fn place_that_a_cleanup_freed_is_released_again_on_the_next_master() {
    let (old, new) = tokio::join!(RedisServer::start(), RedisServer::start());
    let proxy = Proxy::to(old.addr()).await;
    let (of_old, of_new) = tokio::join!(Sentinel::start(proxy.addr(), &[]), Sentinel::start(new.addr(), &[]));
    let sentinel = Proxy::to(of_old.addr()).await;
    let locker = patient_locker(&format!("redis+sentinel://{}/m", sentinel.addr()));
    fill(&old).await;
    let cancelled = request(&locker);
    let token = last_of_waiters(&old, 1).await;
    proxy.freeze();
    drop(cancelled);
    for redis in [&old, &new] {
        let () = redis.command(&["SET", &place(9), &token, "PX", "600000"]).await;
    }
    proxy.unfreeze();
    old.until_no_key(&place(9), secs(20)).await;
    // The reply has to reach the store before the failover.
    sleep(ms(500)).await;

    sentinel.repoint(of_new.addr());
    sentinel.close_all();
    let is_released = async || {
        // This lock is lost if the old master grants it, and the new one gets the release.
        let released = acquire_when_available(&locker, &key("other")).await.release().await;
        assert!(matches!(released, Ok(()) | Err(LockError::Lost(_))), "{released:?}");
        new.get(&place(9)).await.is_none()
    };
    eventually("the repeated release", secs(30), is_released).await;
}

#[tokio::test]
async fn cleanup_frees_places_on_both_nodes_of_a_migrating_slot() {
    let cluster = Cluster::without_replicas().await;
    let [source, target] = &cluster.nodes[..2] else { unreachable!("there are three masters") };
    let locker = redis_locker(&cluster.url(), "{b}", ttl_and_wait(secs(600), secs(60)));
    let limited = key("k").at_most(NonZeroU8::new(3).unwrap());
    let guards = locker.keep_all(&limited.places()).await.unwrap();
    let mut names: Vec<String> = source.command(&["KEYS", "{b}*"]).await;
    names.retain(|name| !name.contains("queue") && !name.contains("place:0"));
    names.sort();
    guards.release().await.unwrap();
    for name in &names {
        let () = source.command(&["SET", name, "rival", "PX", "600000"]).await;
    }
    let mut waiting = Box::pin(locker.acquire_unsupervised(&limited));
    let queued = eventually_some("a queue entry", secs(20), async || {
        let queue = source.command::<Vec<String>>(&["KEYS", "*queue*"]).await.pop()?;
        Some(source.get(&queue).await?.lines().nth(1)?.rsplit(' ').next()?.to_owned())
    });
    let token = tokio::select! {
        token = queued => token,
        ended = &mut waiting => panic!("all places are taken: {ended:?}"),
    };
    for name in &names[1..] {
        let () = source.command(&["SET", name, &token, "PX", "600000"]).await;
    }
    cluster.start_moving_keys().await;
    let port = target.addr().port().to_string();
    let _: String = source.command(&["MIGRATE", "127.0.0.1", &port, &names[2], "0", "5000"]).await;
    drop(waiting);
    until_cleaned_up(&locker).await;
    let mut left = Vec::new();
    for node in [source, target] {
        left.extend(node.command::<Vec<String>>(&["KEYS", "{b}*"]).await);
    }
    left.retain(|name| !name.contains("queue"));
    assert_eq!(left, names[..1]);
}

/// Forwards every call, and records the keys of its cleanups. The last field is `has_queue`.
#[derive(Debug)]
struct Wrapper(RedisStore, Arc<Mutex<Vec<LockKey>>>, bool);

impl LockStore for Wrapper {
    async fn acquire(&self, attempt: Attempt<'_>) -> Result<Acquire, StoreError> {
        self.0.acquire(attempt).await
    }

    async fn acquire_place(&self, attempt: Attempt<'_>) -> Result<AcquirePlace, StoreError> {
        self.0.acquire_place(attempt).await
    }

    async fn renew(&self, owned: Owned<'_>, ttl: Duration) -> Result<Renewal, StoreError> {
        self.0.renew(owned, ttl).await
    }

    async fn release(&self, owned: Owned<'_>) -> Result<Release, StoreError> {
        self.0.release(owned).await
    }

    async fn hand_over(
        &self,
        owned: Owned<'_>,
        next: &OwnerToken,
        ttl: Duration,
    ) -> Result<Release, StoreError> {
        self.0.hand_over(owned, next, ttl).await
    }

    async fn fence(&self, owned: Owned<'_>) -> Result<Fence, StoreError> {
        self.0.fence(owned).await
    }

    async fn clean_up(&self, owned: Owned<'_>, unanswered: &Unanswered) -> Result<Release, StoreError> {
        self.1.lock().push(owned.key.clone());
        self.0.clean_up(owned, unanswered).await
    }

    async fn holder(&self, key: &LockKey, timeout: Duration) -> Result<Option<Holder>, StoreError> {
        self.0.holder(key, timeout).await
    }

    fn has_queue(&self) -> bool {
        self.2
    }

    fn server_monitor(&self) -> Option<ServerMonitor> {
        self.0.server_monitor()
    }

    async fn open_watch(&self, _: ChangeSink) -> OpenedWatch {
        Ok(None)
    }

    async fn check(&self, check: Check<'_>) -> Result<(), StoreError> {
        self.0.check(check).await
    }

    fn isolated(&self) -> Self {
        Self(self.0.isolated(), Arc::clone(&self.1), self.2)
    }
}

#[tokio::test]
async fn store_wrapper_gets_one_cleanup_for_each_place_unless_it_has_a_queue() {
    for has_queue in [false, true] {
        let redis = RedisServer::start().await;
        let (proxy, keys) = (Proxy::to(redis.addr()).await, Arc::default());
        let store = Wrapper(RedisStore::new(&proxy.url()).unwrap(), Arc::clone(&keys), has_queue);
        let locker = builder_on(store, "p:", ttl_and_wait(secs(300), secs(60))).build().unwrap();
        take_turn(&locker, &semaphore()).await;
        cancel_unanswered(&locker, &redis, &proxy).await;
        until_cleaned_up(&locker).await;
        assert_eq!(redis.keys("*").await, []);
        let keys = keys.lock();
        let places = keys.iter().flat_map(LockKey::places).map(|place| place.to_string());
        let expected = Vec::from_iter(["p:k".to_owned()].into_iter().chain((2..=LIMIT).map(place)));
        assert_eq!(Vec::from_iter(places), expected);
        assert_eq!(keys.len(), if has_queue { 1 } else { expected.len() });
    }
}
