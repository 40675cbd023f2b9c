//! [`Rejection`]: the status codes and bodies of the responses that the layer makes.
//!
//! A response has `Retry-After` only if the request's work did not start, so a client can always
//! retry such a request safely.

pub(super) mod custom;
pub(super) mod errors;
#[cfg(test)]
mod tests;
#[cfg(feature = "tonic-0_14")]
mod tonic;

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, RETRY_AFTER};
use http::{HeaderMap, HeaderValue, Response, StatusCode};

use crate::error::{AcquireError, LostReason};
use crate::key::KeyError;
use crate::lock::LockSettings;
use crate::store::{Holder, StoreErrorKind};
use crate::telemetry::RejectionStatus;

/// Why a request did not run, or did not finish, because of its lock.
///
/// The layer converts a rejection into a problem document (RFC 9457), or into a gRPC status for a
/// `POST` with `content-type: application/grpc…`. Outer layers can read the rejection from the
/// response extensions. [`LockLayer::reject_with`](crate::LockLayer::reject_with) customizes the
/// response.
///
/// A [`retry_after`](Self::retry_after) tells the client that this request did no work, and can be retried.
/// The client also gets this hint if a handler fails to acquire another lock and returns the error.
/// Handlers should therefore acquire all their locks before changing any data.
///
/// An axum handler can return a `Rejection` directly, or wrap it in a custom error type that
/// delegates to its `into_response`. Every lock error converts into a `Rejection`:
///
/// ```
/// use tower_redis_lock::{HeldLock, Rejection};
///
/// async fn ship(lock: HeldLock) -> Result<String, Rejection> {
///     Ok(format!("shipped with the fencing token {}", lock.fencing_token().await?))
/// }
/// ```
///
/// # Building one in a test
///
/// A variant with named fields can get more of them. Match it with `..`, and build it from an error:
///
/// ```
/// use tower_redis_lock::{AcquireError, Holder, Rejection, StoreError, StoreErrorKind};
///
/// let holder = Holder::from_value(b"another process", None);
/// let timeout = StoreError::new(StoreErrorKind::Timeout, "no answer");
///
/// assert!(matches!(AcquireError::Contended(holder.clone()).into(), Rejection::Contended { .. }));
/// assert!(matches!(AcquireError::QueueFull.into(), Rejection::QueueFull { .. }));
/// assert!(matches!(AcquireError::LimitReached(holder).into(), Rejection::LimitReached { .. }));
/// assert!(matches!(AcquireError::Store(timeout.clone()).into(), Rejection::StoreUnavailable { .. }));
/// assert!(matches!(Rejection::from(timeout), Rejection::Interrupted { .. }));
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Rejection {
    /// Another request, job or program holds the lock: 409. If the holder does not use this crate,
    /// `Retry-After` may be longer than necessary.
    #[non_exhaustive]
    Contended {
        /// How long to wait before retrying, in whole seconds. The estimate is how long locks of
        /// this name are typically held (one second until measured), capped at the lock's remaining
        /// TTL. If the holder has finished and `hold_at_least` is keeping the lock, the estimate is
        /// the remaining TTL.
        ///
        /// Only the layer knows the hold times. An error that `?` converts says 1 s while
        /// the holder is running.
        retry_after: Duration,
    },
    /// The lock is held, and too many requests are already waiting for it: 409.
    #[non_exhaustive]
    QueueFull {
        /// When to try again.
        retry_after: Duration,
    },
    /// All places of the key's semaphore are taken: 429. See
    /// [`LockKey::at_most`](crate::LockKey::at_most).
    #[non_exhaustive]
    LimitReached {
        /// When to try again.
        retry_after: Duration,
    },
    /// The lock store cannot be used, or a lock was lost before the handler began: 503.
    #[non_exhaustive]
    StoreUnavailable {
        /// The cause, for logs. The default response does not show it.
        kind: StoreErrorKind,
    },
    /// The layer is overloaded: 503. Either too much work is still running after its callers left
    /// (see [`OnDisconnect::RunToEnd`](crate::OnDisconnect::RunToEnd)), or buffered request bodies
    /// have reached [`max_buffered`](crate::LockLayer::max_buffered).
    Overloaded,
    /// The client disconnected before a nested lock layer could call its service: 499. No client
    /// sees this response. It goes to the outer handler that called the nested layer, which is
    /// still running because of [`OnDisconnect::RunToEnd`](crate::OnDisconnect::RunToEnd).
    Disconnected,
    /// The service is shutting down: 503.
    ShuttingDown,
    /// There is no key to lock: 400, 404 or 500, see [`KeyError`].
    NoKey(KeyError),
    /// The lock's loss was [noticed](crate::guide::guarantees#when-a-loss-is-noticed) while the
    /// handler ran, and the handler was stopped: 500.
    ///
    /// After a pause of the process, the lock is checked before the handler resumes from an `.await`.
    /// A handler can still return after a noticed loss, for example if it blocked its thread. A
    /// successful response with a body of known size is then replaced with this rejection. These
    /// responses keep their status, and have the [`LostReason`] in their extensions:
    ///
    /// - an error response;
    /// - a 204 or another empty success, and the response to a `HEAD` request;
    /// - every response with [`HoldUntil::ResponseHead`](crate::HoldUntil::ResponseHead).
    ///
    /// A gRPC stream ends with this rejection's status. Any other streamed response is cut off. Over HTTP/1.0, a truncated
    /// response looks complete, so set `proxy_http_version 1.1` in nginx.
    LockLost(LostReason),
    /// A store call such as [`fencing_token`](crate::HeldLock::fencing_token) or
    /// [`holder`](crate::Locker::holder) failed after the handler had started: 503 without
    /// `Retry-After`, or `INTERNAL` in gRPC. The work may be partially done.
    #[non_exhaustive]
    Interrupted {
        /// The cause, for logs. The default response does not show it.
        kind: StoreErrorKind,
    },
    /// The request has more keys than [`max_keys`](crate::LockLayer::max_keys): 400.
    TooManyKeys,
    /// The body is longer than [`body_limit`](crate::LockLayer::body_limit): 413.
    BodyTooLarge,
    /// The body did not arrive within [`body_timeout`](crate::LockLayer::body_timeout): 408.
    BodyTimeout,
    /// The body ended early, or its encoding is broken: 400.
    BodyUnreadable,
}

