//! The options of every layer, in the order in which users need them.

use std::borrow::Cow;
use std::num::NonZeroU8;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::request::Parts;
use http::{Method, Response};

use super::LockLayer;
use crate::http::options::client_timeout::ClientTimeout;
use crate::http::options::policy::{HoldUntil, OnDisconnect, OnStoreError, ReleaseMode};
use crate::http::rejection::Rejection;
use crate::http::rejection::custom::IntoErrorResponse;
use crate::lock::LockSettings;
use crate::store::OwnerLabel;

/// Options of every layer.
impl<K: Clone> LockLayer<K> {
    /// The name of this layer's locks in metrics and logs, as with
    /// [`Locker::with_name`](crate::Locker::with_name).
    #[must_use]
    pub fn name(self, name: impl Into<Cow<'static, str>>) -> Self {
        self.change(|layer_state| layer_state.locker = layer_state.locker.with_name(name))
    }

    /// How long a request waits for its locks. Overrides `max_wait` in the settings. With zero, the
    /// request makes a single attempt.
    ///
    /// # Panics
    ///
    /// If `wait` is longer than 7 days. [`LockSettingsBuilder`](crate::LockSettingsBuilder) returns
    /// an error instead.
    #[must_use]
    #[track_caller]
    pub fn max_wait(self, wait: Duration) -> Self {
        match self.setup.layer_state.locker.settings().to_builder().max_wait(wait).build() {
            Ok(settings) => self.change(|layer_state| layer_state.max_wait = Some(wait)).settings(settings),
            Err(error) => panic!("{error}"),
        }
    }

    /// Overrides the locker's settings for this layer. To keep the locker's other values, start
    /// from `locker.settings().to_builder()`.
    #[must_use]
    pub fn settings(self, settings: LockSettings) -> Self {
        self.change(|layer_state| layer_state.set_settings(&settings))
    }

    /// What happens to a running handler when its client disconnects. Default [`OnDisconnect::Stop`].
    /// Choose [`OnDisconnect::RunToEnd`] if the handler writes.
    ///
    /// If this option is not set, the layer warns once for each lock name when it drops the handler
    /// of a method other than `GET` and `HEAD`.
    #[must_use]
    pub fn on_disconnect(self, policy: OnDisconnect) -> Self {
        self.change(|layer_state| layer_state.on_disconnect = Some(policy))
    }

    /// Makes the lock a semaphore: up to `limit` requests with the same key run concurrently across
    /// all instances, as with [`LockKey::at_most`](crate::LockKey::at_most). An additional request
    /// waits up to `max_wait` and then gets 429. A request counts until its response body ends. A
    /// plain lock on the same key takes only one of the permits; to exclude all requests, follow
    /// the [recipe for an import](crate::guide::layers#exclusive-imports).
    ///
    /// The [guide](crate::guide::layers#semaphores) has an example. If tenants have
    /// different limits, let the extractor return keys with a limit.
    #[must_use]
    #[doc(alias = "semaphore")]
    pub fn at_most(self, limit: NonZeroU8) -> Self {
        self.change(|layer_state| layer_state.at_most = Some(limit))
    }

    /// Answers rejections in the application's own format. `response` gets the head of the request
    /// as it reached this layer, and returns any `IntoResponse` of axum, or an [`http::Response`].
    ///
    /// ```
    /// use axum::Json;
    /// use serde_json::json;
    /// # use tower_redis_lock::{LockLayer, Locker, MemoryStore, RouteKey};
    /// # let locker = Locker::new(MemoryStore::new(), "shop:prod:")?;
    ///
    /// let locks = LockLayer::new(locker, RouteKey::new("order:{id}")?);
    /// let locks = locks.reject_with(|rejection, head| {
    ///     let id = head.headers.get("x-request-id").and_then(|id| id.to_str().ok());
    ///     (rejection.status(), Json(json!({ "error": rejection.slug(), "request": id })))
    /// });
    /// # Ok::<_, Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// To change one kind of rejection, and keep the default for the others:
    ///
    /// ```
    /// use axum::{http::StatusCode, response::IntoResponse};
    /// # use tower_redis_lock::{LockLayer, Rejection};
    ///
    /// # fn with_423(locks: LockLayer) -> LockLayer {
    /// locks.reject_with(|rejection, _| match rejection {
    ///     Rejection::Contended { .. } => (StatusCode::LOCKED, "busy").into_response(),
    ///     other => other.into_response(),
    /// })
    /// # }
    /// ```
    ///
    /// `reject_with` also covers a [`Rejection`] of the [`HeldLock`](crate::HeldLock) extractor, of
    /// the handler, and of an inner layer that has no format of its own. `Retry-After` and
    /// `Cache-Control` are kept unless the response sets them, and the rejection is stored in the
    /// response extensions. A status of 200 is logged as a warning, except for gRPC, whose clients
    /// get this response too.
    ///
    /// A key function's own errors and the rejections of its extractors are sent unchanged.
    /// [`on_rejection`](Self::on_rejection) is less flexible, but does not copy the head of each
    /// request.
    #[must_use]
    pub fn reject_with<R: IntoErrorResponse>(
        self,
        response: impl Fn(Rejection, &Parts) -> R + Send + Sync + 'static,
    ) -> Self {
        self.change(|layer_state| {
            layer_state.on_rejection = None;
            layer_state.reject_with =
                Some(Arc::new(move |rejection, head| response(rejection, head).into_refusal()));
        })
    }

