//! Finds a [`PathKey`](crate::PathKey) that lacks a type, even if a closure has captured it.
//!
//! `typed` cannot know whether another call follows, and a layer cannot look into a closure. Such a
//! key would therefore fail each request of a service that has started. To fail the start instead,
//! each thread remembers the partly typed keys that it has built, for as long as they exist.

use std::cell::RefCell;
use std::sync::{Arc, Weak};

use crate::store::ConfigError;

thread_local! {
    static PARTLY_TYPED: RefCell<Vec<Weak<ConfigError>>> = const { RefCell::new(Vec::new()) };
}

/// Makes [`check`] return `error` until the result, and each clone of it, is dropped.
pub(super) fn remember(error: ConfigError) -> Arc<ConfigError> {
    let error = Arc::new(error);
    PARTLY_TYPED.with_borrow_mut(|errors| {
        errors.retain(|error| error.strong_count() > 0);
        errors.push(Arc::downgrade(&error));
    });
    error
}

/// Fails if this thread has built a partly typed key that still exists.
pub(crate) fn check() -> Result<(), ConfigError> {
    match PARTLY_TYPED.with_borrow(|errors| errors.iter().find_map(Weak::upgrade)) {
        Some(error) => Err(ConfigError::clone(&error)),
        None => Ok(()),
    }
}
