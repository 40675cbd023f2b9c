//! The errors of a request body on each path through the layer, alone and nested. The expected status
//! comes from the same stack without a lock.

use std::convert::Infallible;
use std::error::Error;
use std::io;
use std::iter::successors;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::Body;
use axum::extract::multipart::MultipartError;
use axum::extract::{DefaultBodyLimit, Multipart, Request};
use axum::routing::{MethodRouter, post};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{Method, Response, Version};
use http_body::{Frame, SizeHint};
use http_body_util::{BodyExt, LengthLimitError, Limited, StreamBody};
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{ms, secs};
use tokio::time::sleep;
use tower::util::MapRequestLayer;
use tower::{BoxError, Layer, ServiceExt, service_fn};
use tower_http::limit::RequestBodyLimitLayer;
use tower_http::timeout::RequestBodyTimeoutLayer;
use tower_redis_lock::telemetry::names::REJECTIONS;
use tower_redis_lock::{FromFn, Keys, LockLayer, Locker, RequestBody};

use super::uploads::slow;

const LIMIT: usize = 1000;

/// A name, and a function that adds layers to a route.
type Layers = (&'static str, fn(MethodRouter) -> MethodRouter);

const NO_LOCK: Layers = ("no lock", |route| route);
const EXCLUDED: Layers = ("method not locked", |route| route.layer(from_fn().methods([Method::PUT])));
const PATHS: [Layers; 14] = [
    NO_LOCK,
    EXCLUDED,
    ("new", |route| route.layer(LockLayer::new(free(), key("k")))),
    ("new, wrapped body", |route| {
        let wrap = MapRequestLayer::new(|request: Request| request.map(RequestBody::new));
        route.layer((wrap, LockLayer::new(free(), key("k"))))
    }),
    ("from_fn, buffered", |route| route.layer(from_fn())),
    ("from_fn, read", |route| route.layer(LockLayer::from_fn(free(), async |_: Bytes| key("k")))),
    ("from_fn, streamed", |route| route.layer(from_fn().max_buffered(15))),
    ("from_fn, unlocked", |route| route.layer(LockLayer::from_fn(free(), async || Keys::unlocked()))),
    ("from_fn, unread", |route| route.layer(from_fn().read_body_if(|_| false))),
    ("from_fn, unread, waiting", waiting),
    ("from_fn, unread, boxed body", |route| {
        let boxed = MapRequestLayer::new(|request: Request| request.map(BodyExt::boxed_unsync));
        route.layer((boxed, from_fn().read_body_if(|_| false)))
    }),
    ("from_body_fn, read", |route| route.layer(from_body_fn())),
    ("from_body_fn, unread", |route| route.layer(from_body_fn().read_body_if(|_| false))),
    ("both in one stack, unread", |route| {
        route.layer((from_fn().read_body_if(|_| false), from_body_fn().read_body_if(|_| false)))
    }),
];

fn free() -> Locker {
    locker(ScriptedStore::new(), quick())
}

/// Another process holds the key for the first 20 ms of each request, so the layer reads ahead.
fn waiting(route: MethodRouter) -> MethodRouter {
    let store = ScriptedStore::new();
    let locks = LockLayer::from_fn(locker(store.clone(), quick().max_wait(secs(60))), async || key("k"));
    let contend = MapRequestLayer::new(move |request: Request| {
        let (store, rival) = (store.clone(), store.rival_takes(&key("k")));
        tokio::spawn(async move {
            sleep(ms(20)).await;
            store.free_as(&key("k"), &rival);
        });
        request
    });
    route.layer((contend, locks.read_body_if(|_| false)))
}

fn from_fn() -> LockLayer<FromFn<Body>> {
    LockLayer::from_fn(free(), async || key("k"))
}

fn from_body_fn() -> LockLayer<FromFn<RequestBody>> {
    LockLayer::from_body_fn(free(), async |_, _| key("k"))
}

async fn bytes(body: Bytes) -> String {
    body.len().to_string()
}

async fn multipart(mut form: Multipart) -> Result<String, MultipartError> {
    let mut length = 0;
    while let Some(field) = form.next_field().await? {
        length += field.bytes().await?.len();
    }
    Ok(length.to_string())
}

/// A handler, and the layers outside the lock that limit its body.
fn services() -> [(MethodRouter, Layers); 5] {
    fn limit() -> RequestBodyLimitLayer {
        RequestBodyLimitLayer::new(LIMIT)
    }
    let behind_a_timeout = |route: MethodRouter| {
        let route: MethodRouter = route.layer(RequestBodyTimeoutLayer::new(secs(60)));
        route.layer((DefaultBodyLimit::disable(), limit()))
    };
    [
        (post(bytes), ("Bytes, tower-http", |route| route.layer(limit()))),
        (post(bytes), ("Bytes, tower-http and a timeout", behind_a_timeout)),
        (post(bytes), ("Bytes, axum", |route| route.layer(DefaultBodyLimit::max(LIMIT)))),
        (
            post(multipart),
            ("Multipart, tower-http", |route| route.layer((DefaultBodyLimit::disable(), limit()))),
        ),
        (post(multipart), ("Multipart, axum", |route| route.layer(DefaultBodyLimit::max(LIMIT)))),
    ]
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Upload {
    AtTheLimit,
    OverTheLimit,
    Reset,
    EndsBeforeItsLength,
}

impl Upload {
    /// A form with one field, in chunks of 100 bytes.
    fn body(self) -> Body {
        let (head, tail) = ("--b\r\ncontent-disposition: form-data; name=\"file\"\r\n\r\n", "\r\n--b--\r\n");
        let length = if self == Self::OverTheLimit { LIMIT + 1 } else { LIMIT };
        let form = [head, &"x".repeat(length - head.len() - tail.len()), tail].concat();
        let chunks: Vec<_> = form.as_bytes().chunks(100).map(Bytes::copy_from_slice).collect();
        let chunks = stream::iter(chunks).map(io::Result::Ok);
        match self {
            Self::AtTheLimit | Self::OverTheLimit => Body::from_stream(chunks),
            Self::Reset => Body::from_stream(
                chunks.take(5).chain(stream::iter([Err(io::ErrorKind::ConnectionReset.into())])),
            ),
            Self::EndsBeforeItsLength => Body::new(Half(Some(form[..LIMIT / 2].to_owned().into()))),
        }
    }
}

/// Ends normally after half of its declared length, as hyper's body can after an HTTP/2 reset.
struct Half(Option<Bytes>);

impl http_body::Body for Half {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.take().map(Frame::data).map(Ok))
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact((LIMIT / 2 + self.0.as_ref().map_or(0, Bytes::len)) as u64)
    }
}

