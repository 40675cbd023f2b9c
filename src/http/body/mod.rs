//! Everything that the layer does with a request body. One body passes through these steps:
//!
//! 1. **The request arrives.** [`open_body`] finds out whether the layer can replace a body of this
//!    type. If it cannot, the body is complete ([`checkable`]). If it can, [`cut_off`] wraps the body
//!    before anything reads it, so that a broken upload gives its reader an error.
//! 2. **A key function runs,** if the layer has one. [`upload`] reads the body before the lock is
//!    acquired, within the size and time of [`limited_body`] and the budget of [`memory`]. The
//!    result is a [`request_body`]: the buffered bytes, followed by whatever was not read.
//! 3. **The request waits for its lock.** [`read_ahead`] buffers what arrives meanwhile.
//! 4. **The handler reads** the buffered frames, and then the rest from the client.
//! 5. **Or the request is refused,** at any of these steps. [`discard`] reads the rest in the
//!    background. [`expect`] delays that for a client that waits for `100 Continue`.
//!
//! Steps 3 and 5 exist because an unread body harms other requests:
//!
//! - Over HTTP/2, it fills the flow control window of its connection. No other request on that
//!   connection can then receive its body, not even the holder of the lock.
//! - Over HTTP/1, the server resets the connection after the response. A proxy that is still
//!   sending then answers 502, and takes the instance out of service.
//! - Over HTTP/1, the server notices a closed connection only after the body. The handler would
//!   start for a client that has left.
//!
//! Both steps are best effort: when a limit is reached, the body stays unread, but the request is
//! not rejected.

pub(super) mod checkable;
pub(super) mod open_body;
mod taken_body;
mod cut_off;
pub(super) mod upload;
pub(super) mod request_body;
pub(super) mod limited_body;
pub(super) mod memory;
pub(super) mod read_ahead;
pub(super) mod discard;
pub(super) mod expect;
