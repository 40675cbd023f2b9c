//! [`Holding`]: the locks that a caller already has while it waits for another one.

use std::sync::Arc;

use super::provisional::ProvisionalLocks;
use crate::lock::work::{Hold, current_work};

/// Finds the locks of the running work, and adds those that its scope does not know.
#[derive(Clone, Copy, Default)]
pub(super) struct Holding<'a> {
    /// The locks of a request's outer layers. A task between two layers hides them from the inner one's scope.
    pub(super) outer_layers: &'a [Arc<Hold>],
    /// What a call for several keys has acquired so far.
    pub(super) earlier_keys: Option<&'a ProvisionalLocks>,
}

impl Holding<'_> {
    fn any(self, is_it: impl Fn(&Hold) -> bool + Copy) -> bool {
        self.earlier_keys.is_some_and(|earlier| earlier.any(is_it))
            || self.outer_layers.iter().any(|hold| is_it(hold))
            || current_work::runs_under(is_it)
    }

    pub(super) fn has_any_lock(self) -> bool {
        self.any(|_| true)
    }

    /// Whether the caller has a lock that is not only a place of a semaphore.
    pub(super) fn has_ordinary_lock(self) -> bool {
        self.any(|hold| !hold.is_only_a_limit())
    }

    /// Whether the work around the call has such a lock.
    pub(super) fn is_in_ordinary_lock(self) -> bool {
        Self { earlier_keys: None, ..self }.has_ordinary_lock()
    }

    /// Returns each lock once: those of the work from the outermost on, and then those of the call.
    pub(super) fn locks(self) -> Vec<Arc<Hold>> {
        let mut locks = current_work::locks();
        let is_known = |hold: &Arc<Hold>| locks.iter().any(|known| Arc::ptr_eq(known, hold));
        let hidden: Vec<_> = self.outer_layers.iter().filter(|hold| !is_known(hold)).cloned().collect();
        locks.splice(..0, hidden);
        locks.extend(self.earlier_keys.iter().flat_map(|earlier| earlier.holds()));
        locks
    }
}
