//! The application: an upload handler in axum or tonic, which reports what it does.

use std::convert::Infallible;
use std::panic::Location;

use axum::body::Body;
use axum::extract::Request;
use axum::middleware::{Next, from_fn};
use axum::serve::ListenerExt;
use axum::{Router, routing::post};
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use http::{HeaderMap, StatusCode};
use http_body::Frame;
use http_body_util::{BodyStream, StreamBody};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use test_support::eventually::{secs, within};
use test_support::running::Running;
use tokio::io::{DuplexStream, duplex};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tonic::transport::server::TcpIncoming;
use tonic::{Status, Streaming};
use tower::util::MapRequestLayer;
use tower::{Layer, service_fn};
use tower_http::trace::TraceLayer;
use tower_redis_lock::{LockKey, LockLayer, Locker, OnDisconnect, OnStoreError, RequestBody};

use super::client::{Fields, Rows, Wire};

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Keys {
    Extractor,
    Function,
    /// A key function, with a body that `read_body_if` excludes.
    FunctionWithoutBody,
}

pub(super) struct Locks {
    pub(super) locker: Locker,
    pub(super) key: LockKey,
    pub(super) keys: Keys,
    pub(super) on_disconnect: OnDisconnect,
}

/// What has happened to the application's only request.
#[derive(Clone, Default)]
pub(super) struct Events {
    pub(super) arrived: bool,
    /// The server has the response, or has dropped the request.
    pub(super) request_ended: bool,
    pub(super) started: bool,
    /// The body, if it ended without an error.
    pub(super) body: Option<Vec<u8>>,
    pub(super) fields: Fields,
    pub(super) read_error: Option<String>,
    /// The span in which the handler committed.
    pub(super) committed_in: Option<&'static str>,
    pub(super) handler_ended: bool,
    pub(super) delays_reading: bool,
    pub(super) may_commit: bool,
}

#[derive(Clone, Default)]
pub(super) struct App(watch::Sender<Events>);

struct SetOnDrop(App, fn(&mut Events));

impl Drop for SetOnDrop {
    fn drop(&mut self) {
        self.0.set(self.1);
    }
}

impl App {
    pub(super) fn set(&self, change: impl FnOnce(&mut Events)) {
        self.0.send_modify(change);
    }

    pub(super) fn events(&self) -> Events {
        self.0.borrow().clone()
    }

    #[track_caller]
    pub(super) fn until(&self, has_happened: fn(&Events) -> bool) -> impl Future<Output = ()> {
        let what = format!("the wait for an event at {}", Location::caller());
        async move { drop(within(&what, secs(120), self.0.subscribe().wait_for(has_happened)).await) }
    }

    async fn import<E: ToString>(self, body: impl Stream<Item = Result<Vec<u8>, E>>) -> Result<String, E> {
        let _ended = SetOnDrop(self.clone(), |events| events.handler_ended = true);
        self.set(|events| events.started = true);
        self.until(|events| !events.delays_reading).await;
        let body = body.try_concat().await;
        let body =
            body.inspect_err(|error| self.set(|events| events.read_error = Some(error.to_string())))?;
        let reply = format!("{} bytes", body.len());
        self.set(|events| events.body = Some(body));
        self.until(|events| events.may_commit).await;
        let span = tracing::Span::current().metadata().map_or("no span", |span| span.name());
        self.set(|events| events.committed_in = Some(span));
        Ok(reply)
    }

    pub(super) fn router(&self, wire: Wire, locks: Option<Locks>) -> Router {
        let router = if wire == Wire::Grpc { self.tonic(locks) } else { self.axum(locks) };
        let app = self.clone();
        let observe = move |request: Request, next: Next| {
            app.set(|events| events.arrived = true);
            let ended = SetOnDrop(app.clone(), |events| events.request_ended = true);
            async move {
                let _ended = ended;
                next.run(request).await
            }
        };
        router.layer(from_fn(observe)).layer(TraceLayer::new_for_http())
    }

