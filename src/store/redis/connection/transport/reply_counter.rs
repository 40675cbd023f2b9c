//! Detects whether a connection has answered anything since a certain moment.
//!
//! Replies are counted separately from the commands' futures, because those futures may time out
//! and be dropped long before a reply arrives.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Counts the requests that a connection has answered.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReplyCount(Arc<AtomicU64>);

/// A connection's reply count at one point in time, used to check later whether any more replies
/// have arrived. The snapshot does not keep the connection open.
#[derive(Debug)]
pub(crate) struct ReplySnapshot {
    count: ReplyCount,
    began_at: u64,
}

impl ReplyCount {
    pub(crate) fn add_one(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn snapshot(&self) -> ReplySnapshot {
        ReplySnapshot::new(self, self.get())
    }
}

impl ReplySnapshot {
    /// Creates a snapshot of `count`. `began_at` is the number of replies received so far.
    pub(crate) fn new(count: &ReplyCount, began_at: u64) -> Self {
        Self { count: count.clone(), began_at }
    }

    /// Whether the connection has answered no request since this snapshot was taken.
    pub(crate) fn lasts(&self) -> bool {
        self.count.get() == self.began_at
    }
}
