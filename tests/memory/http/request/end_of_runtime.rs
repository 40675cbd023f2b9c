//! A runtime ends, as at the exit of a process, under work that the crate has promised to finish.
//!
//! The test outlives the runtime, so a release that would race the exit always arrives.

use std::future::pending;
use std::thread::sleep;

use axum::body::Body;
use axum::extract::Request;
use axum::{Router, routing::post};
use test_support::doubles::gate::Gate;
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use tokio::runtime::{Builder, Runtime};
use tokio::task::{JoinHandle, yield_now};
use tower::ServiceExt;
use tower_redis_lock::telemetry::names::{HELD, LOST};
use tower_redis_lock::{HeldLock, LockLayer, LockSettings, Locker, MemoryStore, OnDisconnect, OnLost};

fn one_thread() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

struct Process {
    runtime: Runtime,
    store: MemoryStore,
    locker: Locker,
    commit: Gate,
}

impl Process {
    fn new(runtime: Runtime, on_lost: OnLost, ttl: u64) -> Self {
        let store = MemoryStore::new();
        let settings = LockSettings::builder().ttl(secs(ttl)).command_timeout(ms(50)).on_lost(on_lost);
        let locker =
            Locker::builder(store.clone(), "p:").settings(settings.build().unwrap()).build().unwrap();
        Self { runtime, store, locker, commit: Gate::new() }
    }

    fn layer(&self, name: &str, on_disconnect: OnDisconnect) -> LockLayer {
        LockLayer::new(self.locker.clone(), key(name)).on_disconnect(on_disconnect)
    }

    fn app(&self, on_disconnect: OnDisconnect) -> Router {
        let commit = self.commit.clone();
        Router::new()
            .route("/", post(async move || commit.pass().await))
            .layer(self.layer("k", on_disconnect))
    }

    /// Returns when `work` is in the middle of its commit.
    fn begin(&self, work: impl Future + Send + 'static) -> JoinHandle<()> {
        let task = self.runtime.spawn(async { drop(work.await) });
        self.runtime.block_on(self.commit.until_started(1));
        task
    }

    /// Ends the runtime, and returns how many locks are left once no release is pending.
    fn exit(self) -> usize {
        drop(self.runtime);
        assert_eq!(one_thread().block_on(self.locker.drain(secs(10))).unfinished(), 0);
        assert!(self.locker.inspect().held().is_empty());
        self.store.len()
    }
}

fn send(app: Router) -> impl Future + Send + 'static {
    app.oneshot(Request::post("/").body(Body::empty()).unwrap())
}

#[test]
fn runtime_shutdown_does_not_release_the_lock_of_an_unfinished_run_to_end_handler() {
    for round in 0..60 {
        let runtime = if round % 2 == 0 { one_thread() } else { Runtime::new().unwrap() };
        let process = Process::new(runtime, OnLost::Abort, 300);
        let request = process.begin(send(process.app(OnDisconnect::RunToEnd)));
        if round % 3 > 0 {
            request.abort();
        }
        for _ in 0..fastrand::u8(..3) {
            process.runtime.block_on(yield_now());
        }
        assert_eq!(process.exit(), 1, "round {round}");
    }
}

#[test]
fn lock_left_unreleased_at_runtime_shutdown_is_logged_no_longer_counted_as_held_and_expires() {
    let (recorded, log) = (Recorded::start(), Logged::start());
    let process = Process::new(one_thread(), OnLost::Abort, 5);
    process.begin(send(process.app(OnDisconnect::RunToEnd))).abort();
    let Process { runtime, locker, .. } = process;
    drop(runtime);
    let [line] = &log.lines_with("serve_until")[..] else { panic!("{}", log.text()) };
    assert!(line.contains("WARN") && line.contains("key="), "{line}");
    assert_eq!(
        (recorded.sum(HELD, &[]), recorded.sum(LOST, &[]), recorded.releases("skipped")),
        (0.0, 0.0, 1.0)
    );
    assert_eq!(recorded.sum("tower_lock_handlers_detached_total", &[("outcome", "abandoned")]), 1.0);
    drop(one_thread().block_on(locker.guard_within(&key("k"), secs(20))).unwrap());
}

