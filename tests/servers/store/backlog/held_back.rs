//! After a command was overdue, most attempts wait in the process instead of in Redis.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs};
use test_support::lockers::builder_on;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use test_support::service::{post, proceeding, send};
use tokio::time::sleep;
use tower_redis_lock::store::custom::{Acquire, Attempt, Owned, Unanswered};
use tower_redis_lock::store::{LockStore, OwnerToken, StoreError, StoreErrorKind};
use tower_redis_lock::{LockSettings, RedisStore};

use super::{LIMIT, Rationed, TRANSPORTS, Transport};

/// The window grows with the round trip, and has room for half of these only if that takes over 20 ms.
const MANY: usize = 2000;

type Acquiring = BoxFuture<'static, Result<Acquire, StoreError>>;

fn acquire(store: &RedisStore, name: &str, limit: Duration) -> Acquiring {
    let (store, key) = (store.clone(), key(name));
    Box::pin(async move {
        let (token, unanswered) = (OwnerToken::random(), Unanswered::new());
        store.acquire(Attempt::new(&key, &token, secs(600), limit, &unanswered)).await
    })
}

impl Rationed {
    async fn after_an_overdue_command(transport: Transport) -> Self {
        let rationed = Self::start(transport).await;
        let acquired = rationed.behind(11, 11, rationed.acquire()).await;
        rationed.replies.add_permits(100);
        acquired.end().await.unwrap();
        rationed.replies.forget_permits(100);
        rationed
    }

    /// Starts attempts for different keys, and polls each of them once.
    fn start_many(&self) -> Vec<Acquiring> {
        let mut attempts: Vec<_> =
            (0..MANY).map(|number| acquire(&self.store, &format!("many:{number}"), LIMIT)).collect();
        assert!(attempts.iter_mut().all(|attempt| attempt.now_or_never().is_none()));
        attempts
    }

    /// Sends a release after many attempts, and counts those that have reached Redis before it.
    async fn attempts_ahead_of_a_release(&self) -> usize {
        let attempts = Running::start(join_all(self.start_many()));
        eventually("the first attempt", secs(30), async || self.sent_of_many() > 0).await;
        let store = self.store.clone();
        let _release = Running::start(async move {
            store.release(Owned::new(&key("released"), &OwnerToken::random(), LIMIT)).await
        });
        eventually("the release", secs(30), async || !self.monitor.naming("released").is_empty()).await;
        let ahead = self.sent_of_many();
        self.replies.add_permits(MANY * 10);
        assert!(attempts.end().await.into_iter().all(|result| result.unwrap() == Acquire::Acquired));
        self.monitor.catch_up(&self.redis).await;
        assert_eq!(self.sent_of_many(), MANY);
        ahead
    }

    fn sent_of_many(&self) -> usize {
        self.monitor.all("SET").iter().filter(|command| command.words[1].starts_with("many:")).count()
    }
}

#[tokio::test]
async fn release_after_an_overdue_command_overtakes_most_attempts() {
    for transport in TRANSPORTS {
        let ahead = Rationed::after_an_overdue_command(transport).await.attempts_ahead_of_a_release().await;
        assert!((64..MANY / 2).contains(&ahead), "{transport:?}: {ahead}");
    }
}

#[tokio::test]
async fn no_attempt_is_held_back_while_no_command_was_overdue() {
    assert_eq!(Rationed::start(Transport::Own).await.attempts_ahead_of_a_release().await, MANY);
}

#[tokio::test]
async fn callers_that_are_not_polled_do_not_keep_an_attempt_from_being_sent() {
    let rationed = Rationed::after_an_overdue_command(Transport::Own).await;
    let _unpolled = rationed.start_many();
    rationed.replies.add_permits(MANY * 1000);
    let store = rationed.store.clone();
    let _other_replies = Running::start(async move {
        while store.holder(&key("ahead"), LIMIT).await.is_ok() {
            sleep(ms(20)).await;
        }
    });
    assert_eq!(acquire(&rationed.store, "later", secs(3)).await.unwrap(), Acquire::Acquired);
}

#[tokio::test]
async fn attempt_that_finds_no_room_behind_arriving_replies_fails_without_being_sent() {
    let rationed = Rationed::after_an_overdue_command(Transport::Own).await;
    let _attempts = Running::start(join_all(rationed.start_many()));
    let replies = rationed.replies.clone();
    let _trickling = Running::start(async move {
        loop {
            replies.add_permits(1);
            sleep(ms(20)).await;
        }
    });
    let error = acquire(&rationed.store, "later", secs(3)).await.unwrap_err();
    assert_eq!((error.kind(), error.is_unresolved()), (StoreErrorKind::Timeout, false));
    assert!(error.to_string().contains("still answers earlier commands"), "{error}");
    assert_eq!(rationed.sent("SET", "later").await, 0);
}

#[tokio::test]
async fn requests_that_are_held_back_on_a_silent_connection_proceed_like_the_others() {
    let mut redis = RedisServer::start_aged().await;
    let settings = LockSettings::builder().max_wait(secs(3)).command_timeout(secs(2));
    let locker = builder_on(RedisStore::new(&redis.url()).unwrap(), "", settings).build().unwrap();
    let service = proceeding(locker, ms(0));
    assert_eq!(send(&service, post("/warm")).await.text, "locked");
    redis.pause().await;
    let later = async {
        sleep(ms(1200)).await; // the first attempt is now overdue, and has not failed yet
        join_all((0..500).map(|number| send(&service, post(&format!("/{number}"))))).await
    };
    let (first, later) = tokio::join!(send(&service, post("/first")), later);
    assert_eq!(first.text, "unlocked");
    assert_eq!(later.iter().filter(|answer| answer.text != "unlocked").count(), 0);
}

#[tokio::test]
async fn slow_first_handshake_holds_back_no_attempt() {
    let rationed = Rationed::start(Transport::Own).await;
    let store = RedisStore::new(&rationed.proxy.url()).unwrap();
    let mut rationed = Rationed { store, ..rationed };
    rationed.redis.pause().await;
    rationed.store.holder(&key("ahead"), ms(200)).await.unwrap_err();
    rationed.redis.resume();
    acquire(&rationed.store, "first", LIMIT).await.unwrap();
    rationed.replies = rationed.proxy.ration_replies();
    assert_eq!(rationed.attempts_ahead_of_a_release().await, MANY);
}
