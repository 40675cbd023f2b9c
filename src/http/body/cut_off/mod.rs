//! Fails a request body that the server knows to be cut off.
//!
//! hyper and tonic assume that a handler is dropped with its client, so they report some broken
//! uploads as complete:
//!
//! - hyper ends the body normally after an HTTP/2 reset with `NO_ERROR` (up to version 1.12) or
//!   `CANCEL` (up to 1.9).
//! - tonic takes the error of a cancelled call for the end of the client's stream.
//!
//! A handler that outlives its client would then save a part of an upload as the whole. The layer
//! wraps the body before anything reads it, and turns such an end into the error [`CutOff`].
//!
//! A client or proxy can also give up by ending its body normally. No server can tell that from a
//! complete upload, so the handler has to check a declared length or a marked last message.

pub(super) mod declared;
pub(super) mod stream;

use std::error::Error;
use std::fmt;

/// This error has no `source`: tonic would find a cancellation there, and ignore the error.
#[derive(Debug)]
struct CutOff;

impl fmt::Display for CutOff {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("request body was cut off by a disconnect, a cancellation or a timeout")
    }
}

impl Error for CutOff {}
