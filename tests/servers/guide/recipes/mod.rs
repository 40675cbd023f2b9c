//! Runs the code of the guide's recipes through restarts, disconnects, panics and drains.
//!
//! Recipes that need actix-web or a database are in `tests/recipes`.
//! `test_support::recipe!` includes the code of a page.

mod manual_runs;
mod archive;
mod authorization;
mod bids;
mod cache;
mod chat;
mod colours;
mod consumer;
mod cooldown;
mod debug_locks;
mod errors;
mod export;
mod extractors;
mod file_server;
mod handler;
mod how_work_ends;
mod hyper_upload;
mod import;
mod kept_lock;
mod key_function;
mod last_scrape;
mod leader;
mod max_waiters;
mod migration;
mod nightly;
mod other_process;
mod partial_upload;
mod payment;
mod pool;
mod run_once;
mod semaphore;
mod single_flight;
mod stack;
mod stalled_upload;
mod stopped_early;
mod stopped_work;
mod stream;
mod tenants;
mod two_servers;
mod wrapped_body;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::Router;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use parking_lot::Mutex;
use test_support::eventually::{eventually, secs, within};
use test_support::http::{Answer, HttpClient, Version};
use test_support::lockers::{builder_on, tolerant};
use test_support::raw_http::RawRequest;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tower_redis_lock::{Clock, KeeperMode, Locker, MemoryStore, RedisStore};

const MINUTE: Duration = Duration::from_mins(1);

/// A time of the day on which the tests of jobs begin. Hours from 24 on are those of later days.
fn at(hour: u64, minute: u64) -> SystemTime {
    UNIX_EPOCH + secs(((20_000 * 24 + hour) * 60 + minute) * 60)
}

/// The instances of a service, in paused time.
struct Service {
    clock: Clock,
    store: MemoryStore,
    started: (SystemTime, tokio::time::Instant),
}

impl Service {
    fn starting_at(time: SystemTime) -> Self {
        let clock = Clock::tokio_at(time);
        let store = MemoryStore::with_clock(clock.clone());
        Self { clock, store, started: (time, tokio::time::Instant::now()) }
    }

    fn instance(&self) -> Locker {
        let builder = Locker::builder(self.store.clone(), "shop:").clock(self.clock.clone());
        builder.keeper(KeeperMode::Task).build().unwrap()
    }

    async fn sleep_until(&self, time: SystemTime) {
        tokio::time::sleep_until(self.started.1 + time.duration_since(self.started.0).unwrap()).await;
    }
}

/// The instances of a service on a real Redis, with a clock that the test can move forward. Redis
/// keeps its own time, so a key that disappears meanwhile was released, and has not expired.
struct FastForward {
    redis: RedisServer,
    clock: Clock,
}

impl FastForward {
    async fn starting_at(time: SystemTime) -> Self {
        Self { redis: RedisServer::start().await, clock: Clock::tokio_at(time) }
    }

    fn instance(&self) -> Locker {
        // The timeout allows for many steps of `skip`, and the TTL outlasts the test.
        let settings = tolerant().ttl(10 * MINUTE).command_timeout(3 * MINUTE);
        let builder = builder_on(RedisStore::new(&self.redis.url()).unwrap(), "shop:", settings);
        builder.clock(self.clock.clone()).keeper(KeeperMode::Task).build().unwrap()
    }

    /// Moves tokio's clock in steps of a second. A round trip after each step lets renewals finish.
    async fn skip(&self, duration: Duration) {
        let mut connection = self.redis.connection().await;
        for _ in 0..duration.as_secs() {
            tokio::time::pause();
            tokio::time::advance(secs(1)).await;
            tokio::time::resume();
            redis::cmd("PING").exec_async(&mut connection).await.unwrap();
        }
    }

