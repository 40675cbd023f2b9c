//! [`LockLayer::from_body_fn`].

use std::convert::identity;

use bytes::Bytes;
use http::request::Parts;

use super::LockLayer;
use crate::http::body::limited_body::SizeLimit;
use crate::http::body::request_body::RequestBody;
use crate::http::key_fn::FromFn;
use crate::http::key_fn::keys::IntoKeys;
use crate::lock::Locker;

/// Default of `body_limit`, the same as in axum.
pub(super) const BODY_LIMIT: usize = 2 * 1024 * 1024;

impl LockLayer<FromFn<RequestBody>> {
    /// Locks the keys that an async function derives from the request head and the buffered body.
    /// This is the hyper and tonic equivalent of [`from_fn`](LockLayer::from_fn).
    ///
    /// `keys` may return any [`IntoKeys`] type. The inner service receives a [`RequestBody`]
    /// containing the original bytes and trailers. Use the same parser in the key function and the
    /// service, so that both agree on which resource is locked.
    ///
    /// The function [runs before the wait](crate::guide::keys#a-key-function-runs-before-the-wait), so
    /// it must change nothing, and what it has read can be stale when the service starts.
    ///
    /// ```
    /// use http::{Request, Response};
    /// use http_body_util::BodyExt;
    /// use tower::{BoxError, ServiceBuilder};
    /// use tower_redis_lock::{KeyError, LockLayer, RequestBody, lock_key};
    ///
    /// fn order(body: &[u8]) -> Result<u64, KeyError> {
    ///     serde_json::from_slice(body).map_err(|_| KeyError::Invalid("not a number".into()))
    /// }
    ///
    /// async fn ship(request: Request<RequestBody>) -> Result<Response<String>, BoxError> {
    ///     let body = request.into_body().collect().await?.to_bytes();
    ///     Ok(Response::new(format!("order {} shipped", order(&body)?)))
    /// }
    ///
    /// # let locker = tower_redis_lock::Locker::new(tower_redis_lock::MemoryStore::new(), "shop:")?;
    /// let locks = LockLayer::from_body_fn(locker, async |_head, body| {
    ///     lock_key!("order", order(&body)?)
    /// });
    /// let service = ServiceBuilder::new().layer(locks).service_fn(ship);
    /// # fn check(_: impl tower::Service<Request<hyper::body::Incoming>>) {}
    /// # check(service);
    /// # Ok::<_, BoxError>(())
    /// ```
    ///
    /// # A file server
    ///
    /// This layer locks the path of each write, and both paths of a move or a copy. The recipe needs
    /// no `axum` feature.
    ///
    /// ```
    /// use http::{Uri, request::Parts};
    /// use tower_redis_lock::{FromFn, KeyError, LockLayer, Locker, RequestBody, lock_key};
    ///
    /// // A method that is not listed here runs without a lock. Add any other that writes in your server.
    /// const WRITES: &[&str] = &["PUT", "PATCH", "POST", "DELETE", "MOVE", "COPY", "MKCOL", "PROPPATCH", "LOCK"];
    ///
    /// fn file_locks(locker: Locker) -> LockLayer<FromFn<RequestBody>> {
    ///     let keys = async |head: Parts, _empty| {
    ///         let mut keys = vec![lock_key!("file", normalise(head.uri.path())?)];
    ///         if head.method == "MOVE" || head.method == "COPY" {
    ///             let target = head.headers.get("destination").and_then(|url| Uri::try_from(url.as_bytes()).ok());
    ///             keys.push(lock_key!("file", normalise(target.ok_or(KeyError::Missing)?.path())?));
    ///         }
    ///         Ok::<_, KeyError>(keys)
    ///     };
    ///     LockLayer::from_body_fn(locker, keys)
    ///         .read_body_if(|_| false) // streams uploads of any size, for up to `max_hold`
    ///         .methods(WRITES.iter().map(|method| method.parse().unwrap()))
    /// }
    ///
    /// // Your code:
    /// /// Gives every spelling of a file the same result: decodes the path exactly as the handler does,
    /// /// and refuses `..`. Returns `/` for the root, because an empty key gets 400.
    /// fn normalise(path: &str) -> Result<String, KeyError> { todo!() }
    /// ```
    ///
    /// Put this layer into the service `uploads` of
    /// [Uploads in hyper](crate::guide::hyper_and_tonic#uploads-in-hyper), whose idle timeout keeps a
    /// silent client from holding its lock until `max_hold`. Replace the handler `upload` there with
    /// one that serves each method in `WRITES`.
    ///
    /// Route reads around the layer. The layer would count them as requests without a lock, so a
    /// nightly backup could raise the alert `TowerLockNotLocking`:
    ///
    /// ```
    /// use std::convert::Infallible;
    /// use http_body_util::Either;
    /// use hyper::{Request, Response, body::{Body as _, Incoming}};
    /// use tower::{ServiceExt, util::BoxCloneService};
    /// use tower_redis_lock::LockedBody;
    ///
    /// # const WRITES: &[&str] = &[];
    /// type Locked = BoxCloneService<Request<Incoming>, Response<LockedBody<String>>, Infallible>;
    /// type Body = Either<LockedBody<String>, String>;
    ///
    /// async fn route(request: Request<Incoming>, uploads: Locked) -> Result<Response<Body>, Infallible> {
    ///     // A `LOCK` without a body only refreshes a WebDAV lock, as a client must during a long upload.
    ///     let is_refresh = request.method() == "LOCK" && request.body().is_end_stream();
    ///     if WRITES.contains(&request.method().as_str()) && !is_refresh {
    ///         Ok(uploads.oneshot(request).await?.map(Either::Left))
    ///     } else {
    ///         Ok(serve_unlocked(request).await.map(Either::Right))
    ///     }
    /// }
    ///
    /// // Your code:
    /// async fn serve_unlocked(request: Request<Incoming>) -> Response<String> { todo!() }
    /// ```
    ///
    /// - **A folder's lock does not cover its files.** A request can delete, move or overwrite a
    ///   folder while one of its files is being written. If that matters, lock the user or the share
    ///   instead of the path.
    /// - Reads are not locked, and an upload can break off, so write to a temporary file,
    ///   [check its length](crate::guide::layers#uploads), and rename it.
    /// - `COPY` locks its source too, so that it cannot copy half of a `PATCH`. A second copy of
    ///   one file therefore waits for the first, and gets 409 after `max_wait`.
    pub fn from_body_fn<F, Fut>(locker: Locker, keys: F) -> Self
    where
        F: FnOnce(Parts, Bytes) -> Fut + Clone + Send + Sync + 'static,
        Fut: Future<Output: IntoKeys> + Send,
    {
        let limit_of = |_: &mut Parts, limit: Option<usize>| {
            let setting = "body_limit: raise it, or use read_body_if so that the lock layer does not read \
                this body";
            Some(SizeLimit { bytes: limit.unwrap_or(BODY_LIMIT), setting })
        };
        let keys = FromFn::new(identity, limit_of, move |head, upload| {
            let keys = keys.clone();
            Box::pin(async move {
                let body = upload.read().await?;
                Ok(keys(head.clone(), body).await.into_keys())
            })
        });
        Self::with_keys(locker, keys)
    }
}
