//! The tower layer.

mod layer;
mod request;
mod unread;
mod with_and_without;
