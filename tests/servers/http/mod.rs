//! The tower layer.

mod layer;
mod request;
mod unread;
