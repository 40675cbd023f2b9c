//! Uploads that wait or are refused, behind proxies and on one HTTP/2 connection.

use std::net::SocketAddr;
use std::process::Command;

use axum::{Router, routing::post};
use bytes::Bytes;
use futures_util::future::join_all;
use http::StatusCode;
use test_support::doubles::gate::Gate;
use test_support::doubles::key;
use test_support::eventually::{ms, secs};
use test_support::http::{HttpClient, Version};
use test_support::lockers::{patient_locker, waiting_locker};
use test_support::nginx::Nginx;
use test_support::process::output_of;
use test_support::raw_http::RawRequest;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::net::TcpListener;
use tower_redis_lock::{HeldLock, LockKey, LockLayer, Locker, OnStoreError};

use crate::store::setups::haproxy;

async fn length(_lock: HeldLock, body: Bytes) -> String {
    body.len().to_string()
}

fn app(locker: Locker) -> Router {
    let locks = LockLayer::new(locker.clone(), key("k"));
    let forbidden = LockLayer::from_fn(locker.clone(), async || Err::<LockKey, _>(StatusCode::FORBIDDEN));
    Router::new()
        .route("/locked", post(length).route_layer(locks.clone()))
        .route("/waits", post(length).route_layer(locks.clone().max_wait(ms(20))))
        .route("/proceeds", post(length).route_layer(locks.on_store_error(OnStoreError::Proceed)))
        .route("/forbidden", post(length).route_layer(forbidden))
        .route(
            "/small",
            post(length).route_layer(LockLayer::from_fn(locker, async || key("k")).body_limit(9)),
        )
        .route("/unlocked", post(async |_: Bytes| ()))
}

async fn serve(app: Router) -> (SocketAddr, Running<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    (listener.local_addr().unwrap(), Running::start(async { axum::serve(listener, app).await.unwrap() }))
}

async fn check_refusals_behind_nginx(directives: &str, bytes: usize) {
    let mut redis = RedisServer::start().await;
    redis.rival_takes("p:k").await;
    let instances = join_all([(); 2].map(|()| serve(app(waiting_locker(&redis.url(), secs(0)))))).await;
    let nginx = Nginx::start(&[instances[0].0, instances[1].0], directives).await;
    let (client, body) = (HttpClient::new(nginx.addr, Version::H1), "a".repeat(bytes));
    let check = async |path, status: u16| {
        // Whether nginx notices a reset before the response is a race.
        for _ in 0..10 {
            assert_eq!(client.post_json(path, "", &body).await.status, status, "{path}");
        }
        assert_eq!(client.post("/unlocked").await.status, 200);
    };
    check("/locked", 409).await;
    check("/waits", 409).await;
    check("/forbidden", 403).await;
    check("/small", 413).await;
    redis.kill();
    check("/locked", 503).await;
    check("/proceeds", 503).await;
}

#[tokio::test]
async fn refusal_of_a_500_kb_upload_reaches_the_client_through_default_nginx() {
    check_refusals_behind_nginx("", 500_000).await;
}

#[tokio::test]
async fn refusal_of_a_4_mb_upload_reaches_the_client_through_nginx_with_http_1_1() {
    check_refusals_behind_nginx("client_max_body_size 0; proxy_http_version 1.1;", 4_000_000).await;
}

#[tokio::test]
async fn uploads_for_one_key_on_one_http2_connection_all_get_200() {
    let redis = RedisServer::start().await;
    let (addr, _server) = serve(app(patient_locker(&redis.url()))).await;
    let client = HttpClient::new(addr, Version::H2);
    for (requests, bytes) in [(6, 300_000), (6, 2_000_000), (60, 40_000)] {
        let body = "a".repeat(bytes);
        for answer in join_all((0..requests).map(|_| client.post_json("/locked", "", &body))).await {
            assert_eq!(answer.text(), bytes.to_string());
        }
    }
}

#[tokio::test]
async fn waiting_upload_does_not_block_an_unlocked_route_on_its_http2_connection() {
    let (redis, gate) = (RedisServer::start().await, Gate::new());
    let (locker, arrivals) = (patient_locker(&redis.url()), gate.clone());
    let holder = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let arrive = move |request: axum::extract::Request| {
        let gate = arrivals.clone();
        async move {
            gate.pass().await;
            request
        }
    };
    gate.open_for(2);
    let (addr, _server) = serve(app(locker).layer(axum::middleware::map_request(arrive))).await;
    let (client, body) = (HttpClient::new(addr, Version::H2), "a".repeat(2_000_000));
    let (waiter, ()) = tokio::join!(client.post_json("/locked", "", &body), async {
        gate.until_started(1).await;
        assert_eq!(client.post_json("/unlocked", "", &body).await.status, 200);
        holder.release().await.unwrap();
    });
    assert_eq!(waiter.text(), "2000000");
}

#[tokio::test]
async fn refused_client_gets_no_100_continue() {
    let redis = RedisServer::start().await;
    redis.rival_takes("p:k").await;
    let (addr, _server) = serve(app(waiting_locker(&redis.url(), secs(0)))).await;
    let check = async |path, status: u16| {
        let headers = [("expect", "100-continue"), ("content-length", "500000")];
        let response = RawRequest::send_with(addr, "POST", path, &headers).await.until_closed().await;
        assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
    };
    tokio::join!(check("/waits", 409), check("/forbidden", 403), check("/small", 413));
}

/// curl sends its body after 1 s without `100 Continue`, which is also the default `max_wait`. Both
/// are shorter here.
#[tokio::test]
async fn curl_that_stops_waiting_for_100_continue_gets_409_through_haproxy() {
    let redis = RedisServer::start().await;
    redis.rival_takes("p:k").await;
    let (addr, _server) = serve(app(waiting_locker(&redis.url(), secs(0)))).await;
    let (proxy, _haproxy) = haproxy(&format!("mode http\n retries 0\n server app {addr}")).await;
    let curl = format!(
        "head -c 1900000 /dev/zero | curl --silent --noproxy '*' --data-binary @- --expect100-timeout 0.02 \
         --write-out '%{{stderr}}%{{http_code}} ' 'http://{proxy}/waits?[1-100]'"
    );
    let output = tokio::task::spawn_blocking(move || output_of(Command::new("sh").args(["-c", &curl])));
    assert_eq!(String::from_utf8(output.await.unwrap().stderr).unwrap(), "409 ".repeat(100));
}
