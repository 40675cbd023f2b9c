//! Reads request bodies that no handler reads, because the request waits or was refused.
//!
//! An unread body harms other requests:
//!
//! - Over HTTP/2, it fills the flow control window of its connection. No other request on that
//!   connection can then receive its body, not even the holder of the lock.
//! - Over HTTP/1, the server resets the connection after the response. A proxy that is still
//!   sending then answers 502, and takes the instance out of service.
//!
//! Both remedies are best effort: at a limit, the body stays unread, and no request is refused.

pub(super) mod discard;
pub(super) mod read_ahead;

use http::Version;
use http::header::EXPECT;
use http::request::Parts;

/// Whether the client sends its body only on request. The first poll of such a body makes hyper
/// send `100 Continue`, which it does only over HTTP/1.1.
pub(super) fn awaits_continue(head: &Parts) -> bool {
    head.version == Version::HTTP_11 && head.headers.contains_key(EXPECT)
}
