use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::clock::Moment;

type Connection = Arc<dyn Any + Send + Sync>;

/// The connections that may still deliver an acquisition's unanswered attempts to the server.
///
/// The acquisition owns this list and passes it to each attempt. If a command can still be executed
/// after its timeout, the store adds the connection on which it was sent.
/// [`clean_up`](super::LockStore::clean_up) then uses that connection again, so that it cannot
/// overtake the attempt. Dropping the list drops the connections. An empty list allocates nothing.
pub struct Unanswered {
    #[expect(clippy::box_collection, reason = "each held lock has a list, which is nearly always empty")]
    connections: Mutex<Option<Box<Vec<Connection>>>>,
    /// The value of [`answered_by`](Self::answered_by), or [`Moment::NEVER`] until the first reply
    /// arrives.
    answered_by: AtomicU64,
}

impl Unanswered {
    /// An empty list.
    pub const fn new() -> Self {
        Self { connections: Mutex::new(None), answered_by: AtomicU64::new(Moment::NEVER.0) }
    }

    /// Adds a connection that may still deliver an attempt.
    pub fn add(&self, connection: Arc<dyn Any + Send + Sync>) {
        self.connections.lock().get_or_insert_default().push(connection);
    }

    /// Whether the list is empty, meaning that no attempt has an unknown outcome.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The connections, oldest first.
    pub fn connections(&self) -> Vec<Arc<dyn Any + Send + Sync>> {
        self.connections.lock().as_deref().cloned().unwrap_or_default()
    }

    /// Removes connections that can no longer deliver an attempt.
    pub fn retain(&self, may_deliver: impl Fn(&(dyn Any + Send + Sync)) -> bool) {
        if let Some(connections) = &mut *self.connections.lock() {
            connections.retain(|connection| may_deliver(&**connection));
        }
    }

    /// Moves the contents out and leaves this empty.
    #[must_use]
    pub fn take(&self) -> Self {
        let connections = Mutex::new(self.connections.lock().take());
        Self { connections, answered_by: self.answered_by.load(Ordering::Relaxed).into() }
    }

    /// Whether a `RedisStore` received the reply to an attempt. The caller may never have seen that
    /// reply, if the future was dropped inside a store that wraps the `RedisStore`.
    pub(crate) fn has_reached_redis(&self) -> bool {
        self.answered_by().is_some()
    }

    /// Indicates the age of the connection that last replied to this acquisition: returns the time
    /// of that connection's first reply to any acquire attempt.
    pub(crate) fn answered_by(&self) -> Option<Moment> {
        Some(Moment(self.answered_by.load(Ordering::Relaxed))).filter(|moment| *moment != Moment::NEVER)
    }

    fn len(&self) -> usize {
        self.connections.lock().as_ref().map_or(0, |connections| connections.len())
    }

    pub(crate) fn note_answer(&self, answered_by: Moment) {
        self.answered_by.store(answered_by.0, Ordering::Relaxed);
    }
}

impl Default for Unanswered {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Unanswered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Unanswered").field(&self.len()).finish()
    }
}
