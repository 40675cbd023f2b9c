//! How long a busy service needs to serve all requests again, after a short stall of Redis.

use std::num::NonZeroU8;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use futures_util::future::{join, join_all};
use tokio::net::TcpSocket;
use tokio::time::{Instant, sleep};
use tower_redis_lock::{LockLayer, Locker, RedisStore, RouteKey};

use crate::contenders::builds::Build;
use crate::contenders::peers::{Handwritten, Ours, Peer, Rslock, poll_pause};
use crate::contenders::reconnecting;
use crate::harness::fixed_rate;
use crate::harness::plan::Plan;
use crate::harness::processes::{Child, answer_each};
use crate::harness::report::Report;
use crate::harness::rounds::{Contender, interleave, quantile};
use crate::servers::server::Server;

const INSTANCES: usize = 4;
const WORK: Duration = Duration::from_millis(5);
const MAX_WAIT: Duration = Duration::from_secs(1);
const PLACES: NonZeroU8 = NonZeroU8::new(50).unwrap();
const BEFORE_STALL: Duration = Duration::from_secs(1);
const AFTER_STALL: Duration = Duration::from_secs(7);
/// A request counts as served if it gets 200 within this time.
const SERVED_WITHIN: Duration = Duration::from_millis(300);
/// A service has recovered only if it serves all requests for at least this long.
const STABLE_FOR: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
enum Keys {
    Free,
    /// This many keys take turns.
    Repeated(u32),
    /// This many semaphores take turns.
    Semaphores(u32),
}

struct Case {
    name: &'static str,
    keys: Keys,
    rate: u32,
    stall: Duration,
}

const SHORT: Duration = Duration::from_millis(800);
const CASES: [Case; 5] = [
    Case { name: "free keys", keys: Keys::Free, rate: 6_000, stall: SHORT },
    Case { name: "199 keys", keys: Keys::Repeated(199), rate: 4_000, stall: SHORT },
    Case { name: "199 keys", keys: Keys::Repeated(199), rate: 6_000, stall: SHORT },
    Case { name: "999 keys", keys: Keys::Repeated(999), rate: 6_000, stall: SHORT },
    Case { name: "199 semaphores", keys: Keys::Semaphores(199), rate: 2_000, stall: Duration::from_secs(3) },
];

impl Keys {
    fn path(self, lock: &str, number: u32) -> String {
        match self {
            Self::Free => format!("/lock/{number}"),
            Self::Repeated(keys) => format!("/lock/{}", number % keys),
            Self::Semaphores(keys) if lock.starts_with(Ours::NAME) => format!("/semaphore/{}", number % keys),
            // The other locks have no semaphore, so each request waits for a random place.
            Self::Semaphores(keys) => format!("/lock/{}-{}", number % keys, fastrand::u8(..PLACES.get())),
        }
    }
}

struct Sample {
    /// Seconds from the end of the stall to the last request that was not served. Infinite if the
    /// service has not recovered.
    recovery: f64,
    /// The requests that did not get 200.
    failed: f64,
}

pub(crate) async fn measure(plan: &Plan, report: &mut Report) {
    let (locks, mut rows) =
        (Build::all(&[Ours::NAME, Ours::WITHOUT_QUEUE, Handwritten::NAME, Rslock::NAME]), Vec::new());
    for case in &CASES {
        let mut contenders: Vec<_> =
            locks.iter().map(|lock| Contender::new(lock.name, move || run(case, lock))).collect();
        interleave(&mut contenders, plan.samples(3)).await;
        for contender in &contenders {
            let seconds = |share| match quantile(contender.each(|sample| sample.recovery), share) {
                f64::INFINITY => "not recovered".to_owned(),
                seconds => format!("{seconds:.1}"),
            };
            rows.push(vec![
                case.name.to_owned(),
                case.rate.to_string(),
                format!("{:.1}", case.stall.as_secs_f64()),
                contender.name.to_owned(),
                seconds(0.5),
                seconds(1.0),
                format!("{:.0}", contender.median(|sample| sample.failed)),
            ]);
        }
    }
    let head = [
        "load",
        "requests per second",
        "stall, s",
        "lock",
        "all served again, s",
        "worst round, s",
        "failed requests",
    ];
    report.table("recovery", head.map(str::to_owned).into(), rows);
}

