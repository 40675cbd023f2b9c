//! A command waits behind many others, on a connection that keeps answering.

mod held_back;

use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use test_support::attempts::lock_once;
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::eventually::{eventually, ms, secs, within};
use test_support::lockers::builder_on;
use test_support::proxy::Proxy;
use test_support::redis_monitor::Monitor;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use test_support::service::{post, proceeding, send};
use tokio::sync::Semaphore;
use tokio::task::{spawn_blocking, yield_now};
use tokio::time::{advance, pause, resume, sleep, timeout};
use tower_redis_lock::bb8_redis::{RedisConnectionManager, bb8};
use tower_redis_lock::store::custom::{Acquire, Attempt, Owned, Renewal, Unanswered};
use tower_redis_lock::store::{LockStore, OwnerToken, StoreError, StoreErrorKind};
use tower_redis_lock::{LockSettings, RedisStore};

/// On the paused clock. What is left of it afterwards is enough for a busy machine.
const LIMIT: Duration = secs(100);
/// A twentieth of that, and enough for the rounding of timers.
const STEP: Duration = ms(5002);

#[derive(Clone, Copy, Debug)]
enum Transport {
    Own,
    Pool,
}

const TRANSPORTS: [Transport; 2] = [Transport::Own, Transport::Pool];

/// Until this is dropped, only the test moves the clock.
struct Paused {
    _ends_the_task: mpsc::Sender<()>,
}

impl Paused {
    fn start() -> Self {
        // While a blocking task runs, tokio does not move a paused clock by itself.
        let (_ends_the_task, ended) = mpsc::channel();
        spawn_blocking(move || ended.recv());
        pause();
        Self { _ends_the_task }
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        resume();
    }
}

/// A store whose connection gets a reply only for a permit.
struct Rationed {
    redis: RedisServer,
    monitor: Monitor,
    proxy: Proxy,
    store: RedisStore,
    replies: Arc<Semaphore>,
}

impl Rationed {
    async fn start(transport: Transport) -> Self {
        let redis = RedisServer::start().await;
        let proxy = Proxy::on_another_thread_to(redis.addr()).await;
        let store = match transport {
            Transport::Own => RedisStore::new(&proxy.url()).unwrap(),
            Transport::Pool => {
                let manager = RedisConnectionManager::new(proxy.url()).unwrap();
                RedisStore::from_pool(bb8::Pool::builder().build_unchecked(manager))
            }
        };
        // Redis then knows the scripts, so each later call is one command.
        lock_once(&store, &key("warm")).await.unwrap();
        store.holder(&key("warm"), LIMIT).await.unwrap();
        store.renew(Owned::new(&key("warm"), &OwnerToken::random(), LIMIT), LIMIT).await.unwrap();
        let replies = proxy.ration_replies();
        Self { monitor: redis.monitor().await, redis, proxy, store, replies }
    }

    fn acquire(&self) -> impl Future<Output = Result<Acquire, StoreError>> + use<> {
        self.acquire_for(secs(600))
    }

    fn acquire_for(&self, ttl: Duration) -> impl Future<Output = Result<Acquire, StoreError>> + use<> {
        let store = self.store.clone();
        async move {
            let (key, token, unanswered) = (key("last"), OwnerToken::random(), Unanswered::new());
            store.acquire(Attempt::new(&key, &token, ttl, LIMIT, &unanswered)).await
        }
    }

