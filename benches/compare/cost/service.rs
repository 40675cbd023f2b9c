//! An axum server over loopback: without a lock, with other locks, and with the layer.

use std::time::Duration;

use axum::Router;
use axum::body::{Body, HttpBody, to_bytes};
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tower_redis_lock::telemetry::prometheus::upkeep;
use tower_redis_lock::{LockLayer, Locker, ReleaseMode, RouteKey};

use crate::contenders::builds::Build;
use crate::contenders::peers::{Handwritten, Ours, Peer, Rslock};
use crate::harness::load::Load;
use crate::harness::plan::Plan;
use crate::harness::processes::{Child, answer_each};
use crate::harness::report::{Report, ratio, short};
use crate::harness::rounds::{Contender, interleave};
use crate::servers::server::{Server, own_cpu};

const NO_LOCK: &str = "none";
pub(crate) const WITHOUT_DELAY: &str = "hand-written, TCP_NODELAY";
pub(crate) const BACKGROUND: &str = "ours, Background";
/// The delay that stands for the way to Redis on another machine.
const ONE_WAY: Duration = Duration::from_micros(500);

const ROUTE: &str = "/orders/{id}/ship";
const LOADS: [Load; 5] = [
    Load { connections: 1, rate: None },
    Load { connections: 4, rate: None },
    Load { connections: 16, rate: None },
    Load { connections: 64, rate: None },
    Load { connections: 64, rate: Some(4_000) },
];

async fn ship(Path(id): Path<String>, body: Body) -> String {
    if !body.is_end_stream() {
        to_bytes(body, usize::MAX).await.expect("a complete body");
    }
    format!("order {id} shipped")
}

async fn lock_by_hand(
    State(locks): State<Handwritten>,
    Path(id): Path<String>,
    request: Request,
    next: Next,
) -> Response {
    let key = format!("handwritten:order:{id}");
    let Some(token) = locks.try_acquire(&key).await else {
        return StatusCode::CONFLICT.into_response();
    };
    let response = next.run(request).await;
    locks.release(&key, &token).await;
    response
}

async fn lock_with_rslock(
    State(locks): State<Rslock>,
    Path(id): Path<String>,
    request: Request,
    next: Next,
) -> Response {
    let key = format!("rslock:order:{id}");
    let held = locks.acquire(&key).await;
    let response = next.run(request).await;
    locks.release(&key, held).await;
    response
}

/// The server process: answers each line on its standard input with its port and its CPU time in µs.
pub(crate) async fn serve(url: &str, variant: &str) {
    let recorder =
        tower_redis_lock::with_buckets!(PrometheusBuilder::new()).expect("buckets").build_recorder();
    tokio::spawn(upkeep(recorder.handle()));
    metrics::set_global_recorder(recorder).expect("no other recorder");

    let app = Router::new().route(ROUTE, post(ship));
    let app = match variant {
        NO_LOCK => app,
        WITHOUT_DELAY => {
            let locks = Handwritten::without_delay(url).await;
            app.route_layer(from_fn_with_state(locks, lock_by_hand))
        }
        Rslock::NAME => app.route_layer(from_fn_with_state(Rslock::at(url), lock_with_rslock)),
        _ => {
            let locker = if variant == Ours::POOL {
                Locker::new(Ours::pooled(url), "ours:").expect("a locker")
            } else {
                Ours::at(url).await.0
            };
            let locks = LockLayer::new(
                locker,
                RouteKey::new("order:{id}").expect("valid").typed::<String>("id").expect("valid"),
            );
            app.route_layer(match variant {
                BACKGROUND => locks.release(ReleaseMode::Background),
                _ => locks,
            })
        }
    };
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let port = listener.local_addr().expect("an address").port();
    tokio::spawn(async move { axum::serve(listener, app).await });
    answer_each(async || [f64::from(port), own_cpu().as_secs_f64() * 1e6]).await;
}

/// A server process.
struct Service(Mutex<Child>);

