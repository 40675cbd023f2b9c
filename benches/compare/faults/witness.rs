//! A service under load that records its handlers: one process of the section `failover`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::middleware::from_fn_with_state;
use axum::routing::post;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tower::ServiceExt;
use tower_redis_lock::{LockLayer, Locker, RedisStore, RouteKey};
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use uuid::Uuid;

use crate::contenders::peers::{Ours, Peer, Rslock};
use crate::contenders::reconnecting::{self, Reconnecting};
use crate::harness::processes::{Child, monotonic_now, print_all, wait_for_line, wait_for_start};

/// The time from the start of the load to the event.
pub(crate) const EVENT: Duration = Duration::from_millis(2_500);
/// Matches the locks of the busy keys, with the prefix of their contender, but not their queues.
pub(crate) fn busy_locks(lock: &str) -> &'static str {
    match lock {
        Ours::NAME => "ours:busy-*",
        Rslock::NAME => "rslock:busy-*",
        _ => "handwritten:busy-*",
    }
}

const KEYS: usize = 20;
const AFTER_AN_ERROR: Duration = Duration::from_millis(100);
/// The start of the warning with which the crate delays new work.
const DELAY: &str = "lock store may have been replaced";

/// How long the handlers of a busy key run, and when its clients start.
///
/// Long handlers start 0.5 s apart, the last ones 0.1 s before the event. So each run has locks
/// that a late replica does not know yet.
fn schedule(key: usize) -> (Duration, Duration) {
    let start = EVENT - Duration::from_millis(100 + 500 * (key % 5) as u64);
    match key {
        0..5 => (Duration::from_secs(5), start),
        5..10 => (Duration::from_secs(2), start),
        _ => (Duration::from_millis(50), Duration::ZERO),
    }
}

/// One run of a handler of a busy key. Times are in seconds, on the clock of the machine.
#[derive(Clone, Copy)]
pub(crate) struct Handler {
    pub(crate) key: usize,
    pub(crate) start: f64,
    /// When it was dropped.
    pub(crate) end: f64,
    pub(crate) is_cut_off: bool,
}

/// What one process has seen.
pub(crate) struct Record {
    pub(crate) handlers: Vec<Handler>,
    /// Responses with a 5xx status.
    pub(crate) errors: f64,
    pub(crate) delays: f64,
    /// The longest successful request for a free key, in ms.
    pub(crate) slowest: f64,
}

/// Ends the load of a process, and waits for its handlers. The process stays, and can still release locks.
pub(crate) async fn stop(process: &mut Child) -> Record {
    let [count, errors, delays, slowest] = process.ask().await;
    let mut handlers = Vec::new();
    for _ in 0..count as usize {
        let [key, start, end, is_cut_off] = process.numbers().await;
        handlers.push(Handler { key: key as usize, start, end, is_cut_off: is_cut_off != 0.0 });
    }
    Record { handlers, errors, delays, slowest }
}

/// The process. It asks for a free key after each `pause`, and with `is_busy` for all busy keys too.
pub(crate) async fn run(url: &str, lock: &str, pause: Duration, is_busy: bool) {
    let delays = Arc::new(AtomicU32::new(0));
    let log = tracing_subscriber::registry().with(Delays(Arc::clone(&delays))).with(LevelFilter::WARN);
    tracing::subscriber::set_global_default(log).expect("no other subscriber");

    let (ended, handlers) = unbounded_channel();
    let app = Router::new().route("/{name}", post(handle));
    let locker = (lock == Ours::NAME)
        .then(|| Locker::new(RedisStore::new(url).expect("a valid URL"), "ours:").expect("a locker"));
    let app = match &locker {
        Some(locker) => app.route_layer(LockLayer::new(
            locker.clone(),
            RouteKey::new("{name}").expect("valid").typed::<String>("name").expect("valid"),
        )),
        None if lock == Rslock::NAME => {
            app.route_layer(from_fn_with_state(Rslock::at(url), reconnecting::lock_with_rslock))
        }
        None => app.route_layer(from_fn_with_state(Reconnecting::new(url), reconnecting::lock)),
    };
    let clients = Arc::new(Clients { app: app.with_state(ended), stops: false.into(), errors: 0.into() });

    wait_for_start().await;
    let keys = 0..if is_busy { KEYS } else { 0 };
    let busy: JoinSet<_> = keys.map(|key| Arc::clone(&clients).ask_for_busy_key(key)).collect();
    let free = tokio::spawn(Arc::clone(&clients).ask_for_free_keys(pause));
    wait_for_line().await;
    clients.stops.store(true, Relaxed);
    busy.join_all().await;
    let slowest = free.await.expect("a client ends").as_secs_f64() * 1e3;
    let errors = clients.errors.load(Relaxed);

    // The channel closes when the service and the last handler have been dropped.
    drop(clients);
    print_record(handlers, [errors.into(), delays.load(Relaxed).into(), slowest]).await;
}