#[test]
fn runtime_shutdown_releases_none_of_the_nested_locks_of_an_unfinished_handler() {
    let process = Process::new(one_thread(), OnLost::Abort, 300);
    let (locker, commit) = (process.locker.clone(), process.commit.clone());
    let handler = async move || locker.with_lock_scoped(&key("own"), |_| commit.pass()).await.unwrap();
    let app = Router::new()
        .route("/", post(handler))
        .layer(process.layer("inner", OnDisconnect::Stop))
        .layer(process.layer("k", OnDisconnect::RunToEnd))
        .layer(process.layer("outer", OnDisconnect::Stop));
    process.begin(send(app));
    assert_eq!(process.exit(), 4);
}

#[test]
fn lock_of_an_unfinished_handler_is_not_released_when_its_blocking_task_ends() {
    let process = Process::new(one_thread(), OnLost::Abort, 300);
    let commit = process.commit.clone();
    let handler = async move |lock: HeldLock| {
        let kept = lock.clone();
        tokio::task::spawn_blocking(move || {
            sleep(ms(50));
            drop(kept);
        });
        commit.pass().await;
    };
    process.begin(send(
        Router::new().route("/", post(handler)).layer(process.layer("k", OnDisconnect::RunToEnd)),
    ));
    assert_eq!(process.exit(), 1);
}

#[test]
fn handler_that_outlasts_a_drain_and_its_runtime_leaves_its_lock_to_expire() {
    for on_lost in [OnLost::Abort, OnLost::Notify] {
        let process = Process::new(one_thread(), on_lost, 300);
        process.begin(send(process.app(OnDisconnect::RunToEnd))).abort();
        process.runtime.block_on(process.locker.drain(ms(1)));
        assert_eq!(process.exit(), 1, "{on_lost:?}");
    }
}

#[test]
fn runtime_shutdown_leaves_no_lock_of_a_finished_or_cancellable_handler() {
    let process = Process::new(one_thread(), OnLost::Abort, 300);
    process.begin(send(process.app(OnDisconnect::RunToEnd))).abort();
    process.commit.open_for(1);
    process.runtime.block_on(eventually("the release", secs(10), async || process.store.is_empty()));
    process.begin(send(process.app(OnDisconnect::Stop)));
    assert_eq!(process.exit(), 0);
}

#[test]
fn request_that_is_dropped_outside_its_runtime_runs_on_there() {
    let process = Process::new(one_thread(), OnLost::Abort, 300);
    let mut request = Box::pin(send(process.app(OnDisconnect::RunToEnd)));
    process.runtime.block_on(async {
        tokio::select! {
            _ = &mut request => panic!("the gate is closed"),
            () = process.commit.until_started(1) => {}
        }
    });
    drop(request);
    assert_eq!(process.store.len(), 1);
    process.commit.open_for(1);
    process.runtime.block_on(eventually("the release", secs(10), async || process.store.is_empty()));
    assert_eq!(process.exit(), 0);
}

#[test]
fn runtime_shutdown_does_not_release_the_lock_of_an_unfinished_background_cache_fill() {
    let process = Process::new(one_thread(), OnLost::Abort, 300);
    let (locker, commit) = (process.locker.clone(), process.commit.clone());
    let fill = |_| async move {
        commit.pass().await;
        pending::<Result<(), ()>>().await
    };
    process.begin(async move { locker.single_flight(&key("k"), async || Ok(None), fill).await });
    assert_eq!(process.exit(), 1);
}

#[test]
fn runtime_shutdown_does_not_release_a_lock_whose_handles_were_moved_into_tasks() {
    for round in 0..20 {
        let runtime = if round % 2 == 0 { one_thread() } else { Runtime::new().unwrap() };
        let process = Process::new(runtime, OnLost::Abort, 60);
        let handler = async move |lock: HeldLock| {
            for _ in 0..2 {
                let handle = lock.clone();
                tokio::spawn(async move {
                    pending::<()>().await;
                    drop(handle);
                });
            }
        };
        let app = Router::new().route("/", post(handler)).layer(process.layer("k", OnDisconnect::RunToEnd));
        process.runtime.block_on(send(app));
        assert_eq!(process.exit(), 1, "round {round}");
    }
}
