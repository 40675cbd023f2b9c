//! [`CheckableBody`].

use bytes::Bytes;
use http_body_util::{Collected, Empty, Full};

use super::request_body::RequestBody;

/// A request body of which a handler cannot mistake a part for the whole.
///
/// A locked handler keeps running after its client has left. Over HTTP/2, tonic and hyper up to 1.12 then report
/// some cut-off uploads as complete, so the handler would save a part of the upload. hyper 1.13.1 reports each
/// reset, but Cargo cannot require that version of your server. The layer turns
/// such an end into an error, but can do that only for axum's `Body` and for [`RequestBody`].
/// [`LockLayer::new`](crate::LockLayer::new) therefore accepts these two, and bodies that are already
/// complete. Wrap any other body:
///
/// ```
/// use http::Request;
/// use hyper::body::Incoming;
/// use tower::ServiceBuilder;
/// use tower_redis_lock::{LockLayer, RequestBody};
///
/// # fn stack(locks: LockLayer) {
/// let stack = ServiceBuilder::new()
///     .map_request(|request: Request<Incoming>| request.map(RequestBody::new))
///     .layer(locks);
/// # }
/// ```
///
/// Implement this trait for a type of your own only if it contains the whole body, as a parsed message
/// does.
#[diagnostic::on_unimplemented(
    message = "a LockLayer cannot notice a cut-off upload in a request body of type `{Self}`",
    label = "a handler could save a part of this body as the whole",
    note = "add this line directly before the LockLayer in a `ServiceBuilder`: \
            `.map_request(|request: Request<_>| request.map(tower_redis_lock::RequestBody::new))`",
    note = "if the type always contains the whole body, write `impl tower_redis_lock::CheckableBody for {Self} {{}}`"
)]
pub trait CheckableBody: Send + 'static {}

#[cfg(feature = "axum")]
impl CheckableBody for ::axum::body::Body {}
impl CheckableBody for RequestBody {}

impl CheckableBody for () {}
impl CheckableBody for String {}
impl CheckableBody for &'static str {}
impl CheckableBody for Vec<u8> {}
impl CheckableBody for &'static [u8] {}
impl CheckableBody for Bytes {}
impl<D: Send + 'static> CheckableBody for Full<D> {}
impl<D: 'static> CheckableBody for Empty<D> {}
impl<D: Send + 'static> CheckableBody for Collected<D> {}
