//! "Uploads in hyper" in `guide/hyper_and_tonic.md`.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use http::{Method, Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper_util::server::conn::auto;
use hyper_util::{rt::TokioExecutor, rt::TokioIo, service::TowerToHyperService};
use test_support::doubles::logged::Logged;
use test_support::eventually::{eventually, secs};
use test_support::http::{HttpClient, Version};
use test_support::lockers::tolerant_locker;
use test_support::raw_http::RawRequest;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tower::{ServiceBuilder, ServiceExt, util::BoxCloneService};
use tower_redis_lock::{LockLayer, LockedBody, PathKey, RequestBody};

use super::file_server::locks_of_files;
use super::{End, Work};

const KEY: &str = "files:file:a";

type Locked = BoxCloneService<Request<Incoming>, Response<LockedBody<String>>, Infallible>;

test_support::recipe!("guide/hyper_and_tonic.md", "fn upload");

async fn save(request: Request<RequestBody>) -> anyhow::Result<()> {
    let (head, body) = request.into_parts();
    let declared = head.headers.get("content-length").and_then(|value| value.to_str().ok()?.parse().ok());
    let bytes = body.collect().await.map_err(anyhow::Error::from_boxed)?.to_bytes();
    anyhow::ensure!(declared.unwrap_or(0) == bytes.len(), "the upload may be incomplete");
    if bytes == "slow" {
        Work::run().await?;
    }
    if bytes == "a bug" {
        // Without the panic hook, whose backtrace can block the thread until commands time out.
        std::panic::resume_unwind(Box::new("the handler has a bug"));
    }
    anyhow::ensure!(bytes != "too much", "the disk is full");
    Ok(())
}

/// A macro, because the two kinds of layer have different types.
macro_rules! serve {
    ($locks:expr) => {{
        let locks = $locks;
        test_support::recipe!("guide/hyper_and_tonic.md", "let uploads");
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let server = Running::start(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (server, service) = (auto::Builder::new(TokioExecutor::new()), uploads.clone());
                let service = TowerToHyperService::new(service);
                tokio::spawn(server.serve_connection(TokioIo::new(stream), service).into_owned());
            }
        });
        (address, server)
    }};
}

fn without_options(redis: &RedisServer) -> LockLayer {
    LockLayer::new(
        tolerant_locker(&redis.url(), "files:"),
        PathKey::new("/{name}", "file:{name}").unwrap().typed::<String>("name").unwrap(),
    )
}

async fn check_silent_client_loses_its_lock(redis: &RedisServer, address: SocketAddr) {
    let (began, client) = (Instant::now(), HttpClient::new(address, Version::H1));
    let mut silent = RawRequest::send_with(address, "PUT", "/a", &[("content-length", "8")]).await;
    redis.until_key(KEY).await;
    redis.until_no_key(KEY, secs(40)).await;
    assert!(began.elapsed() >= secs(10), "{:?}", began.elapsed());
    assert_eq!(client.send(Method::PUT, "/a").await.unwrap().status, 200);
    silent.read_until("HTTP/1.1 400").await;
}

#[tokio::test]
async fn silent_client_of_the_file_server_loses_its_lock_after_the_idle_timeout() {
    let redis = RedisServer::start().await;
    let (address, _server) = serve!(locks_of_files(tolerant_locker(&redis.url(), "files:")));
    check_silent_client_loses_its_lock(&redis, address).await;
}

#[tokio::test]
async fn silent_client_of_a_layer_with_a_path_key_loses_its_lock_after_the_idle_timeout() {
    let redis = RedisServer::start().await;
    let (address, _server) = serve!(without_options(&redis));
    check_silent_client_loses_its_lock(&redis, address).await;
}

#[tokio::test]
async fn slow_upload_that_outlasts_the_idle_timeout_without_a_long_pause_is_served() {
    let redis = RedisServer::start().await;
    let (address, _server) = serve!(locks_of_files(tolerant_locker(&redis.url(), "files:")));
    let mut client = TcpStream::connect(address).await.unwrap();
    let head = "PUT /a HTTP/1.1\r\nhost: files\r\nconnection: close\r\ncontent-length: 12\r\n\r\n";
    client.write_all(head.as_bytes()).await.unwrap();
    for _ in 0..12 {
        tokio::time::sleep(secs(1)).await;
        client.write_all(b"x").await.unwrap();
    }
    let mut response = String::new();
    client.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
}

