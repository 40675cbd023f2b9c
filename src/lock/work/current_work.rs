//! The work that the calling code is a part of.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::hold::{Cause, Hold};
use super::scope::{Scope, with_current};
use crate::store::OwnerToken;

/// Whether the calling code runs under a lock for which `is_it` returns true.
pub(crate) fn runs_under(is_it: impl Fn(&Hold) -> bool) -> bool {
    with_current(|scope| scope.with_callers().flat_map(|scope| &scope.holds).any(|hold| is_it(hold)))
}

/// The locks that the calling code runs under, from the outermost work on. A lock that nested layers share
/// is listed once.
pub(crate) fn locks() -> Vec<Arc<Hold>> {
    with_current(|scope| {
        let (scopes, mut seen) = (scope.with_callers().collect::<Vec<_>>(), HashSet::new());
        let holds = scopes.iter().rev().flat_map(|scope| &scope.holds);
        holds.filter(|hold| seen.insert(Arc::as_ptr(hold))).cloned().collect()
    })
}

/// Whether the caller runs under the lock with this token, and so must not wait for it.
pub(crate) fn has_token(token: &OwnerToken) -> bool {
    runs_under(|hold| hold.token() == token)
}

/// Whether the calling code is running under a lost lock, and will be cancelled the next time it
/// yields.
pub(crate) fn is_being_stopped() -> bool {
    with_current(|scope| scope.lost_lock().is_some())
}

/// Whether the calling code is part of work whose caller has left.
pub(crate) fn is_detached() -> bool {
    with_current(|scope| scope.with_callers().any(Scope::is_detached))
}

/// Notes that the running work is polling a stream that writes nothing, because a task does its work. See
/// [`Scope::take_harmless_stream`].
#[inline]
pub(crate) fn note_harmless_stream() {
    with_current(|scope| scope.has_polled_harmless_stream.store(true, Ordering::Relaxed));
}

/// Marks the locks of the running work as cut, because its result reports a timeout. The work
/// itself ends normally, but its timeout has dropped a step whose write may still be in flight.
#[cold]
pub(crate) fn timed_out() {
    with_current(|scope| scope.all_holds().for_each(|hold| hold.mark_cut(Cause::TimedOut)));
}