    /// Checks that work that has just started, and hangs, holds `key` for about `limit`, and then leaves
    /// it to expire.
    async fn check_stopped_after(&self, limit: Duration, key: &str) {
        self.skip(limit / 2).await;
        assert!(self.redis.get(key).await.is_some(), "{key} was released early");
        self.skip(limit / 2).await;
        self.skip(secs(5)).await;
        // A renewal would replace this expiry, and a release would remove it.
        let () = self.redis.command(&["EXPIRE", key, "7200"]).await;
        self.skip(4 * MINUTE).await;
        assert!(self.redis.pttl(key).await > 3_600_000, "{key} was renewed or released");
    }
}

/// How the user's code in a recipe ends.
#[derive(Clone, Copy, Debug)]
enum End {
    Success,
    Error,
    Panic,
}

/// Stands for the user's code in a recipe: each run waits until the test ends it.
struct Work {
    started: AtomicUsize,
    ends: mpsc::UnboundedSender<End>,
    next_end: tokio::sync::Mutex<mpsc::UnboundedReceiver<End>>,
}

thread_local! {
    /// A recipe has no parameter for it. Each test has one thread, which runs all its tasks.
    static WORK: Arc<Work> = {
        let (ends, next_end) = mpsc::unbounded_channel();
        Arc::new(Work { started: AtomicUsize::new(0), ends, next_end: next_end.into() })
    };
}

impl Work {
    async fn run() -> std::io::Result<()> {
        let work = WORK.with(Arc::clone);
        work.started.fetch_add(1, SeqCst);
        let end = work.next_end.lock().await.recv().await;
        match end.unwrap() {
            End::Success => Ok(()),
            End::Error => Err(std::io::Error::other("the work has failed")),
            // Without the panic hook, whose backtrace can block the thread until commands time out.
            End::Panic => std::panic::resume_unwind(Box::new("a record is broken")),
        }
    }

    /// Ends the oldest run, or the next one if none has started.
    fn end(end: End) {
        WORK.with(|work| work.ends.send(end).unwrap());
    }

    fn started() -> usize {
        WORK.with(|work| work.started.load(SeqCst))
    }

    /// How many runs have neither ended nor been dropped.
    fn unfinished() -> usize {
        WORK.with(Arc::strong_count) - 1
    }

    async fn until_started(runs: usize) {
        eventually("the work to start", secs(60), async || Self::started() >= runs).await;
    }
}

/// A server on a port of its own.
struct Server {
    address: SocketAddr,
    http: HttpClient,
    /// Cancelled when the server has ended or dropped its latest request.
    latest: Arc<Mutex<CancellationToken>>,
    _serving: Running<()>,
}

impl Server {
    async fn start(app: Router) -> Self {
        let latest = Arc::<Mutex<CancellationToken>>::default();
        let shared = Arc::clone(&latest);
        let app = app.layer(from_fn(move |request: Request, next: Next| {
            let ended = CancellationToken::new();
            *shared.lock() = ended.clone();
            async move {
                let _ended = ended.drop_guard();
                next.run(request).await
            }
        }));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let serving = Running::start(async move { axum::serve(listener, app).await.unwrap() });
        Self { address, http: HttpClient::new(address, Version::H1), latest, _serving: serving }
    }

    /// Sends a request, and waits until its work has started.
    async fn begin(&self, path: &'static str) -> Running<Answer> {
        let (http, before) = (self.http.clone(), Work::started());
        let request = Running::start(async move { http.post(path).await });
        Work::until_started(before + 1).await;
        request
    }

    /// Disconnects during the work of a request, and waits until the server has noticed it.
    async fn disconnect_during(&self, path: &str) {
        let before = Work::started();
        let request = RawRequest::send(self.address, "POST", path).await;
        Work::until_started(before + 1).await;
        request.hang_up();
        let ended = self.latest.lock().clone();
        within("the server to drop the request", secs(60), ended.cancelled()).await;
    }

    /// Repeats a request while it is refused with `Retry-After`, as a client should. Gives up before
    /// the TTL, so that a leftover lock fails the test.
    async fn retry(&self, path: &str) -> Answer {
        let repeat = async {
            loop {
                let answer = self.http.post(path).await;
                if answer.header("retry-after").is_none() {
                    return answer;
                }
                tokio::time::sleep(secs(1) / 20).await;
            }
        };
        within("a request that is not refused", secs(20), repeat).await
    }
}
