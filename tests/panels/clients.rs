//! Requests with known results, and the result as the client sees it.

use std::time::Duration;

use axum::body::Body;
use axum::routing::{MethodRouter, any};
use http::{Extensions, Method};
use test_support::doubles::key;
use test_support::doubles::scripted_store::{Act, Op};
use test_support::service::{request, send};
use tokio::time::{sleep, timeout};
use tower_redis_lock::{FromFn, HeldLocks, LockKey, LockLayer, StoreErrorKind, Unguarded};

use crate::simulation::Turn;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Seen {
    /// The work ran under its lock.
    Served,
    /// Another caller did the work, or is doing it.
    Skipped,
    /// 409 or 429.
    Busy,
    GaveUp,
    /// 503.
    Unavailable,
    /// 500.
    Lost,
    /// The handler ran without its lock during an outage.
    FailedOpen,
    /// The handler ran without asking for a lock.
    Unlocked,
    /// The client did not use the lock at all, as with a cache hit.
    Nothing,
}

impl Seen {
    pub(crate) fn refused(is_busy: bool) -> Self {
        if is_busy { Self::Busy } else { Self::Unavailable }
    }
}

impl Turn {
    /// Keys that no other request uses, in the order in which they are locked.
    pub(crate) fn keys(&self, count: u32) -> Vec<LockKey> {
        (0..count).map(|index| key(&format!("order:{}:{index}", self.number))).collect()
    }

    /// For one in `requests`, another process holds the last key.
    pub(crate) fn busy_keys(&self, count: u32, requests: u32) -> Vec<LockKey> {
        let keys = self.keys(count);
        if self.is_one_in(requests) {
            self.store.rival_takes(keys.last().unwrap());
        }
        keys
    }

    /// For one in `requests`, the last key is on a cluster node that does not answer.
    pub(crate) fn unreachable_keys(&self, count: u32, requests: u32) -> Vec<LockKey> {
        let mut keys = self.keys(count);
        if self.is_one_in(requests) {
            self.store.never_answer_for("unreachable:");
            *keys.last_mut().unwrap() = key(&format!("unreachable:{}", self.number));
        }
        keys
    }

    /// Makes the store refuse connections for ten of every twenty requests.
    pub(crate) fn fail_half_of_the_time(&self) {
        let act = if self.number % 20 < 10 { Act::Fail(StoreErrorKind::Connect) } else { Act::Do };
        for op in [Op::Acquire, Op::Renew, Op::Release, Op::CleanUp, Op::Holder] {
            self.store.always(op, act);
        }
    }

    pub(crate) fn layer(&self, keys: Vec<LockKey>) -> LockLayer<FromFn<Body>> {
        LockLayer::from_fn(self.locker.clone(), move || std::future::ready(keys.clone()))
    }

    /// Sends a request through a layer that locks `keys`.
    pub(crate) async fn post(&self, keys: Vec<LockKey>) -> Seen {
        post(handler(Duration::ZERO).layer(self.layer(keys))).await
    }
}

/// Works for `duration`, and responds with whether it had a lock.
pub(crate) fn handler(duration: Duration) -> MethodRouter {
    any(async move |locks: Option<HeldLocks>, extensions: Extensions| {
        if !duration.is_zero() {
            sleep(duration).await;
        }
        match locks {
            Some(_) => "locked",
            None if extensions.get::<Unguarded>().is_some() => "unguarded",
            None => "unlocked",
        }
    })
}

pub(crate) async fn post(route: MethodRouter) -> Seen {
    let answer = send(&route, request(Method::POST, "/")).await;
    match (answer.status.as_u16(), answer.text.as_str()) {
        (200, "locked") => Seen::Served,
        (200, "unguarded") => Seen::FailedOpen,
        (200, "unlocked") => Seen::Unlocked,
        (409 | 429, _) => Seen::Busy,
        (500, _) => Seen::Lost,
        (503, _) => Seen::Unavailable,
        _ => panic!("unexpected response: {answer:?}"),
    }
}

pub(crate) async fn give_up_after(limit: Duration, request: impl Future<Output = Seen>) -> Seen {
    timeout(limit, request).await.unwrap_or(Seen::GaveUp)
}
