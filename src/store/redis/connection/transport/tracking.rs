//! Forwards Redis's reports of changed keys to the *watch*, the component that monitors lock keys.
//!
//! After `CLIENT TRACKING ON`, Redis remembers which keys a RESP3 connection has read. Redis pushes
//! one invalidation when such a key is changed, deleted, evicted or expires, and one for all keys
//! when the database is flushed.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use redis::{PushKind, Value};

use crate::key::LockKey;
use crate::store::{Change, ChangeSink};

/// Receives one connection's invalidation messages, and reports each as a key change.
///
/// Redis stops tracking keys when their connection closes, so later changes would be missed. If
/// tracking was on, dropping this value therefore reports that every key may have changed.
pub(crate) struct Tracking {
    changes: ChangeSink,
    is_on: AtomicBool,
}

impl Tracking {
    pub(crate) fn new(changes: ChangeSink) -> Arc<Self> {
        Arc::new(Self { changes, is_on: AtomicBool::new(false) })
    }

    pub(crate) fn started(&self) {
        self.is_on.store(true, Ordering::Relaxed);
    }

    pub(crate) fn pushed(&self, kind: &PushKind, data: Vec<Value>) {
        if *kind != PushKind::Invalidate {
            return;
        }
        let Some(Value::Array(keys)) = data.into_iter().next() else { return self.changes.send(Change::All) };
        for key in keys {
            if let Value::BulkString(bytes) = key
                && let Some(key) = LockKey::stored(bytes)
            {
                self.changes.send(Change::Key(key));
            }
        }
    }
}

impl Drop for Tracking {
    fn drop(&mut self) {
        if *self.is_on.get_mut() {
            self.changes.send(Change::All);
        }
    }
}
