//! The tower layer.

mod body;
mod key_fn;
mod layer;
mod rejection;
mod request;
mod serve_until;