    /// Locks only requests with one of these methods; others run without a lock. Default: all but `OPTIONS`.
    ///
    /// `OPTIONS` requests are CORS preflights, which must not wait. If a handler runs for every method, as with axum's `any`,
    /// let it refuse the methods that are not locked. `GET` includes `HEAD`, because axum answers both with the same handler.
    #[must_use]
    pub fn methods(self, methods: impl IntoIterator<Item = Method>) -> Self {
        self.change(|layer_state| layer_state.methods = Some(methods.into_iter().collect()))
    }

    /// Whether the lock is held until the handler returns or until the response body ends. Default [`HoldUntil::BodyEnd`].
    #[must_use]
    pub fn hold_until(self, end: HoldUntil) -> Self {
        self.change(|layer_state| layer_state.hold_until = end)
    }

    /// Whether the response waits until the store has confirmed the release. Default [`ReleaseMode::BeforeResponse`].
    #[must_use]
    pub fn release(self, mode: ReleaseMode) -> Self {
        self.change(|layer_state| layer_state.release = mode)
    }

    /// What happens to a request when the lock store cannot be used. Default [`OnStoreError::Reject`].
    #[must_use]
    pub fn on_store_error(self, policy: OnStoreError) -> Self {
        self.change(|layer_state| layer_state.on_store_error = policy)
    }

    /// A label for the request, such as its id. The label is stored with the lock, so that other
    /// processes can log which request is the holder. The request label is appended to the label of
    /// the instance ([`LockerBuilder::owner`](crate::LockerBuilder::owner)), as in
    /// `orders-7f9c/req-81`. Default: none.
    ///
    /// ```
    /// use tower_redis_lock::{HeaderKey, LockLayer, Locker, MemoryStore, OwnerLabel};
    ///
    /// let locker = Locker::new(MemoryStore::new(), "lock:")?;
    /// let layer = LockLayer::new(locker, HeaderKey::new("x-tenant")?)
    ///     .request_label(|head| OwnerLabel::from_untrusted(head.headers.get("x-request-id")?));
    /// # drop(layer);
    /// # Ok::<_, Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn request_label(self, label: impl Fn(&Parts) -> Option<OwnerLabel> + Send + Sync + 'static) -> Self {
        self.change(|layer_state| layer_state.request_label = Some(Arc::new(label)))
    }

    /// Sets a function that reads the client's timeout from the request. The request waits no
    /// longer than that for its lock. Default: the `grpc-timeout` header.
    ///
    /// With [`OnStoreError::Proceed`], a request whose client timeout is shorter than `max_wait`
    /// runs without a lock only if the store has not answered for a second.
    #[must_use]
    pub fn client_timeout(
        self,
        timeout: impl Fn(&Parts) -> Option<Duration> + Send + Sync + 'static,
    ) -> Self {
        self.change(|layer_state| layer_state.client_timeout = ClientTimeout::new(timeout))
    }

    /// Builds the response to a rejection, without access to the request head. Prefer
    /// [`reject_with`](Self::reject_with), unless its copy of each request's head costs too much.
    /// If both are set, the later call wins.
    ///
    /// The response is sent as it is, even to gRPC clients, so set its status and `Retry-After`. A
    /// status of 200 is logged as a warning. The rejection is put into its extensions. Default:
    /// [`Rejection::to_response`], and [`Rejection::to_grpc_response`] for gRPC.
    #[must_use]
    pub fn on_rejection(
        self,
        response: impl Fn(&Rejection) -> Response<Bytes> + Send + Sync + 'static,
    ) -> Self {
        self.change(|layer_state| {
            layer_state.reject_with = None;
            layer_state.on_rejection = Some(Arc::new(response));
        })
    }
}
