//! The tower layer.

mod body;
mod layer;
mod request;
mod with_and_without;
