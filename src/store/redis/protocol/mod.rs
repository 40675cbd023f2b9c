//! Encodes commands, parses replies and classifies errors. These modules do no I/O.

pub(super) mod classify;
pub(super) mod parser;
pub(super) mod request;
pub(super) mod topology;