async fn send(route: MethodRouter, version: Version, body: Body) -> (u16, Bytes) {
    let request =
        Request::post("/").version(version).header("content-type", "multipart/form-data; boundary=b");
    let response = route.oneshot(request.body(body).unwrap()).await.unwrap();
    (response.status().as_u16(), response.collect().await.unwrap().to_bytes())
}

/// Each path inside each other one. With `NO_LOCK`, that includes each path alone.
fn pairs() -> impl Iterator<Item = (Layers, Layers)> {
    PATHS.into_iter().flat_map(|outer| PATHS.map(|inner| (outer, inner)))
}

#[tokio::test(start_paused = true)]
async fn oversized_upload_gets_413_a_full_one_200_and_a_reset_one_fails_on_every_path_as_without_the_lock() {
    let mut wrong = Vec::new();
    for (handler, (service, limit)) in services() {
        for ((outer_name, outer), (inner_name, inner)) in pairs() {
            let (unlocked, locked) = (limit(handler.clone()), limit(outer(inner(handler.clone()))));
            for version in [Version::HTTP_11, Version::HTTP_2] {
                for upload in [Upload::AtTheLimit, Upload::OverTheLimit, Upload::Reset] {
                    let without = send(unlocked.clone(), version, upload.body()).await;
                    let with = send(locked.clone(), version, upload.body()).await;
                    let is_right = match upload {
                        Upload::AtTheLimit => without.0 == 200 && with == without,
                        Upload::OverTheLimit => without.0 == 413 && with.0 == without.0,
                        // A layer that reads the body answers 400 itself, where `Multipart` answers 500.
                        _ => without.0 >= 400 && [without.0, 400].contains(&with.0),
                    };
                    if !is_right {
                        let case = format!("{service}; {outer_name} > {inner_name}; {version:?} {upload:?}");
                        wrong.push(format!("{case}: {} instead of {}", with.0, without.0));
                    }
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{} cases:\n{}", wrong.len(), wrong.join("\n"));
}

/// Without a layer that covers the request, the handler takes this body for a complete one.
#[tokio::test(start_paused = true)]
async fn upload_that_ends_before_its_length_gets_400_on_every_path_that_covers_the_request() {
    for ((outer_name, outer), (inner_name, inner)) in pairs() {
        let route = outer(inner(post(bytes))).layer(RequestBodyLimitLayer::new(LIMIT));
        let (status, _) = send(route, Version::HTTP_2, Upload::EndsBeforeItsLength.body()).await;
        let is_covered = [outer_name, inner_name].iter().any(|name| ![NO_LOCK.0, EXCLUDED.0].contains(name));
        assert_eq!(status, if is_covered { 400 } else { 200 }, "{outer_name} > {inner_name}");
    }
}

#[tokio::test(start_paused = true)]
async fn inner_key_function_repeats_the_413_or_408_of_a_streaming_layer_which_is_counted_and_logged_once() {
    for (body, status, cause) in
        [(Upload::OverTheLimit.body(), 413, "the limit of"), (slow(40), 408, "body_timeout")]
    {
        let recorded = Recorded::start();
        let (outer, inner) =
            (from_fn().max_buffered(15).body_limit(LIMIT), from_body_fn().body_timeout(secs(60)));
        let logged = Logged::start();
        assert_eq!(send(post(bytes).layer((outer, inner)), Version::HTTP_11, body).await.0, status);
        assert_eq!(recorded.sum(REJECTIONS, &[]), 1.0);
        assert_eq!(logged.lines_with(cause).len(), 1, "{}", logged.text());
    }
}

/// The types of the error that a handler reads from `body`, and of that error's sources.
async fn error_types(body: impl http_body::Body<Error: Into<BoxError>>) -> String {
    let error: BoxError = body.collect().await.err().unwrap().into();
    let name = |error: &(dyn Error + 'static)| match error {
        _ if error.is::<axum::Error>() => "axum",
        _ if error.is::<io::Error>() => "io",
        _ if error.is::<LengthLimitError>() => "limit",
        _ => "other",
    };
    successors(Some(&*error as &dyn Error), |&error| error.source()).map(name).collect::<Vec<_>>().join(" ")
}

/// Released programs can downcast at these depths.
#[tokio::test(start_paused = true)]
async fn handler_that_downcasts_an_error_other_than_a_limit_finds_it_inside_axums_error() {
    let broken = || Body::new(StreamBody::new(stream::iter([Err(io::Error::other("reset"))])));
    assert_eq!(error_types(RequestBody::new(broken())).await, "axum io");

    let handler = service_fn(async |request: Request<RequestBody>| {
        Ok::<_, Infallible>(Response::new(error_types(request.into_body()).await))
    });
    let service = from_body_fn().read_body_if(|_| false).layer(handler);
    let response = service.oneshot(Request::post("/").body(broken()).unwrap()).await.unwrap();
    assert_eq!(response.collect().await.unwrap().to_bytes(), "axum io");

    let route = post(async |body: Body| error_types(body).await).layer(from_fn().read_body_if(|_| false));
    assert_eq!(send(route, Version::HTTP_11, broken()).await.1, "axum axum io");
}

#[tokio::test(start_paused = true)]
async fn handler_that_downcasts_the_error_of_a_limit_finds_it_at_the_same_depth_as_without_the_wrapper() {
    async fn check<B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Send + 'static>(
        body: impl Fn() -> B,
    ) {
        let without = error_types(Body::new(body())).await;
        assert!(without.ends_with("limit"));
        assert_eq!(error_types(Body::new(RequestBody::new(body()))).await, without);
    }
    let limited = || Limited::new(Upload::OverTheLimit.body(), LIMIT);
    check(limited).await;
    check(|| Limited::new(Body::new(limited()), 2 * LIMIT)).await;
    check(|| Body::new(limited()).map_frame(|frame| frame)).await;
    check(|| Body::new(limited()).boxed_unsync()).await;
    check(|| Body::new(limited())).await;
}

/// The page of `RequestBody` gives this advice.
#[tokio::test(start_paused = true)]
async fn error_of_a_limit_is_found_before_its_conversion_but_not_afterwards() {
    let read = async || {
        let limited = Body::new(Limited::new(Upload::OverTheLimit.body(), LIMIT));
        RequestBody::new(limited).collect().await.unwrap_err()
    };
    let has_limit = |error: &(dyn Error + 'static)| {
        successors(Some(error), |&error| error.source()).any(|error| error.is::<LengthLimitError>())
    };
    assert!(has_limit(&*read().await));
    assert!(!has_limit(&*anyhow::Error::from_boxed(read().await)));
    assert!(!has_limit(&io::Error::other(read().await)));
}
