//! How work ends, and what becomes of its locks.

pub(crate) mod cut;
mod endings;
mod enclosing;
mod dropped_calls;
mod handles;
mod permits;
mod detached;
mod spawned;
mod streamed;
mod token_of_running_work;
mod truthful_errors;