    /// Sends `command` behind `ahead` reads, and moves the clock by `steps`. In each step, one of the reads is
    /// answered, if any is left.
    async fn behind<T: Send + 'static>(
        &self,
        ahead: usize,
        steps: usize,
        command: impl Future<Output = T> + Send + 'static,
    ) -> Running<T> {
        let _paused = Paused::start();
        self.behind_while_paused(ahead, steps, command).await
    }

    async fn behind_while_paused<T: Send + 'static>(
        &self,
        ahead: usize,
        steps: usize,
        command: impl Future<Output = T> + Send + 'static,
    ) -> Running<T> {
        let key = key("ahead");
        let mut reads: Vec<_> = (0..ahead).map(|_| Box::pin(self.store.holder(&key, LIMIT * 9))).collect();
        assert!(reads.iter_mut().all(|read| read.now_or_never().is_none()));
        let command = Running::start(command);
        yield_now().await;
        let mut reads = reads.into_iter();
        for _ in 0..steps {
            if let Some(read) = reads.next() {
                self.replies.add_permits(1);
                read.await.unwrap();
            }
            advance(STEP).await;
            yield_now().await; // fires the timers
            yield_now().await; // polls their tasks
        }
        command
    }

    /// How many commands of clients have named the key.
    async fn sent(&self, name: &str, key: &str) -> usize {
        self.monitor.catch_up(&self.redis).await;
        self.monitor.commands_on(name, key).iter().filter(|command| command.from != "lua").count()
    }

    /// Sends `count` commands whose callers leave, and answers one of them every 20 ms.
    async fn trickle_late_replies(&self, count: usize) -> Running<()> {
        let key = key("ahead");
        tokio::select! {
            _ = join_all((0..count).map(|_| self.store.holder(&key, LIMIT))) => unreachable!(),
            () = eventually("the reads", secs(30), async || self.monitor.all("EVALSHA").len() >= count) => {}
        }
        let replies = Arc::clone(&self.replies);
        Running::start(async move {
            loop {
                replies.add_permits(1);
                sleep(ms(20)).await;
            }
        })
    }
}

#[tokio::test]
async fn command_behind_arriving_replies_is_sent_once() {
    for transport in TRANSPORTS {
        let rationed = Rationed::start(transport).await;
        let acquired = rationed.behind(19, 19, rationed.acquire()).await;
        rationed.replies.add_permits(100);
        assert_eq!(acquired.end().await.unwrap(), Acquire::Acquired);
        assert_eq!(rationed.sent("SET", "last").await, 1, "{transport:?}");
    }
}

