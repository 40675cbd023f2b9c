//! Layers with a limit: several requests with the same key run at a time.

use std::convert::Infallible;
use std::num::NonZeroU8;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream;
use http::header::RETRY_AFTER;
use http::{Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use test_support::doubles::gate::Gate;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::running::{Running, ends};
use test_support::service::{TestBody, by_path, done, post, send};
use tokio::time::sleep;
use tower::util::ServiceFn;
use tower::{Layer, ServiceBuilder, ServiceExt, service_fn};
use tower_redis_lock::{KeyError, LockKey, LockLayer, Rejection};

const TWO: NonZeroU8 = NonZeroU8::new(2).unwrap();

type HandlerFuture = std::pin::Pin<Box<dyn Future<Output = Result<Response<TestBody>, Infallible>> + Send>>;

/// A handler that waits at the gate.
fn handler(
    gate: &Gate,
) -> ServiceFn<impl FnMut(Request<TestBody>) -> HandlerFuture + Clone + Send + 'static> {
    let gate = gate.clone();
    service_fn(move |_request| {
        let gate = gate.clone();
        Box::pin(async move {
            gate.pass().await;
            done()
        }) as HandlerFuture
    })
}

#[tokio::test(start_paused = true)]
async fn request_beyond_the_limit_gets_429_and_other_keys_are_not_limited() {
    let (store, recorded, gate) = (ScriptedStore::new(), Recorded::start(), Gate::new());
    let layer = LockLayer::new(locker(store, quick()), by_path).at_most(TWO);
    let service = layer.layer(handler(&gate));
    let requests = async {
        gate.until_started(2).await;
        let refused = send(&service, post("/k")).await;
        assert_eq!(refused.status, StatusCode::TOO_MANY_REQUESTS);
        assert!(matches!(refused.rejection, Some(Rejection::LimitReached { .. })), "{refused:?}");
        assert_eq!(refused.headers[RETRY_AFTER], "1");
        gate.open_for(3);
        assert_eq!(send(&service, post("/other")).await.status, StatusCode::OK);
    };
    let (first, second, ()) = tokio::join!(send(&service, post("/k")), send(&service, post("/k")), requests);
    assert_eq!([first.status, second.status], [StatusCode::OK; 2]);
    assert_eq!(recorded.sum("tower_lock_rejections_total", &[("status", "429")]), 1.0);
    recorded.check_settled(4).await;
}

#[tokio::test(start_paused = true)]
async fn streamed_response_counts_toward_the_concurrency_limit_until_its_body_ends() {
    let (store, gate) = (ScriptedStore::new(), Gate::new());
    let layer = LockLayer::new(locker(store, quick()), by_path).at_most(TWO);
    let rest = gate.clone();
    let service = layer.layer(service_fn(move |_request| {
        let gate = rest.clone();
        let rest = stream::once(async move {
            gate.pass().await;
            Ok::<_, Infallible>(Frame::data(Bytes::from("the rest")))
        });
        std::future::ready(Ok::<_, Infallible>(Response::new(StreamBody::new(Box::pin(rest)))))
    }));
    let respond = async || service.clone().oneshot(post("/k")).await.unwrap();
    let streamed = [respond().await, respond().await];
    assert_eq!(respond().await.status(), StatusCode::TOO_MANY_REQUESTS);
    gate.open_for(3);
    for response in streamed {
        assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "the rest");
        assert_eq!(respond().await.status(), StatusCode::OK);
    }
}

#[tokio::test(start_paused = true)]
async fn request_through_two_layers_with_the_same_key_counts_once_toward_the_concurrency_limit() {
    let store = ScriptedStore::new();
    let layer = LockLayer::new(locker(store.clone(), quick()), by_path).at_most(TWO);
    let service =
        ServiceBuilder::new().layer(layer.clone()).layer(layer).service_fn(|_request| async { done() });
    assert_eq!(send(&service, post("/k")).await.status, StatusCode::OK);
    assert_eq!(store.count(Op::Acquire), 1);
}

#[tokio::test(start_paused = true)]
async fn each_tenant_gets_its_own_concurrency_limit_and_excess_requests_get_429() {
    let (store, gate) = (ScriptedStore::new(), Gate::new());
    let by_plan = |head: &http::request::Parts| -> Result<LockKey, KeyError> {
        let places = if head.uri.path() == "/large" { 3 } else { 1 };
        Ok(key(head.uri.path()).at_most(NonZeroU8::new(places).unwrap()))
    };
    let layer = LockLayer::new(locker(store, quick()), by_plan);
    let service = layer.layer(handler(&gate));
    for (path, places) in [("/small", 1), ("/large", 3)] {
        let requests = (0..5).map(|_| {
            let service = service.clone();
            Running::start(async move { send(&service, post(path)).await.status })
        });
        let requests: Vec<_> = requests.collect();
        eventually("the others to be refused", secs(1), async || {
            requests.iter().filter(|request| request.has_ended()).count() == 5 - places
        })
        .await;
        gate.open_for(places);
        let statuses = ends(requests).await;
        assert_eq!(statuses.iter().filter(|status| **status == StatusCode::OK).count(), places);
        assert_eq!(
            statuses.iter().filter(|status| **status == StatusCode::TOO_MANY_REQUESTS).count(),
            5 - places
        );
    }
}

#[tokio::test(start_paused = true)]
async fn lowest_of_several_limits_decides_how_many_requests_run() {
    let limit = |places| NonZeroU8::new(places).unwrap();
    let of = |places| key("k").at_most(limit(places));
    let new = || locker(ScriptedStore::new(), quick());
    let slow = service_fn(async |_: Request<TestBody>| {
        sleep(ms(100)).await;
        done()
    });
    for (name, layer, expected) in [
        ("lower key", LockLayer::new(new(), of(2)).at_most(limit(5)), 2),
        ("lower layer", LockLayer::new(new(), of(5)).at_most(limit(2)), 2),
        ("plain key", LockLayer::new(new(), key("k")).at_most(limit(5)), 5),
    ] {
        let service = layer.layer(slow);
        let answers = join_all((0..8).map(|_| send(&service, post("/")))).await;
        assert_eq!(answers.iter().filter(|answer| answer.status == 200).count(), expected, "{name}");
    }
    for keys in [[of(5), of(2)], [of(2), of(5)]] {
        let locker = new();
        let guards = join_all((0..8).map(|_| locker.keep_all(&keys))).await;
        assert_eq!(guards.iter().flatten().count(), 2, "one key, listed with two limits");
    }
}
