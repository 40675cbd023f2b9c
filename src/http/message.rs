//! Types and facts of HTTP messages that several modules need.

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderMap, Version};
use http_body::{Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use tower::BoxError;

pub(super) type BoxBody = UnsyncBoxBody<Bytes, BoxError>;
pub(super) type NextFrame = Option<Result<Frame<Bytes>, BoxError>>;

#[inline]
pub(super) fn data_length(frame: &Frame<Bytes>) -> u64 {
    frame.data_ref().map_or(0, |data| data.len() as u64)
}

/// Reduces `size` to what remains after `frame`.
pub(super) fn subtract(size: &mut SizeHint, frame: &Frame<Bytes>) {
    let length = data_length(frame);
    size.set_lower(size.lower().saturating_sub(length));
    if let Some(upper) = size.upper() {
        size.set_upper(upper.saturating_sub(length));
    }
}

#[inline]
pub(super) fn content_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}

/// Whether the request is a gRPC call over HTTP/2.
pub(super) fn is_grpc(head: &Parts) -> bool {
    head.version == Version::HTTP_2
        && head.headers.get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Whether a response with these headers sends its gRPC status in trailers. gRPC-Web sends it in the body.
pub(super) fn has_grpc_trailers(headers: &HeaderMap) -> bool {
    let suffix =
        headers.get(CONTENT_TYPE).and_then(|value| value.as_bytes().strip_prefix(b"application/grpc"));
    matches!(suffix, Some([] | [b'+' | b';', ..]))
}
