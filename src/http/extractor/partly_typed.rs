//! Finds a [`PathKey`](crate::PathKey) that lacks a type, even if a closure has captured it.
//!
//! `typed` cannot know whether another call follows, and a layer cannot look into a closure. Such a
//! key would therefore fail each request of a service that has started. To fail the start instead,
//! each thread remembers the partly typed keys that it has built, until they are dropped or typed
//! further.

use std::cell::RefCell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use super::template::KeyTemplate;
use crate::store::ConfigError;

thread_local! {
    static PARTLY_TYPED: RefCell<Vec<Weak<PartlyTyped>>> = const { RefCell::new(Vec::new()) };
}

/// Shared by the clones of a partly typed key.
pub(super) struct PartlyTyped {
    template: KeyTemplate,
    is_continued: AtomicBool,
}

impl PartlyTyped {
    /// Returns `None` if `template` is complete. Otherwise [`check`] fails while the result exists.
    pub(super) fn remember(template: &KeyTemplate) -> Option<Arc<Self>> {
        template.check().err()?;
        let key = Arc::new(Self { template: template.clone(), is_continued: AtomicBool::new(false) });
        PARTLY_TYPED.with_borrow_mut(|keys| {
            keys.retain(|key| key.strong_count() > 0);
            keys.push(Arc::downgrade(&key));
        });
        Some(key)
    }

    /// Called when a clone is typed further. An application may keep the key as a base for others.
    pub(super) fn note_continued(&self) {
        self.is_continued.store(true, Ordering::Relaxed);
    }
}

/// Fails if this thread has built a key that has remained partly typed.
pub(crate) fn check() -> Result<(), ConfigError> {
    PARTLY_TYPED.with_borrow(|keys| {
        let keys = keys.iter().filter_map(Weak::upgrade);
        keys.filter(|key| !key.is_continued.load(Ordering::Relaxed)).try_for_each(|key| key.template.check())
    })
}
