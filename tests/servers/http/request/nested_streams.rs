//! A stream under several layers, whose client closes at the last event while an inner layer releases.

use std::convert::Infallible;
use std::future::ready;

use axum::body::Body;
use axum::middleware::map_response;
use axum::response::Response;
use axum::{Router, routing::post};
use bytes::Bytes;
use futures_util::stream::{iter, once};
use futures_util::{FutureExt, StreamExt};
use http::Request;
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use test_support::doubles::gate::Gate;
use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs};
use test_support::lockers::patient_locker;
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::net::TcpListener;
use tower_redis_lock::{LockLayer, Locker};

struct Chat {
    redis: RedisServer,
    proxy: Proxy,
    locker: Locker,
    body: Incoming,
    _server: Running<()>,
}

impl Chat {
    /// Returns when the client has read the last event. `slow` can delay the releases. With `saving`, a middleware
    /// around the innermost layer waits at that gate after the last event.
    async fn at_last_event(
        layers: usize,
        is_http2: bool,
        saving: Option<Gate>,
        slow: impl Fn(&Proxy),
    ) -> Self {
        let redis = RedisServer::start().await;
        let (proxy, model) = (Proxy::to(redis.addr()).await, Gate::new());
        let (locker, thinking) = (patient_locker(&proxy.url()), model.clone());
        let last_event = async move {
            thinking.pass().await;
            Ok::<_, Infallible>("[DONE]")
        };
        let last_event = last_event.shared();
        let save = move |response: Response| {
            let saved = iter(saving.clone()).filter_map(async |gate| gate.pass().map(|()| None).await);
            ready(response.map(|body| Body::from_stream(body.into_data_stream().chain(saved))))
        };
        let mut route = post(async move || Body::from_stream(once(last_event)))
            .route_layer(LockLayer::new(locker.clone(), key("user").at_most(2.try_into().unwrap())))
            .route_layer(map_response(save));
        for name in &["chat", "tenant"][..layers - 1] {
            route = route.route_layer(LockLayer::new(locker.clone(), key(name)));
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let request = Request::post(format!("http://{}/", listener.local_addr().unwrap()));
        let _server =
            Running::start(async { axum::serve(listener, Router::new().route("/", route)).await.unwrap() });
        let client = Client::builder(TokioExecutor::new()).http2_only(is_http2).build_http::<Empty<Bytes>>();
        let mut body = client.request(request.body(Empty::new()).unwrap()).await.unwrap().into_body();
        slow(&proxy);
        model.open_for(1);
        assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap(), "[DONE]");
        Self { redis, proxy, locker, body, _server }
    }
}

const CASES: [(usize, bool); 4] = [(2, false), (2, true), (3, false), (3, true)];

#[tokio::test]
async fn client_that_closes_at_the_last_event_frees_the_locks_of_all_layers() {
    for (layers, is_http2) in CASES {
        let chat = Chat::at_last_event(layers, is_http2, None, |proxy| proxy.delay_replies(ms(300))).await;
        drop(chat.body);
        let what = format!("free keys with {layers} layers, HTTP/2: {is_http2}");
        eventually(&what, secs(20), async || chat.redis.keys("p:*").await.is_empty()).await;
    }
}

#[tokio::test]
async fn complete_response_has_released_the_locks_of_all_layers() {
    for (layers, is_http2) in CASES {
        let chat = Chat::at_last_event(layers, is_http2, None, |proxy| proxy.delay_commands(ms(300))).await;
        chat.body.collect().await.unwrap();
        assert_eq!(chat.redis.keys("p:*").await, [], "{layers} layers, HTTP/2: {is_http2}");
    }
}

#[tokio::test]
async fn middleware_between_the_layers_that_still_works_keeps_the_outer_lock_after_a_disconnect() {
    for (layers, is_http2) in CASES {
        let saving = Gate::new();
        let chat = Chat::at_last_event(layers, is_http2, Some(saving.clone()), |_| {}).await;
        saving.until_started(1).await;
        drop(chat.body);
        eventually("the cut", secs(20), async || chat.locker.inspect().held().is_empty()).await;
        chat.locker.drain(secs(20)).await; // waits for any release
        let keys: Vec<_> = chat.redis.keys("p:*").await.into_iter().map(|(key, _)| key).collect();
        assert_eq!(keys.len(), layers - 1, "{keys:?}, HTTP/2: {is_http2}");
        assert!(keys.contains(&"p:chat".to_owned()), "{keys:?}");
        drop(chat.proxy);
    }
}
