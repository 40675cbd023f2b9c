//! The streams and timeouts of a tonic server behind the layer.

use std::any::Any;
use std::convert::Infallible;
use std::time::Duration;

use axum::http::{self, uri::PathAndQuery};
use futures_util::future::{BoxFuture, join_all, ready};
use futures_util::stream::{BoxStream, once, pending, poll_fn};
use futures_util::{FutureExt, Stream, StreamExt};
use sqlx::PgPool;
use test_support::eventually::{ms, secs, within};
use test_support::lockers::{redis_locker, ttl_and_wait};
use test_support::redis_server::RedisServer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;
use tonic::transport::{Channel, Server, server::TcpIncoming};
use tonic::{Code, Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::{ServiceBuilder, service_fn};
use tower_redis_lock::{
    HeldLocks, LockKey, LockLayer, Locker, LostReason, OnDisconnect, Rejection, RequestBody, lock_key,
};

use crate::servers::{Postgres, SlowCommits};

type Rows = BoxStream<'static, Result<i32, Status>>;

fn key() -> LockKey {
    lock_key!("account", 7).unwrap()
}

/// Commits three rows in a task, each before its message.
fn import(pool: PgPool, locks: HeldLocks) -> Response<Rows> {
    let (sender, mut rows) = tokio::sync::mpsc::channel(1);
    let work = async move {
        for row in 0..3 {
            sqlx::query("UPDATE account SET rows = rows + 1").execute(&pool).await.unwrap();
            let _ = sender.send(Ok(row)).await;
        }
    };
    tokio::spawn(async move { locks.run(work).await });
    harmless(poll_fn(move |cx| rows.poll_recv(cx)).boxed())
}

fn harmless(rows: Rows) -> Response<Rows> {
    let mut response = Response::new(rows);
    response.extensions_mut().insert(OnDisconnect::Stop);
    response
}

test_support::recipe!("guide/streams.md", "fn until_shutdown");

/// Returns the address, and the future of a server whose every call goes to `method`, behind the layer.
fn server<F>(
    layer: LockLayer,
    method: impl Fn(Request<()>) -> F + Clone + Send + Sync + 'static,
) -> (String, impl FnOnce(BoxFuture<'static, ()>) -> BoxFuture<'static, Result<(), tonic::transport::Error>>)
where
    F: Future<Output = Result<Response<Rows>, Status>> + Send + 'static,
{
    let methods = move |call: http::Request<RequestBody>| {
        let (mut grpc, method) =
            (tonic::server::Grpc::new(ProstCodec::default()), service_fn(method.clone()));
        async move { Ok::<_, Infallible>(grpc.server_streaming(method, call).await) }
    };
    let service = ServiceBuilder::new()
        .map_request(|call: http::Request<tonic::body::Body>| call.map(RequestBody::new))
        .layer(layer)
        .service_fn(methods);
    let listener = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (address, |stop| {
        Server::builder().accept_http1(true).serve_with_incoming_shutdown(service, listener, stop).boxed()
    })
}

fn serve<F>(locker: &Locker, method: impl Fn(Request<()>) -> F + Clone + Send + Sync + 'static) -> String
where
    F: Future<Output = Result<Response<Rows>, Status>> + Send + 'static,
{
    let (address, server) = server(LockLayer::new(locker.clone(), key()), method);
    tokio::spawn(server(std::future::pending().boxed()));
    address
}

async fn open(address: &str, timeout: Option<Duration>) -> Result<Streaming<i32>, Status> {
    open_on(connect(address).await, timeout).await
}

async fn connect(address: &str) -> Channel {
    Channel::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap()
}

async fn open_on(channel: Channel, timeout: Option<Duration>) -> Result<Streaming<i32>, Status> {
    let (mut client, mut call) = (tonic::client::Grpc::new(channel), Request::new(()));
    if let Some(timeout) = timeout {
        call.set_timeout(timeout);
    }
    client.ready().await.unwrap();
    let (path, codec) = (PathAndQuery::from_static("/Accounts/Rows"), ProstCodec::<(), i32>::default());
    client.server_streaming(call, path, codec).await.map(Response::into_inner)
}

/// A lock that was left to expire outlasts the wait.
fn instance(redis: &RedisServer) -> Locker {
    redis_locker(&redis.url(), "bank:", ttl_and_wait(secs(90), secs(30)))
}

/// Waits for the head of the response. The client leaves when the result is dropped.
async fn call(address: &str, version: http::Version) -> Box<dyn Any> {
    if version == http::Version::HTTP_2 {
        return Box::new(open(address, None).await.unwrap());
    }
    let mut stream = TcpStream::connect(address).await.unwrap();
    let head = "host: bank\r\ncontent-type: application/grpc\r\ncontent-length: 5";
    stream
        .write_all(format!("POST /Accounts/Rows HTTP/1.1\r\n{head}\r\n\r\n\0\0\0\0\0").as_bytes())
        .await
        .unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
    Box::new(stream)
}

#[tokio::test]
async fn task_that_feeds_a_stream_ends_under_its_lock_after_a_disconnect_and_then_frees_it() {
    let (database, redis) = (Postgres::start(), RedisServer::start().await);
    let pool = PgPool::connect(&database.url).await.unwrap();
    sqlx::query("CREATE TABLE account AS SELECT 0 AS rows").execute(&pool).await.unwrap();
    let own = pool.clone();
    let import =
        move |call: Request<()>| ready(Ok(import(own.clone(), call.extensions().get().cloned().unwrap())));
    let (address, second, key) = (serve(&instance(&redis), import), instance(&redis), key());
    let read = |_| sqlx::query_scalar::<_, i32>("SELECT rows FROM account").fetch_one(&pool);

    for (version, rows) in [(http::Version::HTTP_11, 3), (http::Version::HTTP_2, 6)] {
        let mut commits = SlowCommits::after("UPDATE ON account", &database).await;
        let client = call(&address, version).await;
        commits.until_blocked(1).await;
        drop(client);
        let end_commit = async {
            sleep(secs(1)).await; // time for the server to notice, and for the second instance to read too early
            drop(commits);
        };
        let (seen, ()) = tokio::join!(second.with_lock_scoped(&key, read), end_commit);
        assert_eq!(seen.unwrap().unwrap(), rows, "{version:?}");
    }
}

#[tokio::test]
async fn timeout_or_cancellation_of_a_downstream_call_keeps_the_key_but_another_status_frees_it() {
    for way in ["timeout in the head", "timeout in the trailers", "cancelled", "aborted"] {
        let redis = RedisServer::start().await;
        // Accepts connections, and never answers.
        let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (downstream, locker) = (silent.local_addr().unwrap().to_string(), instance(&redis));
        let method = move |_| {
            let downstream = downstream.clone();
            let forward = async move { open(&downstream, Some(ms(50))).await.map(|_| 0) };
            async move {
                match way {
                    "timeout in the head" => Err(forward.await.unwrap_err()),
                    "timeout in the trailers" => Ok(Response::new(once(forward).boxed())),
                    "cancelled" => Err(Status::cancelled("h2 protocol error")),
                    _ => Err(Status::aborted("the client gave up")),
                }
            }
        };
        let status = async { open(&serve(&locker, method), None).await?.message().await }.await.unwrap_err();
        assert_eq!(
            status.code(),
            if way == "aborted" { Code::Aborted } else { Code::Cancelled },
            "{way}: {status}"
        );
        assert_eq!(locker.holder(&key()).await.unwrap().is_some(), way != "aborted", "{way}: {status}");
    }
}

/// Makes a call that waits for a free HTTP/2 stream when its server sends `GOAWAY`. Returns the call's status, after
/// checking that the server has not got that call.
async fn call_during_goaway() -> Status {
    let (calls, mut received) = tokio::sync::mpsc::unbounded_channel();
    let methods = service_fn(move |call: http::Request<tonic::body::Body>| {
        calls.send(()).unwrap();
        let endless = service_fn(|_: Request<()>| ready(Ok(Response::new(pending().boxed() as Rows))));
        let mut grpc = tonic::server::Grpc::new(ProstCodec::default());
        async move { Ok::<_, Infallible>(grpc.server_streaming(endless, call).await) }
    });
    let (listener, (stop, stopped)) =
        (TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap(), tokio::sync::oneshot::channel::<()>());
    let address = listener.local_addr().unwrap().to_string();
    let server = Server::builder().max_concurrent_streams(1);
    tokio::spawn(server.serve_with_incoming_shutdown(methods, listener, stopped.map(drop)));
    let channel = connect(&address).await;
    let _uses_the_only_stream = open_on(channel.clone(), None).await.unwrap();
    let shut_down = async {
        sleep(ms(200)).await; // the call reaches hyper's connection task, which runs on this thread
        drop(stop);
    };
    let (second, ()) = tokio::join!(open_on(channel, None), shut_down);
    assert_eq!(std::iter::from_fn(|| received.try_recv().ok()).count(), 1);
    second.unwrap_err()
}

#[tokio::test]
async fn downstream_call_that_a_goaway_kept_from_being_sent_frees_the_key() {
    for is_in_trailers in [false, true] {
        let redis = RedisServer::start().await;
        let locker = instance(&redis);
        let method = move |_| async move {
            let forward = call_during_goaway().map(Err);
            if is_in_trailers {
                Ok(Response::new(once(forward).boxed()))
            } else {
                Err(forward.await.unwrap_err())
            }
        };
        let status = async { open(&serve(&locker, method), None).await?.message().await }.await.unwrap_err();
        assert_eq!((status.code(), status.message()), (Code::Cancelled, "operation was canceled"));
        assert_eq!(redis.get("bank:account:7").await, None, "in the trailers: {is_in_trailers}");
    }
}

#[tokio::test]
async fn stream_that_loses_its_lock_ends_with_the_status_of_the_layer() {
    let redis = RedisServer::start().await;
    let address =
        serve(&instance(&redis), |_| ready(Ok(Response::new(once(ready(Ok(1))).chain(pending()).boxed()))));
    let mut rows = open(&address, None).await.unwrap();
    assert_eq!(rows.message().await.unwrap(), Some(1));
    let () = redis.command(&["DEL", "bank:account:7"]).await;
    let status = within("the end of the stream", secs(60), rows.message()).await.unwrap_err();
    assert_eq!(
        (status.code(), status.message()),
        (Code::Internal, &*Rejection::LockLost(LostReason::Deleted).to_string())
    );
}

#[tokio::test]
async fn forty_open_streams_end_with_an_error_when_the_drain_begins() {
    let redis = RedisServer::start().await;
    let (locker, (signal, signalled)) = (instance(&redis), tokio::sync::oneshot::channel::<()>());
    let own = locker.clone();
    let watch = move |_| {
        ready(Ok(harmless(
            until_shutdown(pending(), own.clone(), Status::unavailable("shutting down")).boxed(),
        )))
    };
    let (address, server) =
        server(LockLayer::new(locker.clone(), key().at_most(40.try_into().unwrap())), watch);
    let clients = async {
        let streams = join_all((0..40).map(|_| open(&address, None))).await;
        drop(signal);
        join_all(streams.into_iter().map(async |rows| rows.unwrap().message().await.unwrap_err().code()))
            .await
    };
    let serving = locker.serve_until(signalled, secs(20), |stop| server(stop.boxed()));
    let (report, codes) = tokio::join!(serving, clients);
    // At its timeout, the drain would have stopped the streams, with another status.
    assert_eq!((report.unwrap().stopped(), codes), (0, vec![Code::Unavailable; 40]));
    assert_eq!(redis.keys("bank:account:7*").await, []);
}
