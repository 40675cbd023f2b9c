//! The extractors that the changelog's upgrade steps lead to. Each must keep its key, and must start the
//! handler before its upload has arrived.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, Bytes, to_bytes};
use axum::extract::Path;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Request, Response};
use axum::routing::post;
use axum::{BoxError, Router};
use futures_util::stream;
use hyper::body::Incoming;
use hyper::{client, server};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use percent_encoding::percent_decode_str;
use tokio::time::timeout;
use tower::{ServiceBuilder, ServiceExt};
use tower_redis_lock::*;

/// The SHA-256 digest of `abc`, from FIPS 180.
const DIGEST: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
const PATH: &str = "/orders/A:50%25";

/// A request whose upload never ends.
fn request() -> Result<Request<Body>, BoxError> {
    let head = Request::post(PATH)
        .header("x-id", "042")
        .header("x-name", &b" a:50%{m\xfc} "[..])
        .header("x-long", "x".repeat(2000))
        .header("x-token", "abc")
        .header("authorization", "abc");
    Ok(head.body(Body::from_stream(stream::pending::<Result<Bytes, Infallible>>()))?)
}

/// Returns the key that the handler has sent as its response.
async fn key_in<E>(response: impl Future<Output = Result<Response<Body>, E>>) -> Result<String, BoxError>
where
    BoxError: From<E>,
{
    let response = timeout(Duration::from_secs(20), response).await??;
    Ok(to_bytes(response.into_body(), 1000).await?.escape_ascii().to_string())
}

macro_rules! key_in_axum {
    ($layer:expr) => {{
        let handler = async |lock: HeldLock| lock.key().as_bytes().to_vec();
        key_in(Router::new().route("/orders/{id}", post(handler).route_layer($layer)).oneshot(request()?))
    }};
}

async fn key_in_hyper(locks: LockLayer) -> Result<String, BoxError> {
    let service = ServiceBuilder::new()
        .map_request(|request: Request<Incoming>| request.map(RequestBody::new))
        .layer(locks)
        .service_fn(async |request: Request<RequestBody>| {
            let lock = request.extensions().get::<HeldLock>().ok_or("the request has no lock")?;
            Ok::<_, BoxError>(Response::new(Body::from(lock.key().as_bytes().to_vec())))
        });
    let (near, far) = tokio::io::duplex(4096);
    let server = server::conn::http1::Builder::new();
    tokio::spawn(server.serve_connection(TokioIo::new(far), TowerToHyperService::new(service)));
    let (mut client, connection) = client::conn::http1::handshake(TokioIo::new(near)).await?;
    tokio::spawn(connection);
    let response = client.send_request(request()?);
    key_in(async { response.await.map(|response| response.map(Body::new)) }).await
}

fn header<'a>(headers: &'a HeaderMap, name: &str) -> Result<&'a [u8], KeyError> {
    Ok(headers.get(name).ok_or(KeyError::Missing)?.as_bytes().trim_ascii())
}

pub(crate) async fn check_keys() -> Result<(), BoxError> {
    let locker = || Locker::new(MemoryStore::new(), "shop:");
    macro_rules! check {
        ($extractor:expr, $key:expr) => {
            let (extractor, step) = ($extractor, stringify!($extractor));
            assert_eq!(key_in_axum!(LockLayer::new(locker()?, extractor.clone())).await?, $key, "{step}");
            assert_eq!(key_in_hyper(LockLayer::new(locker()?, extractor)).await?, $key, "hyper: {step}");
        };
    }
    // A long key is its first 256 bytes, and the digest that `sha256sum` prints for its whole text.
    let long = |start: &str, digest| format!("shop:{start}{}#{digest}", "x".repeat(256 - start.len()));

    // A `HeaderKey` alone gets the bare template.
    check!(HeaderKey::new("x-id", "{id}")?.typed::<u64>(), "shop:42");
    for (name, key) in [
        ("x-name", r"shop:a%3A50%25%7Bm\xfc%7D".to_owned()),
        ("x-long", long("", "5c0e0ea421571c300b5df6aec0a118b5c3dc02e0683a546341d5efc689df2f58")),
        ("authorization", format!("shop:{DIGEST}")),
    ] {
        check!(HeaderKey::new(name, "{id}")?.typed::<String>(), key);
    }
    check!(HeaderKey::new("x-token", "{token}")?.hashed(), format!("shop:{DIGEST}"));

    // The constant parts of a `JoinedKey` move into the template.
    for (name, key) in [
        ("x-name", r"shop:100%25:team:a%3A50%25%7Bm\xfc%7D".to_owned()),
        ("x-long", long("100%25:team:", "9d4a7a1480a0e1610ddf6b325b0e47dbb0e1b6ea8be13e5a5685fae0fbf40b2f")),
        ("authorization", format!("shop:100%25:team:{DIGEST}")),
    ] {
        check!(HeaderKey::new(name, "100%:team:{name}")?.typed::<String>(), key);
    }
    check!(HeaderKey::new("x-token", "{token}:session")?.hashed(), format!("shop:{DIGEST}:session"));
    check!(PathKey::new("/orders/{id}", "eu:order:{id}")?.typed::<String>("id")?, "shop:eu:order:A%3A50%25");

    // A constant from `LockKey::new` was one part, and no template gives its escaped colon.
    check!(
        |head: &Parts| {
            let id = head.headers.get("x-id").and_then(|id| id.to_str().ok()?.trim().parse::<u64>().ok());
            let constant = "billing:customer";
            lock_key!(constant, id.ok_or(KeyError::Missing)?)
        },
        "shop:billing%3Acustomer:42"
    );

    // Several values need a closure, or a key function for the parameters of an axum route.
    check!(
        |head: &Parts| {
            let token = LockKey::hashed(header(&head.headers, "x-token")?)?;
            LockKey::from_parts([header(&head.headers, "x-name")?, token.as_bytes()])
        },
        format!(r"shop:a%3A50%25%7Bm\xfc%7D:{DIGEST}")
    );
    for (name, key) in [
        ("x-name", r"shop:a%3A50%25%7Bm\xfc%7D:order:A%3A50%25".to_owned()),
        ("x-long", long("", "32faf9678baffbd1d523071e7c9bc9497c3174dd94640914d64efa82d87c9d01")),
    ] {
        check!(
            move |head: &Parts| {
                let id = head.uri.path().strip_prefix("/orders/").ok_or(KeyError::NoRoute)?;
                let id: Vec<u8> = percent_decode_str(id).collect();
                LockKey::from_parts([header(&head.headers, name)?, b"order", &id])
            },
            key
        );
        let locks = LockLayer::from_fn(locker()?, async move |headers: HeaderMap, Path(id): Path<String>| {
            LockKey::from_parts([header(&headers, name)?, b"order", id.as_bytes()])
        })
        .read_body_if(|_| false);
        assert_eq!(key_in_axum!(locks).await?, key, "key function with {name}");
    }
    Ok(())
}
