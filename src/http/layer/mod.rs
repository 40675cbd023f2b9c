//! [`LockLayer`]. Its constructors and options have files of their own.
//!
//! The source of keys is a type parameter, because a layer that reads the body needs trait bounds
//! on the body type. The default source accepts any body type.

// rustdoc lists methods in module order, so the most commonly used modules are declared first.
mod from_head;
#[cfg(feature = "axum")]
mod from_fn;
mod from_body_fn;
mod options;
mod key_fn_options;

use std::fmt;
use std::sync::Arc;

use tower::Layer;

#[cfg(feature = "axum")]
pub use self::from_fn::KeyFn;
use crate::http::options::{LayerState, Setup};
use crate::http::request::acquire::FromHead;
use crate::http::service::LockService;
use crate::lock::Locker;

/// Holds a lock while the wrapped service handles a request.
///
/// A second request for the same key waits up to `max_wait` and then gets 409.
///
/// # Choosing a method
///
/// | to … | call |
/// |---|---|
/// | lock by the path or a header | [`new`](Self::new) |
/// | lock by the user, the body or a lookup, or several keys | [`from_fn`](Self::from_fn), [`from_fn_with_state`](Self::from_fn_with_state) |
/// | lock by the body in hyper or tonic | [`from_body_fn`](Self::from_body_fn) |
/// | name the lock in metrics and logs | [`name`](Self::name) |
/// | let requests wait or hold the lock longer | [`max_wait`](Self::max_wait), [`settings`](Self::settings) |
/// | finish a handler whose client has disconnected | [`on_disconnect`](Self::on_disconnect) |
/// | allow a few requests at a time | [`at_most`](Self::at_most) |
/// | answer in the format of your API | [`reject_with`](Self::reject_with) |
/// | lock only some HTTP methods | [`methods`](Self::methods) |
/// | change when the lock is released | [`hold_until`](Self::hold_until), [`release`](Self::release) |
/// | run requests without a lock while Redis is down | [`on_store_error`](Self::on_store_error) |
/// | change the limits of a key function | [`max_keys`](Self::max_keys), [`body_limit`](Self::body_limit), [`read_body_if`](Self::read_body_if) |
///
/// `new` returns a `LockLayer`, `from_fn` returns a `LockLayer<FromFn<axum::body::Body>>`, and
/// `from_body_fn` returns a `LockLayer<FromFn<RequestBody>>`.
///
/// # Where to put the layer
///
/// Put the layer on the handler, so that other methods of the same path are not locked:
///
/// ```
/// use axum::{Router, extract::Path, routing::{get, post}};
/// use tower_redis_lock::{HeldLock, LockLayer, Locker, MemoryStore, OnDisconnect, RouteKey};
///
/// async fn show(Path(id): Path<u64>) -> String {
///     format!("order {id}")
/// }
///
/// async fn ship(_lock: HeldLock, Path(id): Path<u64>) -> String {
///     format!("order {id} shipped")
/// }
///
/// // In production: RedisStore::new("redis://127.0.0.1/")?
/// let locker = Locker::new(MemoryStore::new(), "shop:prod:")?;
/// let locks = LockLayer::new(locker, RouteKey::new("order:{id}")?.typed::<u64>("id")?)
///     .on_disconnect(OnDisconnect::RunToEnd); // a disconnect does not cut off a write
/// let app: Router = Router::new()
///     .route("/orders/{id}", get(show).merge(post(ship).route_layer(locks)));
/// # drop(app);
/// # Ok::<_, Box<dyn std::error::Error>>(())
/// ```
///
/// You can also pass the layer to `Router::route_layer`, add it to a
/// [`ServiceBuilder`](tower::ServiceBuilder), or wrap any `http` service in it. The layer then
/// locks every HTTP method except `OPTIONS`, unless restricted with [`methods`](Self::methods).
///
/// If two nested layers use the same key, only the outer layer acquires the lock, and the outer
/// layer's settings apply, including `on_lost`.
///
/// The layer is always ready, so a `load_shed` directly outside it never sheds. A concurrency limit
/// outside it also counts waiting requests. See the [layer order](crate::guide::layers#layer-order).
///
/// # Request bodies
///
/// An unread body blocks other uploads on its HTTP/2 connection, and makes a proxy such as nginx
/// answer 502 instead of the layer's 409 or 503. The layer therefore reads such bodies itself,
/// within these limits:
///
/// | if the request … | its body is | for one request | for a layer and its clones |
/// |---|---|---|---|
/// | has waited for 5 ms | buffered for the handler | 8 MiB of memory | 64 MiB of memory each for HTTP/1 and HTTP/2 |
/// | is refused | discarded in the background | 2 s and 64 MiB, or 8 MiB if the length is unknown | 1,024 bodies at a time |
///
/// When a limit is reached, the rest of the body stays unread. Reaching a limit never causes a
/// rejection or delays a response. The handler gets the same frames, trailers and errors as without
/// the layer. The limits exclude the server's per-connection memory, so also limit the number of
/// connections.
///
/// - A body whose declared length is over 8 MiB is not buffered, and blocks its HTTP/2 connection
///   while the request is waiting.
/// - If an HTTP/1.1 client sends `Expect: 100-continue`, the layer does not trigger `100 Continue`,
///   so it does not buffer the body. After a refusal, it discards what the client sends anyway, and
///   closes the connection.
/// - Over HTTP/1, the server notices a disconnect only after the body. If the body is not buffered
///   completely, the handler can start although the client left while waiting.
/// - The stream of a refused gRPC call is reset instead of discarded.
/// - Discarding stops 0.25 s after the locker begins shutting down, and does not delay
///   `Locker::drain`.
/// - The timer of a `RequestBodyTimeoutLayer` outside this layer starts when buffering begins.
/// - A layer with a key function reads the body before waiting for the lock, within
///   [`max_buffered`](Self::max_buffered). The limits for buffering above apply only to bodies
///   that [`read_body_if`](Self::read_body_if) excludes.
///
/// **If an upload is cut off, the handler reads an error,** even where hyper or tonic would report
/// a normal end. For HTTP/2 bodies without a `content-length`, this has three limits:
///
/// - The check ends when the handler returns its response, as in a bidirectional stream.
/// - A gRPC stream counts as cut off unless its end arrived before the call was cancelled or timed
///   out.
/// - Some outer layers, such as decompression, hide whether the client has ended the body. If the
///   handler reaches the end only after a disconnect or an outer timeout, even a complete body then
///   counts as cut off. Read the body before the work, or use a key function.
///
/// [`new`](Self::new) accepts any type of body, but reads and checks only `axum::body::Body` and
/// [`RequestBody`](crate::RequestBody). With hyper or tonic, or after a layer in the same
/// `ServiceBuilder` that changes the type, convert the body first:
///
/// ```
/// use http::{Request, Response};
/// use hyper::body::Incoming; // with tonic: tonic::body::Body
/// use tower::{BoxError, ServiceBuilder};
/// use tower_redis_lock::RequestBody;
/// # use tower_redis_lock::{LockLayer, Locker, MemoryStore, lock_key};
/// # let locks = LockLayer::new(Locker::new(MemoryStore::new(), "shop:")?, lock_key!("stock")?);
/// # async fn handler(_: Request<RequestBody>) -> Result<Response<String>, BoxError> { Ok(Response::default()) }
///
/// let service = ServiceBuilder::new()
///     .map_request(|request: Request<Incoming>| request.map(RequestBody::new))
///     .layer(locks)
///     .service_fn(handler);
/// # fn check(_: impl tower::Service<Request<Incoming>>) {}
/// # check(service);
/// # Ok::<_, BoxError>(())
/// ```
#[derive(Clone)]
pub struct LockLayer<K = FromHead> {
    setup: Arc<Setup<K>>,
}

impl<K: Clone> LockLayer<K> {
    pub(crate) fn with_keys(locker: Locker, keys: K) -> Self {
        Self { setup: Arc::new(Setup { layer_state: LayerState::new(&locker), keys }) }
    }

    pub(crate) fn change_keys(mut self, change: impl FnOnce(&mut K)) -> Self {
        change(&mut Arc::make_mut(&mut self.setup).keys);
        self
    }

    fn change(mut self, change: impl FnOnce(&mut LayerState)) -> Self {
        change(&mut Arc::make_mut(&mut self.setup).layer_state);
        self
    }
}

impl<S, K> Layer<S> for LockLayer<K> {
    type Service = LockService<S, K>;

    fn layer(&self, inner: S) -> Self::Service {
        LockService::new(inner, Arc::clone(&self.setup))
    }
}

impl<K> fmt::Debug for LockLayer<K> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockLayer")
            .field("locker", &self.setup.layer_state.locker)
            .field("methods", &self.setup.layer_state.methods)
            .finish_non_exhaustive()
    }
}
