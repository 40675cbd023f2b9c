//! Reads request bodies that no handler reads, because the request is waiting for its lock or was
//! rejected.
//!
//! An unread body harms other requests:
//!
//! - Over HTTP/2, it fills the flow control window of its connection. No other request on that
//!   connection can then receive its body, not even the holder of the lock.
//! - Over HTTP/1, the server resets the connection after the response. A proxy that is still
//!   sending then answers 502, and takes the instance out of service.
//! - Over HTTP/1, the server notices a closed connection only after the body. The handler would
//!   start for a client that has left.
//!
//! Buffering and discarding are both best effort: when a limit is reached, the body stays unread,
//! but the request is not rejected.

pub(super) mod discard;
pub(super) mod expect;
pub(super) mod read_ahead;
