//! "Response streams" in `guide/hyper_and_tonic.md`, with a tonic server, and PostgreSQL as the witness.

use std::any::Any;
use std::convert::Infallible;

use axum::http::{self, uri::PathAndQuery};
use futures_util::StreamExt;
use futures_util::stream::{BoxStream, iter, pending};
use sqlx::PgPool;
use test_support::eventually::secs;
use test_support::lockers::{redis_locker, ttl_and_wait};
use test_support::redis_server::RedisServer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::sleep;
use tonic::transport::{Channel, Server, server::TcpIncoming};
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;
use tower::{ServiceBuilder, service_fn};
use tower_redis_lock::{LockKey, LockLayer, Locker, OnDisconnect, RequestBody, lock_key};

use crate::servers::{Postgres, SlowCommits};

type Rows = BoxStream<'static, Result<i32, Status>>;

fn key() -> LockKey {
    lock_key!("account", 7).unwrap()
}

/// Commits three rows, each before its message.
fn import(pool: PgPool) -> Response<Rows> {
    let commit = move |row| {
        let pool = pool.clone();
        async move {
            sqlx::query("UPDATE account SET rows = rows + 1").execute(&pool).await.unwrap();
            Ok(row)
        }
    };
    Response::new(iter(0..3).then(commit).boxed())
}

fn watch() -> Response<Rows> {
    let mut response = Response::new(pending().boxed());
    response.extensions_mut().insert(OnDisconnect::Stop); // frees the lock when the client leaves
    response
}

/// Serves both methods behind one layer, and returns the address.
fn serve(locker: Locker, pool: PgPool) -> String {
    let methods = move |call: http::Request<RequestBody>| {
        let (pool, is_import) = (pool.clone(), call.uri().path() == "/Accounts/Import");
        let method = service_fn(move |_: Request<()>| {
            std::future::ready(Ok(if is_import { import(pool.clone()) } else { watch() }))
        });
        async move {
            Ok::<_, Infallible>(
                tonic::server::Grpc::new(ProstCodec::default()).server_streaming(method, call).await,
            )
        }
    };
    let service = ServiceBuilder::new()
        .map_request(|call: http::Request<tonic::body::Body>| call.map(RequestBody::new))
        .layer(LockLayer::new(locker, key()))
        .service_fn(methods);
    let listener = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(Server::builder().accept_http1(true).serve_with_incoming(service, listener));
    address
}

/// Waits for the head of the response. The client leaves when the result is dropped.
async fn call(address: &str, version: http::Version, path: &'static str) -> Box<dyn Any> {
    if version == http::Version::HTTP_2 {
        let channel = Channel::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap();
        let mut client = tonic::client::Grpc::new(channel);
        client.ready().await.unwrap();
        let (path, codec) = (PathAndQuery::from_static(path), ProstCodec::<(), i32>::default());
        return Box::new(client.server_streaming(Request::new(()), path, codec).await.unwrap());
    }
    let mut stream = TcpStream::connect(address).await.unwrap();
    let head = "host: bank\r\ncontent-type: application/grpc\r\ncontent-length: 5";
    stream.write_all(format!("POST {path} HTTP/1.1\r\n{head}\r\n\r\n\0\0\0\0\0").as_bytes()).await.unwrap();
    let mut status = [0; 12];
    stream.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 200");
    Box::new(stream)
}

#[tokio::test]
async fn stream_whose_client_leaves_ends_under_its_lock_unless_its_method_stops() {
    let (database, redis) = (Postgres::start(), RedisServer::start().await);
    let pool = PgPool::connect(&database.url).await.unwrap();
    sqlx::query("CREATE TABLE account AS SELECT 0 AS rows").execute(&pool).await.unwrap();
    // A lock that was left to expire would outlast the wait.
    let instance = || redis_locker(&redis.url(), "bank:", ttl_and_wait(secs(90), secs(30)));
    let (address, second, key) = (serve(instance(), pool.clone()), instance(), key());
    let read = |_| sqlx::query_scalar::<_, i32>("SELECT rows FROM account").fetch_one(&pool);

    for (version, rows) in [(http::Version::HTTP_11, 3), (http::Version::HTTP_2, 6)] {
        let mut commits = SlowCommits::after("UPDATE ON account", &database).await;
        let client = call(&address, version, "/Accounts/Import").await;
        commits.until_blocked(1).await;
        drop(client);
        let end_commit = async {
            sleep(secs(1)).await; // time for the server to notice, and for the second instance to read too early
            drop(commits);
        };
        let (seen, ()) = tokio::join!(second.with_lock_scoped(&key, read), end_commit);
        assert_eq!(seen.unwrap().unwrap(), rows, "{version:?}");

        let client = call(&address, version, "/Accounts/Watch").await;
        assert!(second.holder(&key).await.unwrap().is_some());
        drop(client);
        second.with_lock(&key, async |_| ()).await.unwrap();
    }
}
