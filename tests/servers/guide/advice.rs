//! Follows short pieces of advice in `reference/troubleshooting.md`, `guide/testing.md` and `guide/redis.md`.

use std::convert::Infallible;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::{Router, body::Body, http::Request, routing::post};
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use test_support::eventually::{eventually, secs, within};
use test_support::lockers::{redis_locker, ttl_and_wait};
use test_support::process::output_of_this_test;
use test_support::redis_server::RedisServer;
use tower::ServiceExt;
use tower_redis_lock::{LockLayer, Locker, RouteKey, lock_key};

/// No lock expires, and no command times out, during a test.
pub(super) fn locker(url: &str) -> Locker {
    redis_locker(url, "p:", ttl_and_wait(secs(600), Duration::ZERO).command_timeout(secs(60)))
}

struct Logger(Mutex<String>);

impl log::Log for Logger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        if record.target().starts_with("tower_redis_lock") {
            self.0.lock().push_str(&format!("{}\n", record.args()));
        }
    }

    fn flush(&self) {}
}

#[tokio::test]
async fn log_feature_of_tracing_sends_refusals_and_losses_to_a_logger_of_the_log_crate() {
    // `tracing` stops using `log` once any test of the process has set a subscriber.
    if let Some(output) = output_of_this_test() {
        return assert!(output.contains("ok. 1 passed"), "{output}");
    }
    static LOGGER: Logger = Logger(Mutex::new(String::new()));
    log::set_logger(&LOGGER).unwrap();
    log::set_max_level(log::LevelFilter::Info);

    let redis = RedisServer::start().await;
    let key = lock_key!("order", 42).unwrap();
    let _guard = locker(&redis.url()).acquire_unsupervised(&key).await.unwrap();
    assert!(locker(&redis.url()).acquire_unsupervised(&key).await.unwrap_err().is_busy());
    redis.command::<()>(&["DEL", "p:order:42"]).await;
    // The caller's thread logs the refusal, and the background task logs the loss.
    for line in ["lock not acquired", "lock lost"] {
        eventually(line, secs(60), async || LOGGER.0.lock().contains(line)).await;
    }
    assert!(tracing_subscriber::fmt::try_init().is_err(), "the guide says that `init` panics");
}

#[tokio::test]
async fn batch_of_10_000_calls_with_100_at_a_time_runs_each_and_leaves_no_lock() {
    let redis = RedisServer::start().await;
    let (locker, runs) = (&locker(&redis.url()), &AtomicUsize::new(0));
    let archive = |id: u32| async move {
        let work = |_held| async { runs.fetch_add(1, Ordering::Relaxed) };
        locker.with_lock_scoped(&lock_key!("order", id).unwrap(), work).await.unwrap();
    };
    stream::iter(0..10_000).for_each_concurrent(100, archive).await;
    assert_eq!(runs.load(Ordering::Relaxed), 10_000);
    assert_eq!(redis.keys("p:order:*").await, []);
}

/// A user's test, with its own runtime, that ends while its handler runs.
#[tokio::main(flavor = "current_thread")]
async fn end_with_request_in_flight(locker: Locker, path: &str, last_step: impl AsyncFnOnce(Locker)) {
    let (started, mut has_started) = tokio::sync::mpsc::unbounded_channel();
    let handler = move || {
        started.send(()).unwrap();
        tokio::time::sleep(secs(2))
    };
    let locks =
        LockLayer::new(locker.clone(), RouteKey::new("order:{id}").unwrap().typed::<String>("id").unwrap());
    let app = Router::new().route("/{id}", post(handler).route_layer(locks));
    tokio::spawn(app.oneshot(Request::post(path).body(Body::empty()).unwrap()));
    within("the handler to start", secs(60), has_started.recv()).await.unwrap();
    last_step(locker).await;
}

#[tokio::test]
async fn test_that_ends_during_a_run_to_end_request_leaves_its_lock_unless_it_drains() {
    let redis = RedisServer::start().await;
    let (first, second) = (locker(&redis.url()), locker(&redis.url()));
    let tests = move || {
        end_with_request_in_flight(first, "/1", async |_| {});
        end_with_request_in_flight(second, "/2", async |locker| {
            locker.drain(Duration::from_secs(60)).await;
        });
    };
    tokio::task::spawn_blocking(tests).await.unwrap();
    assert!(redis.get("p:order:1").await.is_some());
    assert_eq!(redis.get("p:order:2").await, None);
}

#[tokio::test]
async fn flushdb_of_a_cache_repeats_a_finished_job_only_in_the_same_database() {
    let redis = RedisServer::start().await;
    let runs_in = async |database: u8| {
        let locker = locker(&format!("redis://{}/{database}", redis.addr()));
        let work = |_held| async { Ok::<_, Infallible>(()) };
        locker.run_once(&lock_key!("bills").unwrap(), secs(3600), work).await.unwrap().unwrap()
    };
    assert_eq!([runs_in(0).await, runs_in(1).await], [true, true]);
    redis.command::<()>(&["FLUSHDB"]).await;
    assert_eq!([runs_in(0).await, runs_in(1).await], [true, false]);
}
