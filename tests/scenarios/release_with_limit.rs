//! Both release modes with `at_most`: own places refuse no client, and other processes get theirs.

use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::routing::get;
use http::{Request, StatusCode};
use test_support::doubles::key;
use test_support::eventually::{ms, secs};
use test_support::guards::Guards;
use test_support::running::Running;
use tokio::time::{Instant, sleep};
use tower::ServiceExt;
use tower_redis_lock::{LockKey, LockLayer, Locker, ReleaseMode};

pub(crate) fn limited(limit: u8) -> LockKey {
    key("k").at_most(limit.try_into().unwrap())
}

pub(crate) fn app(locker: &Locker, key: &LockKey, mode: ReleaseMode, work: Duration) -> Router {
    let layer = LockLayer::new(locker.clone(), key.clone()).release(mode);
    Router::new().route("/", get(move || sleep(work)).route_layer(layer))
}

pub(crate) async fn send(app: &Router) -> StatusCode {
    app.clone().oneshot(Request::new(Body::empty())).await.unwrap().status()
}

/// Each sends its next request a millisecond after the last response.
pub(crate) fn clients(number: u8, app: &Router) -> Vec<Running<()>> {
    let client = |app: Router| {
        Running::start(async move {
            loop {
                send(&app).await;
                sleep(ms(1)).await;
            }
        })
    };
    (0..number).map(|_| client(app.clone())).collect()
}

pub(crate) async fn longest_wait(locker: &Locker, key: &LockKey, turns: usize) -> Duration {
    let mut longest = ms(0);
    for _ in 0..turns {
        sleep(ms(200)).await;
        let start = Instant::now();
        let _refused = locker.guard_within(key, secs(10)).await;
        longest = longest.max(start.elapsed());
    }
    longest
}