/// Answers [`stop`] when all senders of `handlers` have been dropped, and then keeps the process alive.
pub(crate) async fn print_record(
    mut handlers: UnboundedReceiver<Handler>,
    [errors, delays, slowest]: [f64; 3],
) {
    let mut all = Vec::new();
    while let Some(handler) = handlers.recv().await {
        all.push(handler);
    }
    print_all([all.len() as f64, errors, delays, slowest]);
    for Handler { key, start, end, is_cut_off } in all {
        print_all([key as f64, start, end, is_cut_off.into()]);
    }
    wait_for_line().await;
}

async fn handle(State(ended): State<UnboundedSender<Handler>>, Path(name): Path<String>) {
    let Some(key) = name.strip_prefix("busy-") else { return };
    let key = key.parse().expect("a number");
    let mut running = Running::start(key, ended);
    sleep(schedule(key).0).await;
    running.finish();
}

/// Reports a handler when it is dropped, whether it has finished or was stopped.
pub(crate) struct Running {
    handler: Handler,
    ended: UnboundedSender<Handler>,
}

impl Running {
    pub(crate) fn start(key: usize, ended: UnboundedSender<Handler>) -> Self {
        let start = monotonic_now().as_secs_f64();
        Self { handler: Handler { key, start, end: start, is_cut_off: true }, ended }
    }

    fn finish(&mut self) {
        self.handler.is_cut_off = false;
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let handler = Handler { end: monotonic_now().as_secs_f64(), ..self.handler };
        self.ended.send(handler).expect("the process waits for all handlers");
    }
}

struct Clients {
    app: Router,
    stops: AtomicBool,
    errors: AtomicU32,
}

impl Clients {
    async fn send(&self, name: &str) -> StatusCode {
        let request = Request::post(format!("/{name}")).body(Body::empty()).expect("a request");
        let Ok(response) = self.app.clone().oneshot(request).await;
        let status = response.status();
        assert!(status.is_server_error() || matches!(status.as_u16(), 200 | 409), "unexpected {status}");
        self.errors.fetch_add(status.is_server_error().into(), Relaxed);
        status
    }

    async fn ask_for_busy_key(self: Arc<Self>, key: usize) {
        sleep(schedule(key).1).await;
        while !self.stops.load(Relaxed) {
            if self.send(&format!("busy-{key}")).await.is_server_error() {
                sleep(AFTER_AN_ERROR).await;
            }
        }
    }

    /// Returns the longest time of a successful request. It shows a delay without relying on the log.
    async fn ask_for_free_keys(self: Arc<Self>, pause: Duration) -> Duration {
        let mut slowest = Duration::ZERO;
        while !self.stops.load(Relaxed) {
            let sent = Instant::now();
            if self.send(&format!("free-{}", Uuid::new_v4())).await.is_success() {
                slowest = slowest.max(sent.elapsed());
            }
            sleep(pause).await;
        }
        slowest
    }
}

/// Counts the warnings that begin with [`DELAY`].
struct Delays(Arc<AtomicU32>);

impl<S: Subscriber> Layer<S> for Delays {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        event.record(&mut |field: &Field, value: &dyn std::fmt::Debug| {
            if field.name() == "message" && format!("{value:?}").starts_with(DELAY) {
                self.0.fetch_add(1, Relaxed);
            }
        });
    }
}