/// The hold time assumed for `Retry-After` until this process has measured one. Using the lock's
/// remaining TTL would make clients wait too long, because most locks are released well before they
/// expire.
const TYPICAL_HOLD: Duration = Duration::from_secs(1);

/// What a client sees of a rejection.
struct Answer {
    status: StatusCode,
    grpc_status: u8,
    slug: &'static str,
    title: &'static str,
}

impl Rejection {
    /// Converts the error of an acquisition. `typical_hold` is how long locks of this name were
    /// held recently, if that is known.
    pub(crate) fn from_acquire(
        error: &AcquireError,
        settings: &LockSettings,
        typical_hold: Option<Duration>,
    ) -> Self {
        let retry_after = |holder: Option<&Holder>| {
            let remaining = holder.and_then(Holder::remaining);
            let bounds = match holder {
                // The holder's work is done, but the lock is kept until it expires (as with
                // `hold_at_least`). Retrying before then is pointless.
                Some(holder) if holder.is_finished() => [remaining, None, None],
                _ => [remaining, typical_hold.or(Some(TYPICAL_HOLD)), Some(settings.ttl())],
            };
            Duration::from_secs(bounds.into_iter().flatten().map(whole_seconds).min().unwrap_or(1))
        };
        match error {
            AcquireError::Contended(holder) => Self::Contended { retry_after: retry_after(Some(holder)) },
            AcquireError::LimitReached(holder) => {
                Self::LimitReached { retry_after: retry_after(Some(holder)) }
            }
            AcquireError::QueueFull => Self::QueueFull { retry_after: retry_after(None) },
            AcquireError::Store(error) => Self::StoreUnavailable { kind: error.kind() },
            AcquireError::ShuttingDown => Self::ShuttingDown,
            AcquireError::Overloaded => Self::Overloaded,
        }
    }