#[derive(Debug)]
struct Sample {
    per_second: f64,
    /// CPU time of the server process for each request, in µs.
    cpu: f64,
    /// In µs.
    p50: f64,
    p99: f64,
}

impl Service {
    /// The load comes from a third process.
    async fn run(&self, load: Load, span: Duration) -> Sample {
        let mut service = self.0.lock().await;
        let [port, before] = service.ask().await;
        let (address, span) = (format!("127.0.0.1:{port}"), span.as_millis().to_string());
        let mut clients = Child::start(&["load", &address, &span, &load.argument()]).await;
        let [requests, per_second, p50, p99] = clients.ask().await;
        let [_, after] = service.ask().await;
        Sample { per_second, cpu: (after - before) / requests, p50, p99 }
    }
}

pub(crate) async fn measure(server: &Server, plan: &Plan, report: &mut Report) {
    for (kind, scheme, port) in server.kinds() {
        let is_plain = scheme == "redis";
        let locks = &[NO_LOCK, WITHOUT_DELAY, Ours::NAME, BACKGROUND, Ours::POOL, Rslock::NAME]
            [..if is_plain { 6 } else { 4 }];
        let loads = &LOADS[..if is_plain { 5 } else { 4 }];
        compare(
            &format!("service {kind}"),
            &format!("{scheme}://127.0.0.1:{port}/"),
            loads,
            locks,
            plan,
            report,
        )
        .await;

        let mut network =
            Child::start(&["network", &format!("127.0.0.1:{port}"), "0", &ONE_WAY.as_micros().to_string()])
                .await;
        let [port] = network.ask().await;
        compare(
            &format!("network {kind}"),
            &format!("{scheme}://127.0.0.1:{port}/"),
            &[LOADS[0], LOADS[2]],
            locks,
            plan,
            report,
        )
        .await;
    }
}

/// The first of `locks` is none, and the second is the reference.
async fn compare(
    table: &str,
    url: &str,
    loads: &[Load],
    locks: &[&'static str],
    plan: &Plan,
    report: &mut Report,
) {
    let mut services = Vec::new();
    for build in Build::all(locks) {
        services.push((build.name, Service(Mutex::new(build.start(&["env"], "service", url).await))));
    }
    // Short, because the speed of a machine can change within seconds.
    let span = plan.span(Duration::from_millis(200));
    let mut rows = Vec::new();
    for &load in loads {
        let contender = |(lock, service)| Contender::new(lock, move || Service::run(service, load, span));
        let mut contenders: Vec<_> =
            services.iter().map(|(lock, service)| (*lock, service)).map(contender).collect();
        interleave(&mut contenders, plan.rounds(25)).await;
        let (unlocked, theirs) = (contenders[0].median(|sample| sample.p50), &contenders[1]);
        for (number, contender) in contenders.iter().enumerate() {
            let median = |value: fn(&Sample) -> f64| contender.median(value);
            let medians = [median(|s| s.per_second), median(|s| s.cpu), median(|s| s.p50), median(|s| s.p99)];
            let compared = |value: &dyn Fn(&Sample) -> f64| match number {
                0 | 1 => String::new(),
                _ => ratio(&contender.each(value), &theirs.each(value)),
            };
            let mut row = row(load, contender.name, medians);
            row.extend([compared(&|s| s.per_second), compared(&|s| s.p50 - unlocked)]);
            rows.push(row);
        }
    }
    let head = [
        "connections",
        "lock",
        "requests per second",
        "CPU time, µs",
        "p50, µs",
        "p99, µs",
        "throughput ratio",
        "ratio of added p50",
    ];
    report.table(table, head.map(str::to_owned).into(), rows);
}

fn row(load: Load, lock: &str, [per_second, cpu, p50, p99]: [f64; 4]) -> Vec<String> {
    let load = match load.rate {
        Some(rate) => format!("{}, {rate} requests per second", load.connections),
        None => load.connections.to_string(),
    };
    vec![load, lock.to_owned(), short(per_second), short(cpu), short(p50), short(p99)]
}