    fn axum(&self, locks: Option<Locks>) -> Router {
        let app = self.clone();
        let handler = async move |headers: HeaderMap, body: Body| {
            app.set(|events| events.fields.headers = headers);
            let data = BodyStream::new(body).map_ok(|frame| {
                if let Some(trailers) = frame.trailers_ref() {
                    app.set(|events| events.fields.trailers = Some(trailers.clone()));
                }
                Vec::from(frame.into_data().unwrap_or_default())
            });
            let Ok(reply) = app.clone().import(data).await else { return Err(StatusCode::BAD_REQUEST) };
            // Echoes the trailers, so that both sized and streamed responses are compared.
            let body = match app.events().fields.trailers {
                Some(trailers) => {
                    let frames = [Frame::data(reply.into()), Frame::trailers(trailers)];
                    Body::new(StreamBody::new(stream::iter(frames.map(Ok::<_, Infallible>))))
                }
                None => Body::from(reply),
            };
            Ok(([("etag", "7"), ("trailer", "checksum")], body))
        };
        let router = Router::new().route("/", post(handler));
        let Some(Locks { locker, key, keys, on_disconnect }) = locks else { return router };
        if keys == Keys::Extractor {
            return router.layer(options(LockLayer::new(locker, key), on_disconnect));
        }
        let locks =
            LockLayer::from_fn(locker, async move || key).read_body_if(move |_| keys == Keys::Function);
        router.layer(options(locks, on_disconnect))
    }

    fn tonic(&self, locks: Option<Locks>) -> Router {
        let app = self.clone();
        let method = service_fn(move |call: tonic::Request<Streaming<Vec<u8>>>| {
            app.set(|events| events.fields.headers = call.metadata().clone().into_headers());
            let reply = app.clone().import(call.into_inner());
            async { Ok::<_, Status>(tonic::Response::new(reply.await?.into_bytes())) }
        });
        let service = service_fn(move |call: Request<RequestBody>| {
            let method = method.clone();
            async { Ok::<_, Infallible>(tonic::server::Grpc::new(Rows).client_streaming(method, call).await) }
        });
        let wrap = MapRequestLayer::new(|call: Request| call.map(RequestBody::new));
        let Some(Locks { locker, key, keys, on_disconnect }) = locks else {
            return Router::new().route_service("/", wrap.layer(service));
        };
        if keys == Keys::Extractor {
            let locks = options(LockLayer::new(locker, key), on_disconnect);
            return Router::new().route_service("/", (wrap, locks).layer(service));
        }
        let locks = LockLayer::from_body_fn(locker, async move |_, _| key)
            .read_body_if(move |_| keys == Keys::Function);
        Router::new().route_service("/", options(locks, on_disconnect).layer(service))
    }
}

fn options<K: Clone>(locks: LockLayer<K>, on_disconnect: OnDisconnect) -> LockLayer<K> {
    locks.on_disconnect(on_disconnect).on_store_error(OnStoreError::Proceed)
}

/// Returns a connection to the new server.
pub(super) async fn serve(wire: Wire, router: Router) -> (TcpStream, Running<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server = Running::start(async move {
        if wire == Wire::Grpc {
            let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
            tonic::transport::Server::builder().serve_with_incoming(router, incoming).await.unwrap();
        } else {
            axum::serve(listener.tap_io(|socket| drop(socket.set_nodelay(true))), router).await.unwrap();
        }
    });
    let socket = TcpStream::connect(address).await.unwrap();
    socket.set_nodelay(true).unwrap();
    (socket, server)
}

/// Like [`serve`], for paused time. Without a socket, a sleep ends only after both sides have
/// handled all that was sent.
pub(super) fn serve_in_memory(wire: Wire, router: Router) -> (DuplexStream, Running<()>) {
    let (client, socket) = duplex(64 * 1024);
    let server = Running::start(async move {
        if wire == Wire::Grpc {
            let incoming = stream::iter([Ok::<_, Infallible>(socket)]).chain(stream::pending());
            tonic::transport::Server::builder().serve_with_incoming(router, incoming).await.unwrap();
        } else {
            let server = auto::Builder::new(TokioExecutor::new());
            // Some clients close the connection in the middle of a request.
            let _ = server.serve_connection(TokioIo::new(socket), TowerToHyperService::new(router)).await;
        }
    });
    (client, server)
}