    fn answer(&self) -> Answer {
        let (status, grpc_status, slug, title) = match self {
            Self::Contended { .. } => (
                StatusCode::CONFLICT,
                10,
                "contended",
                "Another request for the same resource is in progress",
            ),
            Self::QueueFull { .. } => (
                StatusCode::CONFLICT,
                10,
                "queue-full",
                "Too many requests for the same resource are waiting",
            ),
            Self::LimitReached { .. } => (
                StatusCode::TOO_MANY_REQUESTS,
                8,
                "limit-reached",
                "Too many requests of this kind are in progress",
            ),
            Self::StoreUnavailable { .. } | Self::Interrupted { .. } => (
                StatusCode::SERVICE_UNAVAILABLE,
                if self.work_may_be_done() { 13 } else { 14 },
                "store-unavailable",
                "The lock service is unavailable",
            ),
            Self::Overloaded => (
                StatusCode::SERVICE_UNAVAILABLE,
                8,
                "overloaded",
                "Too many requests are still being processed",
            ),
            Self::Disconnected => {
                // nginx logs 499 for a client that has disconnected. `http` has no constant for it.
                let status = StatusCode::from_u16(499).unwrap_or(StatusCode::REQUEST_TIMEOUT);
                (status, 1, "disconnected", "The client has disconnected")
            }
            Self::ShuttingDown => {
                (StatusCode::SERVICE_UNAVAILABLE, 14, "shutting-down", "The service is shutting down")
            }
            Self::NoKey(KeyError::NoRoute) => (StatusCode::NOT_FOUND, 12, "no-route", "Not found"),
            Self::NoKey(KeyError::Application(_)) => {
                let title = "The lock of this route is not set up correctly";
                (StatusCode::INTERNAL_SERVER_ERROR, 13, "misconfigured", title)
            }
            Self::NoKey(_) => {
                (StatusCode::BAD_REQUEST, 3, "no-key", "The request does not identify the resource to lock")
            }
            Self::LockLost(_) => {
                let title = "The lock was lost before the request was done";
                (StatusCode::INTERNAL_SERVER_ERROR, 13, "lock-lost", title)
            }
            Self::TooManyKeys => {
                (StatusCode::BAD_REQUEST, 3, "too-many-keys", "The request names too many resources to lock")
            }
            Self::BodyTooLarge => {
                (StatusCode::PAYLOAD_TOO_LARGE, 8, "body-too-large", "The request body is too large")
            }
            Self::BodyTimeout => {
                (StatusCode::REQUEST_TIMEOUT, 4, "body-timeout", "The request body did not arrive in time")
            }
            Self::BodyUnreadable => {
                (StatusCode::BAD_REQUEST, 3, "body-unreadable", "The request body cannot be read")
            }
        };
        Answer { status, grpc_status, slug, title }
    }

    fn work_may_be_done(&self) -> bool {
        matches!(self, Self::LockLost(_) | Self::Interrupted { .. })
    }

