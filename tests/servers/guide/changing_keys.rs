//! "Changing a key or the prefix" in `guide/migrating.md`.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, Uri};
use axum::{Router, routing::post};
use futures_util::FutureExt;
use test_support::doubles::gate::Gate;
use test_support::doubles::recorded::Recorded;
use test_support::eventually::{eventually, secs, within};
use test_support::lockers::{redis_locker, ttl_and_wait};
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use test_support::service::{self, send};
use tower_redis_lock::{HeldLock, LockLayer, Locker, RouteKey};

use self::Release::{Interim, New, Old};

#[derive(Clone, Copy, Debug)]
enum Change {
    Key,
    Prefix,
}

#[derive(Clone, Copy, Debug)]
enum Release {
    Old,
    Interim,
    New,
}

/// Has its own connections to Redis, like a process.
struct Instance {
    app: Router,
    gate: Gate,
    old_locker: Locker,
    new_locker: Locker,
}

async fn ship(_lock: HeldLock, State(gate): State<Gate>, uri: Uri) {
    if uri.query() == Some("panic") {
        panic!("the handler has a bug");
    }
    gate.pass().await;
}

fn layer(locker: &Locker, template: &str) -> LockLayer {
    let key = RouteKey::new(template).unwrap().typed::<u64>("id").unwrap();
    // Only the new template has a tenant.
    let key = key.clone().typed::<String>("tenant").unwrap_or(key);
    LockLayer::new(locker.clone(), key)
}

impl Instance {
    fn start(redis: &RedisServer, change: Change, release: Release) -> Self {
        // No lock expires, and no command times out, during a test.
        let settings = || ttl_and_wait(secs(600), Duration::ZERO).command_timeout(secs(60));
        let old_locker = redis_locker(&redis.url(), "shop:", settings());
        let (new_locker, new_key) = match change {
            Change::Key => (old_locker.clone(), "order:{tenant}:{id}"),
            Change::Prefix => (redis_locker(&redis.url(), "store:", settings()), "order:{id}"),
        };
        let (old_locks, new_locks) = (layer(&old_locker, "order:{id}"), layer(&new_locker, new_key));
        let route = match release {
            Old => post(ship).route_layer(old_locks),
            Interim => post(ship).route_layer(new_locks.name("ship-v2")).route_layer(old_locks.name("ship")),
            New => post(ship).route_layer(new_locks),
        };
        let gate = Gate::new();
        let app = Router::new().route("/{tenant}/orders/{id}", route).with_state(gate.clone());
        Self { app, gate, old_locker, new_locker }
    }

    fn request(&self) -> Running<StatusCode> {
        let app = self.app.clone();
        Running::start(async move { send(&app, service::post("/acme/orders/42")).await.status })
    }

    /// Returns a request whose handler is running, and waits at the gate.
    async fn running_request(&self) -> Running<StatusCode> {
        let request = self.request();
        self.gate.until_started(1).await;
        request
    }
}

/// Sends a request to one release while a handler of another release is running for the same order.
/// Returns the status of that second request: 200 means that the handlers overlapped.
async fn second_status(redis: &RedisServer, change: Change, releases: [Release; 2]) -> StatusCode {
    let [first, second] = releases.map(|release| Instance::start(redis, change, release));
    let running = first.running_request().await;
    second.gate.open_for(2);
    let status = second.request().end().await;
    first.gate.open_for(1);
    assert_eq!(running.end().await, 200);
    let is_served = async || second.request().end().await == 200;
    eventually("the second release to get the lock afterwards", secs(60), is_served).await;
    status
}

#[tokio::test]
async fn old_and_new_handlers_overlap_without_an_interim_release() {
    let redis = RedisServer::start().await;
    for change in [Change::Key, Change::Prefix] {
        for releases in [[Old, New], [New, Old]] {
            assert_eq!(second_status(&redis, change, releases).await, 200, "{change:?}, {releases:?}");
        }
    }
}

#[tokio::test]
async fn interim_release_overlaps_with_neither_the_old_nor_the_new_release() {
    let redis = RedisServer::start().await;
    for change in [Change::Key, Change::Prefix] {
        for releases in [[Old, Interim], [Interim, Old], [Interim, Interim], [Interim, New], [New, Interim]] {
            assert_eq!(second_status(&redis, change, releases).await, 409, "{change:?}, {releases:?}");
        }
    }
}

#[tokio::test]
async fn interim_release_keeps_both_locks_after_a_disconnect_and_leaves_none_after_its_drains() {
    for change in [Change::Key, Change::Prefix] {
        let redis = RedisServer::start().await;
        let interim = Instance::start(&redis, change, Interim);
        drop(interim.running_request().await);
        for release in [Old, New] {
            let other = Instance::start(&redis, change, release);
            other.gate.open_for(1);
            assert_eq!(other.request().end().await, 409, "{change:?}, {release:?}");
        }

        interim.gate.open_for(1);
        for locker in [&interim.old_locker, &interim.new_locker] {
            assert_eq!(locker.drain(secs(60)).await.unfinished(), 0);
        }
        let locks: Vec<String> = redis.command(&["KEYS", "*:42"]).await;
        assert!(locks.is_empty(), "{change:?}: {locks:?}");
    }
}

#[tokio::test]
async fn interim_release_counts_ten_requests_as_ten_under_each_lock_name() {
    for change in [Change::Key, Change::Prefix] {
        let (redis, recorded) = (RedisServer::start().await, Recorded::start());
        let interim = Instance::start(&redis, change, Interim);
        interim.gate.open_for(10);
        for _ in 0..10 {
            assert_eq!(interim.request().end().await, 200);
        }
        let calls = ["ship", "ship-v2"].map(|name| recorded.sum("tower_lock_calls_total", &[("lock", name)]));
        assert_eq!(calls, [10.0; 2], "{change:?}");
    }
}

/// Checks that the old and the new release both get their lock, long before one could expire.
async fn check_both_locks_become_free(redis: &RedisServer, change: Change) {
    for release in [Old, New] {
        let other = Instance::start(redis, change, release);
        other.gate.open_for(1);
        let is_served = async || other.request().end().await == 200;
        eventually(&format!("the lock of {change:?}, {release:?}"), secs(60), is_served).await;
    }
}

#[tokio::test]
async fn interim_release_frees_both_locks_after_a_panic() {
    for change in [Change::Key, Change::Prefix] {
        let redis = RedisServer::start().await;
        let interim = Instance::start(&redis, change, Interim);
        let request = send(&interim.app, service::post("/acme/orders/42?panic"));
        let panic = AssertUnwindSafe(request).catch_unwind().await.expect_err("a panic");
        assert_eq!(panic.downcast_ref(), Some(&"the handler has a bug"), "{change:?}");
        check_both_locks_become_free(&redis, change).await;
    }
}

#[tokio::test]
async fn interim_release_stops_its_handler_when_redis_restarts_and_takes_both_locks_again() {
    for change in [Change::Key, Change::Prefix] {
        let mut redis = RedisServer::start().await;
        let interim = Instance::start(&redis, change, Interim);
        let running = interim.running_request().await;
        redis.restart().await;
        assert_eq!(within("the handler to stop", secs(60), running.end()).await, 500, "{change:?}");
        check_both_locks_become_free(&redis, change).await;

        let running = interim.running_request().await;
        for release in [Old, New] {
            let other = Instance::start(&redis, change, release);
            other.gate.open_for(1);
            assert_eq!(other.request().end().await, 409, "{change:?}, {release:?}");
        }
        interim.gate.open_for(1);
        assert_eq!(running.end().await, 200, "{change:?}");
    }
}
