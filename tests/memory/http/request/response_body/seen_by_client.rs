//! What a client of a real server can conclude from the end of a response.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::sync::mpsc;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::http::{Method, StatusCode, header};
use axum::routing::get;
use futures_util::{StreamExt, stream};
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::ms;
use test_support::http::{HttpClient, Version};
use test_support::running::Running;
use test_support::service::by_path;
use tower_redis_lock::LockLayer;

async fn serve(app: Router) -> (SocketAddr, Running<io::Result<()>>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    (addr, Running::start(async move { axum::serve(listener, app).await }))
}

#[tokio::test]
async fn client_sees_an_incomplete_response_if_the_response_body_fails() {
    for chunks in 0..4 {
        let body = move || async move {
            let good = (0..chunks).map(|_| Ok(Bytes::from_static(b"part of a file")));
            Body::from_stream(stream::iter(good.chain([Err(io::Error::other("the disk failed"))])))
        };
        let layer = LockLayer::new(locker(ScriptedStore::new(), quick()), by_path);
        let (addr, _server) = serve(Router::new().route("/x", get(body)).route_layer(layer)).await;
        for version in [Version::H1, Version::H2] {
            let answer = HttpClient::new(addr, version).send(Method::GET, "/x").await;
            assert!(answer.is_err(), "{version:?} after {chunks} chunks: {answer:?}");
        }
    }
}

/// A proxy forwards this header from its upstream server. With a content-length alongside it, hyper
/// sends no response.
#[tokio::test]
async fn chunked_response_that_is_complete_immediately_reaches_the_client() {
    for chunks in 0..4 {
        let body = move || async move {
            let chunks = (0..chunks).map(|_| Ok::<_, Infallible>(Bytes::from_static(b"abcd")));
            ([(header::TRANSFER_ENCODING, "chunked")], Body::from_stream(stream::iter(chunks)))
        };
        let layer = LockLayer::new(locker(ScriptedStore::new(), quick()), by_path);
        let (addr, _server) = serve(Router::new().route("/x", get(body)).route_layer(layer)).await;
        for version in [Version::H1, Version::H2] {
            for method in [Method::GET, Method::HEAD] {
                let answer = HttpClient::new(addr, version).send(method.clone(), "/x").await;
                let length = if method == Method::GET { 4 * chunks } else { 0 };
                assert_eq!(answer.unwrap().body.len(), length, "{version:?} {method}, {chunks} chunks");
            }
        }
    }
}

/// The release takes longer than the client needs for its next request.
#[tokio::test]
async fn lock_is_already_free_when_the_client_has_received_the_whole_response() {
    let store = ScriptedStore::new();
    store.always(Op::Release, Act::Slow(ms(10)));
    let chunks =
        || Body::from_stream(stream::iter((0..4).map(|_| Ok::<_, Infallible>(Bytes::from_static(b"abcd")))));
    let app = Router::new()
        .route("/chunked", get(move || async move { chunks() }))
        .route("/sized", get(move || async move { ([(header::CONTENT_LENGTH, "16")], chunks()) }))
        .route("/text", get(|| async { "abcd" }))
        .route(
            "/empty",
            get(|| async {
                ([(header::CONTENT_LENGTH, "0")], Body::from_stream(stream::empty::<io::Result<Bytes>>()))
            }),
        )
        .route("/nothing", get(move || async move { (StatusCode::NO_CONTENT, chunks()) }))
        .route_layer(LockLayer::new(locker(store, quick()), by_path));
    let (addr, _server) = serve(app).await;
    for version in [Version::H1, Version::H2] {
        let client = HttpClient::new(addr, version);
        for method in [Method::GET, Method::HEAD] {
            for path in ["/chunked", "/sized", "/text", "/empty", "/nothing"] {
                for round in 0..5 {
                    let answer = client.send(method.clone(), path).await.unwrap();
                    assert!(answer.status.is_success(), "{version:?} {method} {path} {round}: {answer:?}");
                }
            }
        }
    }
}

/// Otherwise the client takes the rest of this response for the start of the next one.
#[tokio::test]
async fn body_longer_than_its_content_length_is_cut_off() {
    for chunks in 1..4 {
        let body = move || async move {
            let chunks = (0..chunks).map(|_| Ok::<_, Infallible>(Bytes::from_static(b"abcd")));
            ([(header::CONTENT_LENGTH, "2")], Body::from_stream(stream::iter(chunks)))
        };
        let layer = LockLayer::new(locker(ScriptedStore::new(), quick()), by_path);
        let (addr, _server) = serve(Router::new().route("/x", get(body)).route_layer(layer)).await;
        let answer = HttpClient::new(addr, Version::H1).send(Method::GET, "/x").await.unwrap();
        assert_eq!(answer.body, "ab", "{chunks} chunks");
    }
}

#[tokio::test]
async fn client_sees_an_incomplete_response_if_the_body_is_shorter_than_its_content_length() {
    for chunks in 0..4 {
        let body = move || async move {
            let chunks = (0..chunks).map(|_| Ok::<_, Infallible>(Bytes::from_static(b"abcd")));
            ([(header::CONTENT_LENGTH, "20")], Body::from_stream(stream::iter(chunks)))
        };
        let layer = LockLayer::new(locker(ScriptedStore::new(), quick()), by_path);
        let (addr, _server) = serve(Router::new().route("/x", get(body)).route_layer(layer)).await;
        for version in [Version::H1, Version::H2] {
            let answer = HttpClient::new(addr, version).send(Method::GET, "/x").await;
            assert!(answer.is_err(), "{version:?} after {chunks} chunks: {answer:?}");
        }
    }
}

/// Says on drop whether the lock was still held.
struct Work(ScriptedStore, mpsc::Sender<bool>);

impl Drop for Work {
    fn drop(&mut self) {
        let _ = self.1.send(!self.0.is_free(&key("/x")));
    }
}

/// HTTP/2 servers read a body to its end, even after the last byte of its content-length. HTTP/1
/// servers drop it there.
#[tokio::test]
async fn response_stream_code_after_its_last_byte_never_runs_without_the_lock() {
    for end in [ms(0), ms(50)] {
        for version in [Version::H1, Version::H2] {
            let store = ScriptedStore::new();
            let (dropped, was_locked) = mpsc::channel();
            let work = store.clone();
            let body = move || async move {
                let work = Work(work, dropped);
                let last = stream::iter([Ok::<_, Infallible>(Bytes::from_static(b"abcd"))]);
                let rest = stream::once(async move {
                    tokio::time::sleep(end).await;
                    drop(work);
                    Ok(Bytes::new())
                });
                ([(header::CONTENT_LENGTH, "4")], Body::from_stream(last.chain(rest)))
            };
            let layer = LockLayer::new(locker(store.clone(), quick()), by_path);
            let (addr, _server) = serve(Router::new().route("/x", get(body)).route_layer(layer)).await;
            let answer = HttpClient::new(addr, version).send(Method::GET, "/x").await.unwrap();
            assert!(store.is_free(&key("/x")), "{version:?}: the client has the complete response");
            assert_eq!(answer.body, "abcd");
            assert_eq!(was_locked.recv(), Ok(true), "{version:?}, {end:?} after the last byte");
        }
    }
}
