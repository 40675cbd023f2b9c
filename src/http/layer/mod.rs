//! [`LockLayer`]. Its constructors and options have files of their own.
//!
//! The source of keys is a type parameter, because a layer that reads the body needs trait bounds
//! on the body type. The default source accepts any [`CheckableBody`](crate::CheckableBody).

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
/// | stop a handler whose client has disconnected | [`on_disconnect`](Self::on_disconnect) |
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
/// use tower_redis_lock::{HeldLock, LockLayer, Locker, MemoryStore, RouteKey};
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
/// let locks = LockLayer::new(locker, RouteKey::new("order:{id}")?.typed::<u64>("id")?);
/// let app: Router = Router::new()
///     .route("/orders/{id}", get(show).merge(post(ship).route_layer(locks)));
/// # drop(app);
/// # Ok::<_, Box<dyn std::error::Error>>(())
/// ```
///
/// You can also pass the layer to `Router::route_layer`, add it to a
/// [`ServiceBuilder`](tower::ServiceBuilder), or wrap any `http` service in it. The layer then
/// locks every request, unless restricted with [`methods`](Self::methods). Put a CORS layer outside
/// the lock, so that preflights never wait for it.
///
/// If two nested layers use the same key, only the outer layer acquires the lock, and the outer
/// layer's settings apply, including `on_lost`. Parallel sub-requests that inherit a request's
/// extensions therefore share its lock, and do not exclude each other. Both layers need the same
/// `at_most` limit, and one locker or its clones. Otherwise the inner layer can reject the request.
///
/// # Concurrency limits
///
/// The layer is always ready, so a `load_shed` directly outside it never sheds. A concurrency limit
/// outside it also counts waiting requests. See the [layer order](crate::guide::layers#layer-order).
///
/// Put the limit inside the lock, in the same `ServiceBuilder`. With separate `route_layer` calls,
/// requests that wait for the limit still run after their clients have left. To refuse excess
/// requests, add axum's `HandleErrorLayer` and `load_shed` directly before the limit.
///
/// # Request bodies
///
/// If a handler saves an upload, read the [guide to uploads](crate::guide::layers#uploads). Outside axum, read
/// [hyper and tonic](crate::guide::hyper_and_tonic).
///
/// # Resource limits
///
/// | clients can … | bounded by |
/// |---|---|
/// | queue requests for one key | `max_waiters`, 100 per process; others get 409 immediately, or 429 with `at_most` |
/// | try one key concurrently without waiting | 100 per process, or `max_waiters` if that is more; others get 409 or 429 immediately |
/// | queue requests for many keys | 20,000 per process, not counting the first request of each key |
/// | hold a lock with a slow upload or download | `max_hold`, 5 minutes, plus up to one TTL |
/// | send bodies while waiting, or after a refusal | the [body limits](crate::RequestBody#unread-bodies) |
/// | create lock keys in Redis | one per running request, or up to `max_keys` (100) with a key function |
/// | make keys long | 321 bytes plus the prefix, or 4,096 with `LockKey::exact`. Semaphore and queue keys repeat the prefix and add a few bytes |
/// | create queues and fencing counters in Redis | one of each per key; they [expire](crate::guide::operations#what-is-stored) seconds after their last use |
/// | disconnect, so that locks are released in the background | 100,000 queued releases; additional locks expire after their TTL |
/// | leave handlers running after a disconnect | 1,000 per layer, plus requests that were already running or waiting; new requests get 503 |
/// | fill the log | 5 lines in 10 s for each kind of warning and lock name |
///
/// Requests open no additional Redis connections, and create no metric series.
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
        let layer_state = &mut Arc::make_mut(&mut self.setup).layer_state;
        change(layer_state);
        layer_state.locker = layer_state.locker.for_one_layer();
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
