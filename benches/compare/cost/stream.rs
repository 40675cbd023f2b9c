//! A locked response whose items come from a task: `HeldLocks::stream`, against the same written by hand with a
//! channel, `spawn` and `HeldLocks::run`. The router is called without HTTP, which would hide the difference.

use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::Path;
use axum::{Extension, Router, routing::post};
use futures_util::{StreamExt, stream};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tower::{BoxError, ServiceExt};
use tower_redis_lock::{HeldLocks, LockLayer, OnDisconnect, lock_key};

use crate::contenders::peers::Ours;
use crate::harness::plan::Plan;
use crate::harness::report::{Report, ratio, short};
use crate::harness::rounds::{Contender, interleave, warm_up};
use crate::servers::server::Server;

async fn work(count: u32, items: UnboundedSender<&'static str>) -> Result<(), BoxError> {
    for _ in 0..count {
        items.send("item")?;
        tokio::task::coop::consume_budget().await;
    }
    Ok(())
}

async fn by_hand(locks: HeldLocks, Path(count): Path<u32>) -> (Extension<OnDisconnect>, Body) {
    let (sender, mut items) = unbounded_channel();
    let task = tokio::spawn(async move { locks.run(work(count, sender)).await });
    let items = stream::poll_fn(move |cx| items.poll_recv(cx)).map(Ok);
    let end = stream::once(async {
        task.await???;
        Ok::<_, BoxError>("")
    });
    (Extension(OnDisconnect::Stop), Body::from_stream(items.chain(end)))
}

async fn with_one_call(locks: HeldLocks, Path(count): Path<u32>) -> Body {
    Body::from_stream(locks.stream(|items| work(count, items)))
}

/// Returns the responses per second. They run in a task, as in a server.
async fn run(app: Router, path: String, span: Duration) -> f64 {
    let requests = async move {
        let (start, mut responses) = (Instant::now(), 0.0);
        while start.elapsed() < span {
            let request = http::Request::post(&path).body(Body::empty()).expect("a request");
            let response = app.clone().oneshot(request).await.expect("a response");
            assert!(response.status().is_success());
            response.into_body().into_data_stream().for_each(async |item| drop(item.expect("an item"))).await;
            responses += 1.0;
        }
        responses / start.elapsed().as_secs_f64()
    };
    tokio::spawn(requests).await.expect("a task ends")
}

pub(crate) async fn measure(server: &Server, plan: &Plan, report: &mut Report) {
    let key = |_: &http::request::Parts| lock_key!("stream", fastrand::u64(..));
    let app =
        Router::new().route("/by-hand/{count}", post(by_hand)).route("/ours/{count}", post(with_one_call));
    let app = &app.route_layer(LockLayer::new(Ours::new(server).await.0, key));
    let (span, mut rows) = (plan.span(Duration::from_millis(300)), Vec::new());
    for count in [10, 100_000] {
        let mut contenders = ["ours", "by-hand"]
            .map(|name| Contender::new(name, move || run(app.clone(), format!("/{name}/{count}"), span)));
        warm_up(&contenders).await;
        interleave(&mut contenders, plan.rounds(21)).await;
        let [ours, by_hand] = &contenders;
        let [our_rate, their_rate] = [ours, by_hand].map(|it| short(it.median(|rate| *rate)));
        rows.push(vec![count.to_string(), our_rate, their_rate, ratio(&ours.samples, &by_hand.samples)]);
    }
    let head = ["items", "`stream`, responses per second", "by hand, responses per second", "ratio"];
    report.table("stream", head.map(str::to_owned).into(), rows);
}
