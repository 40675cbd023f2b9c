use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::clock::Moment;

type Connection = Arc<dyn Any + Send + Sync>;

/// Tracks connections on which an acquire attempt got no reply and may still reach the server.
///
/// All attempts of one acquisition share this list. If an attempt could still execute after timing
/// out, the store adds the attempt's connection. [`clean_up`](super::LockStore::clean_up) then
/// sends the release on that same connection, so the release cannot overtake the attempt. Dropping
/// the list drops the connections. An empty list does not allocate.
pub struct Unanswered {
    #[expect(clippy::box_collection, reason = "each held lock has a list, which is nearly always empty")]
    connections: Mutex<Option<Box<Vec<Connection>>>>,
    /// The value of [`answered_by`](Self::answered_by), or [`Moment::NEVER`] until the first reply
    /// arrives.
    answered_by: AtomicU64,
    /// The value of [`waits_until`](Self::waits_until).
    waits_until: AtomicU64,
}

impl Unanswered {
    /// An empty list.
    pub const fn new() -> Self {
        Self {
            connections: Mutex::new(None),
            answered_by: AtomicU64::new(Moment::NEVER.0),
            waits_until: AtomicU64::new(Moment::ORIGIN.0),
        }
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
        Self { connections, answered_by: self.answered_by.load(Ordering::Relaxed).into(), ..Self::new() }
    }

    /// Whether Redis replied to any attempt of this acquisition. The caller may never have seen the
    /// reply: a custom store that wraps `RedisStore` can be cancelled between receiving the reply
    /// and returning it.
    pub(crate) fn has_reached_redis(&self) -> bool {
        self.answered_by().is_some()
    }

    /// Returns when the connection behind the latest reply came into use, that is, when it
    /// completed its first acquire attempt for any lock. A recent time means that the connection is
    /// new, possibly because of a failover. Returns `None` if no attempt has had a reply.
    pub(crate) fn answered_by(&self) -> Option<Moment> {
        Some(Moment(self.answered_by.load(Ordering::Relaxed))).filter(|moment| *moment != Moment::NEVER)
    }

    /// Until when an attempt may wait beyond its timeout, because its connection keeps answering. The start of
    /// the clock if no attempt has done so.
    pub(crate) fn waits_until(&self) -> Moment {
        Moment(self.waits_until.load(Ordering::Relaxed))
    }

    pub(crate) fn note_longer_wait(&self, until: Moment) {
        self.waits_until.store(until.0, Ordering::Relaxed);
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