#[tokio::test]
async fn attempt_behind_arriving_replies_waits_beyond_its_timeout() {
    for transport in TRANSPORTS {
        let (rationed, paused) = (Rationed::start(transport).await, Paused::start());
        let acquired = rationed.behind_while_paused(20, 20, rationed.acquire()).await;
        advance(ms(400)).await;
        rationed.replies.add_permits(100);
        assert_eq!(acquired.end().await.unwrap(), Acquire::Acquired);
        drop(paused);
        assert_eq!(rationed.sent("SET", "last").await, 1, "{transport:?}");
    }
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn call_that_waits_beyond_its_timeout_and_is_then_polled_half_a_second_late_is_not_revoked() {
    let rationed = Rationed::start(Transport::Own).await;
    let _trickling = rationed.trickle_late_replies(100).await;
    let (locker, key) =
        (builder_on(rationed.store.clone(), "", LockSettings::builder()).build().unwrap(), key("last"));
    let mut call = Box::pin(locker.acquire_unsupervised(&key));
    timeout(secs(1), &mut call).await.unwrap_err();
    sleep(ms(800)).await;
    rationed.replies.add_permits(10_000);
    rationed.store.holder(&key, LIMIT).await.unwrap(); // its reply follows that of the attempt
    let _guard = call.await.unwrap();
    rationed.monitor.catch_up(&rationed.redis).await;
    assert_eq!(rationed.monitor.commands_on("DEL", "last"), []);
}

#[tokio::test]
async fn attempt_with_a_short_ttl_waits_at_most_a_third_of_it_beyond_its_timeout() {
    let (rationed, _paused) = (Rationed::start(Transport::Own).await, Paused::start());
    let acquired = rationed.behind_while_paused(20, 20, rationed.acquire_for(ms(600))).await;
    advance(ms(205)).await;
    assert_eq!(acquired.end().await.unwrap_err().kind(), StoreErrorKind::Timeout);
}

#[tokio::test]
async fn command_on_a_silent_connection_is_sent_twice() {
    for transport in TRANSPORTS {
        let rationed = Rationed::start(transport).await;
        let acquired = rationed.behind(0, 12, rationed.acquire()).await;
        assert_eq!(acquired.end().await.unwrap(), Acquire::Acquired);
        assert_eq!(rationed.sent("SET", "last").await, 2, "{transport:?}");
    }
}

#[tokio::test]
async fn command_is_resent_if_its_connection_goes_silent_late_in_its_wait() {
    for transport in TRANSPORTS {
        let rationed = Rationed::start(transport).await;
        let acquired = rationed.behind(12, 18, rationed.acquire()).await;
        assert_eq!(acquired.end().await.unwrap(), Acquire::Acquired);
        assert_eq!(rationed.sent("SET", "last").await, 2, "{transport:?}");
    }
}

#[tokio::test]
async fn renewal_behind_the_replies_of_an_old_master_finds_the_new_one() {
    for transport in TRANSPORTS {
        let (rationed, new) = tokio::join!(Rationed::start(transport), RedisServer::start());
        let (store, token) = (rationed.store.clone(), OwnerToken::random());
        let () = rationed.redis.command(&["SET", "held", token.as_str()]).await;
        rationed.proxy.repoint(new.addr());
        let renew = async move { store.renew(Owned::new(&key("held"), &token, LIMIT), LIMIT).await };
        let renewal = rationed.behind(13, 12, renew).await;
        // Without the exemption, the old master's silence would cause a resend only after another 30 s.
        let renewal = within("the resend", secs(20), renewal.end()).await;
        assert_eq!(renewal.unwrap(), Renewal::Missing, "{transport:?}");
    }
}

/// Returns the answer to one request that times out behind late replies.
async fn request_behind_late_replies(rationed: &Rationed) -> String {
    let _trickling = rationed.trickle_late_replies(1000).await;
    let settings = LockSettings::builder().max_wait(secs(1)).command_timeout(secs(5));
    let locker = builder_on(rationed.store.clone(), "", settings).build().unwrap();
    send(&proceeding(locker, ms(0)), post("/last")).await.text
}

#[tokio::test]
async fn timeout_behind_late_replies_is_no_outage() {
    join_all(TRANSPORTS.map(async |transport| {
        let rationed = Rationed::start(transport).await;
        rationed.proxy.refuse();
        let answer = request_behind_late_replies(&rationed).await;
        assert!(answer.contains("503"), "{transport:?}: {answer}");
    }))
    .await;
}

#[tokio::test]
async fn timeout_behind_late_replies_is_no_sign_of_a_failover() {
    let logged = Logged::start();
    join_all(TRANSPORTS.map(async |transport| {
        let rationed = Rationed::start(transport).await;
        let _trickling = rationed.trickle_late_replies(1000).await;
        let (key, token, unanswered) = (key("last"), OwnerToken::random(), Unanswered::new());
        let attempt = Attempt::new(&key, &token, secs(600), secs(6), &unanswered);
        let error = rationed.store.acquire(attempt).await.unwrap_err();
        assert_eq!(error.kind(), StoreErrorKind::Timeout);
        assert!(error.to_string().contains("still answers earlier commands"), "{transport:?}: {error}");
        assert_eq!(rationed.sent("SET", "last").await, 1, "{transport:?}");
    }))
    .await;
    assert_eq!(logged.lines_with("may have been replaced"), [""; 0]);
}

/// The `redis` crate's queue has room for 50 commands, so the attempt has not entered it when its caller leaves.
#[tokio::test]
async fn attempt_of_a_pool_that_is_cancelled_before_it_is_queued_is_never_sent() {
    let rationed = Rationed::start(Transport::Pool).await;
    rationed.replies.add_permits(10_000);
    let ahead = key("ahead");
    let mut reads: Vec<_> = (0..300).map(|_| Box::pin(rationed.store.holder(&ahead, LIMIT))).collect();
    assert!(reads.iter_mut().all(|read| read.now_or_never().is_none()));
    assert!(rationed.acquire().now_or_never().is_none());
    join_all(reads).await;
    for _ in 0..3 {
        rationed.store.holder(&ahead, LIMIT).await.unwrap();
    }
    assert_eq!(rationed.sent("SET", "last").await, 0);
}

#[tokio::test]
async fn cleanup_behind_late_replies_keeps_the_connection() {
    join_all(TRANSPORTS.map(async |transport| {
        let rationed = Rationed::start(transport).await;
        let _trickling = rationed.trickle_late_replies(1000).await;
        let (key, token, unanswered) = (key("last"), OwnerToken::random(), Unanswered::new());
        let attempt = Attempt::new(&key, &token, secs(600), LIMIT, &unanswered);
        assert!(rationed.store.acquire(attempt).now_or_never().is_none());
        rationed.store.clean_up(Owned::new(&key, &token, secs(1)), &unanswered).await.unwrap_err();
        rationed.replies.add_permits(10_000);
        lock_once(&rationed.store, &key).await.unwrap();
        assert_eq!(rationed.store.reconnects(), 0, "{transport:?}");
    }))
    .await;
}
