//! Options available on every layer, with the most commonly used first.

use std::borrow::Cow;
use std::num::NonZeroU8;
use std::sync::Arc;
use std::time::Duration;

use http::Method;
use http::request::Parts;

use super::LockLayer;
use crate::http::options::policy::{HoldUntil, OnDisconnect, OnStoreError, ReleaseMode};
use crate::http::rejection::Rejection;
use crate::http::rejection::custom::IntoErrorResponse;
use crate::lock::LockSettings;
use crate::store::OwnerLabel;

/// Options of every layer.
impl<K: Clone> LockLayer<K> {
    /// The name of this layer's locks in metrics and logs, as with
    /// [`Locker::with_name`](crate::Locker::with_name).
    ///
    /// Each name stays in memory until the process ends, with about 270 series of metrics. **Never take a name from
    /// a request.**
    #[must_use]
    pub fn name(self, name: impl Into<Cow<'static, str>>) -> Self {
        self.change(|layer_state| {
            layer_state.locker = layer_state.locker.with_name(name);
            layer_state.handler_time = Arc::default();
            // These log lines name their lock, so a renamed clone needs its own.
            layer_state.has_logged_no_key = Arc::default();
        })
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

    /// Overrides the locker's settings for this layer. Values that `settings` does not choose stay
    /// as they are.
    #[must_use]
    pub fn settings(self, settings: LockSettings) -> Self {
        self.change(|layer_state| layer_state.set_settings(&settings))
    }

    /// What happens to a running handler when its client disconnects. Default
    /// [`OnDisconnect::RunToEnd`]. Choose [`OnDisconnect::Stop`] only if the handler writes nothing.
    #[must_use]
    pub fn on_disconnect(self, policy: OnDisconnect) -> Self {
        self.change(|layer_state| layer_state.on_disconnect = policy)
    }

    /// Makes the lock a semaphore: up to `limit` requests with the same key run concurrently across
    /// all instances, as with [`LockKey::at_most`](crate::LockKey::at_most). Additional requests
    /// wait up to `max_wait` and then get 429. Each request holds its place until its response
    /// body ends. By default, a handler whose client has left keeps its place until it returns.
    ///
    /// Code that locks the same key without `at_most` does not get exclusive access: it takes just
    /// one of the places. To exclude all other holders, follow the
    /// [exclusive import recipe](crate::LockKey::places).
    ///
    /// The [guide](crate::guide::recipes#semaphores) has an example. The layer's limit applies to each
    /// key of a request, unless the key has a lower one. For a limit per tenant, or on only one of the
    /// keys, call `LockKey::at_most` in the extractor.
    /// To add a limit for all tenants together, use a second layer inside the tenant's.
    #[must_use]
    #[doc(alias = "semaphore")]
    pub fn at_most(self, limit: NonZeroU8) -> Self {
        self.change(|layer_state| layer_state.at_most = Some(limit))
    }

    /// Customizes rejection responses. The `response` callback receives the rejection and the
    /// request head as it arrived at this layer, and returns an [`http::Response`] or any axum
    /// `IntoResponse` type.
    ///
    /// ```
    /// use axum::Json;
    /// use serde_json::json;
    /// # use tower_redis_lock::{LockLayer, Locker, MemoryStore, RouteKey};
    /// # let locker = Locker::new(MemoryStore::new(), "shop:prod:")?;
    /// # let locks = LockLayer::new(locker, RouteKey::new("order:{id}")?.typed::<u64>("id")?);
    ///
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
    /// The callback also formats a [`Rejection`] from further inside: from the handler, the
    /// [`HeldLock`](crate::HeldLock) extractor, or an inner lock layer with no custom responses.
    /// Cookies that inner layers added to such a rejection are kept. Yours are sent last, so they win
    /// if both set the same cookie. Any other header that you set replaces theirs.
    ///
    /// The layer adds the default `Retry-After` and `Cache-Control` headers if your response lacks
    /// them, and stores the rejection in the response extensions. gRPC clients receive your
    /// response too. For non-gRPC requests, returning HTTP status 200 logs a warning.
    ///
    /// A key function's own errors and the rejections of its extractors are sent unchanged.
    /// A layer with this callback copies the head of each request.
    #[must_use]
    pub fn reject_with<R: IntoErrorResponse>(
        self,
        response: impl Fn(Rejection, &Parts) -> R + Send + Sync + 'static,
    ) -> Self {
        self.change(|layer_state| {
            layer_state.reject_with =
                Some(Arc::new(move |rejection, head| response(rejection, head).into_refusal()));
        })
    }

    /// Locks only requests with one of these HTTP methods, in any letter case. Others run without a
    /// lock, so an empty list turns the layer off. Default: all methods.
    ///
    /// A handler that accepts every method, as with axum's `any` and in tonic, should itself reject
    /// the unlocked ones. Listing `GET` also locks `HEAD`, because axum routes both to the same
    /// handler.
    ///
    /// Requests with other methods are counted in `tower_lock_bypassed_total`, and can raise the alert
    /// `TowerLockNotLocking` while no locked request arrives. To avoid that, route them around the
    /// layer.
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
    /// use tower_redis_lock::{LockLayer, OwnerLabel};
    ///
    /// fn with_request_id(locks: LockLayer) -> LockLayer {
    ///     locks.request_label(|head| OwnerLabel::from_untrusted(head.headers.get("x-request-id")?))
    /// }
    /// ```
    #[must_use]
    pub fn request_label(self, label: impl Fn(&Parts) -> Option<OwnerLabel> + Send + Sync + 'static) -> Self {
        self.change(|layer_state| layer_state.request_label = Some(Arc::new(label)))
    }

    /// Sets a function that reads the client's timeout from the request. Default: the
    /// `grpc-timeout` header.
    ///
    /// The request stops waiting for its lock early enough for the client to get an answer. It
    /// leaves a tenth of the timeout, plus the average time of this layer's recent handlers. It may
    /// always wait for half of the timeout, and never beyond `max_wait`. With a timeout of 1 s and
    /// handlers of 100 ms, it waits for up to 800 ms.
    ///
    /// A handler that is much slower than the average can still miss the timeout. Give it a layer
    /// with its own [`name`](Self::name), or lower `max_wait`.
    ///
    /// A short client timeout does not let a request bypass the lock during a brief store failure.
    /// If the timeout shortens the wait, [`OnStoreError::Proceed`] applies only once the store has
    /// been unresponsive for a second.
    #[must_use]
    pub fn client_timeout(
        self,
        timeout: impl Fn(&Parts) -> Option<Duration> + Send + Sync + 'static,
    ) -> Self {
        self.change(|layer_state| layer_state.client_timeout = Arc::new(timeout))
    }
}