    /// The text for `Display` and `grpc-message`. For `Interrupted`, the text warns that the work
    /// had started. The JSON response uses its `work_may_be_done` field for that warning instead.
    fn message(&self) -> &'static str {
        match self {
            Self::Interrupted { .. } => "The lock service failed after the work had started",
            _ => self.answer().title,
        }
    }

    /// The status of the default response.
    pub fn status(&self) -> StatusCode {
        self.answer().status
    }

    /// The label under which the metrics count this rejection. `None` for the two HTTP statuses
    /// that are not counted: 404 is a routing failure, and 499 reaches no client.
    pub(crate) fn status_label(&self) -> Option<RejectionStatus> {
        let status = self.status();
        RejectionStatus::ALL.iter().copied().find(|label| label.as_str() == status.as_str())
    }

    /// How long the client should wait before retrying. `None` if a retry is pointless or the work
    /// may have started.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Contended { retry_after }
            | Self::QueueFull { retry_after }
            | Self::LimitReached { retry_after } => Some(*retry_after),
            Self::StoreUnavailable { .. } | Self::Overloaded | Self::ShuttingDown => {
                Some(Duration::from_secs(1))
            }
            Self::Disconnected
            | Self::NoKey(_)
            | Self::LockLost(_)
            | Self::Interrupted { .. }
            | Self::TooManyKeys
            | Self::BodyTooLarge
            | Self::BodyTimeout
            | Self::BodyUnreadable => None,
        }
    }

    /// A short identifier for this kind of rejection. The default JSON response has it at the end
    /// of its `type` field: `urn:tower-redis-lock:…`.
    pub fn slug(&self) -> &'static str {
        self.answer().slug
    }

    /// Builds the default response: a problem document that reveals nothing about the key, the
    /// holder or the store.
    ///
    /// For `LockLost` and `Interrupted`, the document includes `"work_may_be_done": true`.
    ///
    /// # In actix-web
    ///
    /// actix-web 4 has its own HTTP types, so convert the response. Build one `Locker` before
    /// `HttpServer::new`, and give each worker a clone.
    ///
    /// ```rs
    /// use actix_web::error::InternalError;
    /// use actix_web::web::{Data, Path};
    /// use actix_web::{Error, HttpResponse, http::StatusCode};
    /// use tower_redis_lock::{Locker, Rejection, lock_key};
    ///
    /// fn refuse(error: impl Into<Rejection>) -> Error {
    ///     let rejection = error.into();
    ///     let (head, body) = rejection.to_response().into_parts();
    ///     let status = StatusCode::from_u16(head.status.as_u16());
    ///     let mut response = HttpResponse::build(status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR));
    ///     for (name, value) in &head.headers {
    ///         response.insert_header((name.as_str(), value.as_bytes()));
    ///     }
    ///     InternalError::from_response(rejection, response.body(body)).into()
    /// }
    ///
    /// async fn ship(locker: Data<Locker>, id: Path<u64>) -> Result<String, Error> {
    ///     let key = lock_key!("order", id).map_err(refuse)?;
    ///     let work = async move { locker.with_lock_scoped(&key, |_held| ship_order(*id)).await };
    ///     // actix drops the handler of a reset connection, which would cut the work.
    ///     actix_web::rt::spawn(work).await.expect("the work panicked").map_err(refuse)
    /// }
    /// ```
    ///
    /// The work runs even if its client left while waiting for the lock. actix's own shutdown drops such
    /// work, so drain the locker first. With actix-web 4.11 or newer, add this to your `HttpServer`.
    /// `shutdown` is the signal future of [`serve_until`](crate::Locker::serve_until), with `async move`:
    ///
    /// ```rs
    /// let server = server.shutdown_signal(async move {
    ///     shutdown.await; // SIGTERM or Ctrl-C
    ///     locker.drain(std::time::Duration::from_secs(30)).await; // as long as actix's own timeout
    /// });
    /// ```
    ///
    /// During the drain, actix still accepts requests, and those that need a lock get 503. Remove the
    /// instance from your load balancer before the signal.
    ///
    /// Neither `max_hold` nor a lost lock stops a closure in `web::block`, so give its calls
    /// [their own timeouts](crate::guide::guarantees#cancellation-and-timeouts).
    pub fn to_response(&self) -> Response<Bytes> {
        let Answer { status, slug, title, .. } = self.answer();
        if status == StatusCode::NOT_FOUND {
            // No route matched. Send the router's usual empty 404.
            let mut response = Response::new(Bytes::new());
            *response.status_mut() = status;
            return response;
        }
        let more = if self.work_may_be_done() { r#","work_may_be_done":true"# } else { "" };
        let body = format!(
            r#"{{"type":"urn:tower-redis-lock:{slug}","title":"{title}","status":{}{more}}}"#,
            status.as_u16()
        );
        let mut response = Response::new(Bytes::from(body));
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        if let Some(after) = self.retry_after() {
            headers.insert(RETRY_AFTER, HeaderValue::from(whole_seconds(after)));
        }
        response
    }

    /// Builds the default response for a gRPC request: the equivalent gRPC status, with no body.
    pub fn to_grpc_response(&self) -> Response<Bytes> {
        let mut response = Response::new(Bytes::new());
        *response.headers_mut() = self.to_grpc_trailers();
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        response
    }

    pub(crate) fn to_grpc_trailers(&self) -> HeaderMap {
        let mut trailers = HeaderMap::new();
        trailers.insert("grpc-status", HeaderValue::from(u16::from(self.answer().grpc_status)));
        trailers.insert("grpc-message", HeaderValue::from_static(self.message()));
        trailers
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.message())
    }
}

impl std::error::Error for Rejection {}

/// Returns `span` in seconds, rounded up and at least 1.
fn whole_seconds(span: Duration) -> u64 {
    (span.as_secs() + u64::from(span.subsec_nanos() > 0)).max(1)
}