#[tokio::test]
async fn upload_that_cannot_be_saved_gets_500_and_the_log_has_the_cause() {
    let (redis, log) = (RedisServer::start().await, Logged::start());
    let (address, _server) = serve!(locks_of_files(tolerant_locker(&redis.url(), "files:")));
    let answer = HttpClient::new(address, Version::H1).post_json("/a", "ada", "too much").await;
    assert_eq!((answer.status.as_u16(), log.lines_with("upload failed: the disk is full").len()), (500, 1));
}

#[tokio::test]
async fn upload_leaves_its_file_free_after_a_disconnect_a_panic_and_a_redis_restart() {
    let mut redis = RedisServer::start().await;
    let locker = tolerant_locker(&redis.url(), "files:");
    let (address, _server) = serve!(locks_of_files(locker.clone()));
    let begin = async |redis: &RedisServer| {
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(b"PUT /a HTTP/1.1\r\nhost: files\r\ncontent-length: 5\r\n\r\na ").await.unwrap();
        redis.until_key(KEY).await;
        client
    };

    drop(begin(&redis).await);
    redis.until_no_key(KEY, secs(20)).await;

    let mut panicking = begin(&redis).await;
    panicking.write_all(b"bug").await.unwrap();
    assert_eq!(panicking.read(&mut [0]).await.unwrap(), 0, "a panic closes the connection");
    redis.until_no_key(KEY, secs(20)).await;

    let mut interrupted = begin(&redis).await;
    eventually("the lock", secs(20), async || !locker.inspect().held().is_empty()).await;
    redis.restart().await;
    let mut status_line = [0; 12];
    interrupted.read_exact(&mut status_line).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&status_line), "HTTP/1.1 500", "the lost lock stops the upload");
    let client = HttpClient::new(address, Version::H1);
    let is_saved = async || client.send(Method::PUT, "/a").await.unwrap().status == 200;
    eventually("another upload", secs(20), is_saved).await;
}

#[tokio::test]
async fn second_upload_gets_409_while_the_upload_of_a_reset_connection_is_saved() {
    let redis = RedisServer::start().await;
    let (address, _server) = serve!(without_options(&redis));
    let mut first = TcpStream::connect(address).await.unwrap();
    first.write_all(b"PUT /a HTTP/1.1\r\nhost: files\r\ncontent-length: 4\r\n\r\nslow").await.unwrap();
    Work::until_started(1).await;
    first.set_zero_linger().unwrap();
    drop(first);

    let client = HttpClient::new(address, Version::H1);
    assert_eq!(client.send(Method::PUT, "/a").await.unwrap().status, 409);
    Work::end(End::Success);
    redis.until_no_key(KEY, secs(20)).await;
}

#[tokio::test]
async fn save_accepts_an_upload_of_its_declared_length_and_can_refuse_one_without_a_length() {
    let redis = RedisServer::start().await;
    let (address, _server) = serve!(without_options(&redis));
    for (rest, is_saved) in [
        ("content-length: 4\r\n\r\nfull", true),
        ("transfer-encoding: chunked\r\n\r\n4\r\nhalf\r\n0\r\n\r\n", false),
    ] {
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(format!("PUT /a HTTP/1.1\r\nhost: files\r\n{rest}").as_bytes()).await.unwrap();
        let mut status_line = [0; 12];
        client.read_exact(&mut status_line).await.unwrap();
        assert_eq!(&status_line == b"HTTP/1.1 200", is_saved, "{rest}");
    }
}

#[tokio::test]
async fn handler_that_needs_a_concrete_error_type_reads_the_mapped_body() {
    async fn echo<B>(request: Request<B>) -> Response<String>
    where
        B: hyper::body::Body<Error: std::error::Error + Send + Sync + 'static>,
    {
        let bytes = request.into_body().collect().await.unwrap().to_bytes();
        Response::new(String::from_utf8_lossy(&bytes).into_owned())
    }
    // `serve!` calls this function instead of the page's.
    async fn upload(request: Request<RequestBody>) -> Result<Response<String>, Infallible> {
        Ok(echo(request.map(|body| body.map_err(io::Error::other).boxed())).await)
    }
    let redis = RedisServer::start().await;
    let (address, _server) = serve!(without_options(&redis));
    assert_eq!(HttpClient::new(address, Version::H1).post_json("/a", "ada", "text").await.text(), "text");
}