async fn run(case: &Case, build: &Build) -> Sample {
    let server = Server::start().await;
    let url = server.url();
    let mut instances = join_all((0..INSTANCES).map(|_| build.start(&["env"], "recovering", &url))).await;
    let ports = join_all(instances.iter_mut().map(Child::ask)).await;
    let ports: Vec<_> = ports.into_iter().map(|[port]| port as u16).collect();

    let span = BEFORE_STALL + case.stall + AFTER_STALL;
    let load = fixed_rate::send(&ports, case.rate, span, |number| case.keys.path(build.lock, number));
    let stall = async {
        sleep(BEFORE_STALL).await;
        server.pause();
        sleep(case.stall).await;
        server.resume();
        Instant::now()
    };
    let (answers, resumed) = join(load, stall).await;
    let unserved = answers.iter().filter(|answer| !answer.is_ok || answer.took >= SERVED_WITHIN);
    let recovery =
        unserved.map(|answer| answer.sent.saturating_duration_since(resumed)).max().unwrap_or_default();
    Sample {
        recovery: if recovery + STABLE_FOR > AFTER_STALL { f64::INFINITY } else { recovery.as_secs_f64() },
        failed: answers.iter().filter(|answer| !answer.is_ok).count() as f64,
    }
}

/// Waits for each reply of Redis. The middleware in `reconnecting` gives up after 0.5 s, so a stall
/// would leave its keys locked for a TTL, and hide the effect of the load.
async fn lock_by_hand(
    State(locks): State<Handwritten>,
    Path(name): Path<String>,
    request: Request,
    next: Next,
) -> Response {
    let (key, end) = (locks.key(&name), Instant::now() + MAX_WAIT);
    let token = loop {
        match locks.try_acquire(&key).await {
            Some(token) => break token,
            None if Instant::now() >= end => return StatusCode::CONFLICT.into_response(),
            None => sleep(poll_pause()).await,
        }
    };
    let response = next.run(request).await;
    locks.release(&key, &token).await;
    response
}

/// One instance of the service. Prints its port on request.
pub(crate) async fn serve(url: &str, lock: &str) {
    let handler = post(async || sleep(WORK).await);
    let route = "/lock/{name}";
    let app = match lock {
        Ours::NAME | Ours::WITHOUT_QUEUE => {
            let store = RedisStore::new(url).expect("a valid URL");
            let store = if lock == Ours::WITHOUT_QUEUE { store.without_queue() } else { store };
            let locker = Locker::new(store, "ours:").expect("a locker");
            let layer = LockLayer::new(
                locker,
                RouteKey::new("{name}").expect("valid").typed::<String>("name").expect("valid"),
            );
            Router::new()
                .route(route, handler.clone().route_layer(layer.clone()))
                .route("/semaphore/{name}", handler.route_layer(layer.at_most(PLACES)))
        }
        Rslock::NAME => Router::new().route(
            route,
            handler.route_layer(from_fn_with_state(Rslock::at(url), reconnecting::lock_with_rslock)),
        ),
        _ => Router::new().route(
            route,
            handler.route_layer(from_fn_with_state(Handwritten::without_delay(url).await, lock_by_hand)),
        ),
    };
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
    // A client whose connection does not fit into the backlog tries again only after a second.
    let listener = socket.listen(4096).expect("the socket listens");
    let port = listener.local_addr().expect("an address").port();
    tokio::select! {
        served = axum::serve(listener, app) => served.expect("the server runs"),
        () = answer_each(async || [f64::from(port)]) => {}
    }
}
