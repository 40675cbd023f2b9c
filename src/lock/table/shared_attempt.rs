//! Lets a request that cannot wait take the result of an attempt that is already in flight (rule 2
//! in [`super`]). Otherwise, each such request for a hot key would send its own attempt.
//!
//! The request that *joins* an attempt leaves its key's queue, because each update of a queue scans
//! all of its claims. The request that sent the attempt publishes the result, see
//! `locker/acquire/join.rs`.

use std::sync::{Arc, Weak};

use super::key_queue::KeyQueue;
use super::state::{ClaimState, SharedAttempt};
use crate::clock::Moment;

/// Another request's attempt, whose result this request can take.
pub(crate) struct Joinable {
    pub(crate) attempt: Weak<SharedAttempt>,
    /// When the other request counts as no longer polled.
    pub(crate) until: Moment,
}

impl<H> ClaimState<H> {
    /// Returns the channel for the attempt that this request is about to send, if others may join it.
    ///
    /// A request that found its key idle shares nothing. An uncontended lock then needs no channel,
    /// and such a request delays no other if it is no longer polled. A semaphore shares nothing
    /// either, because a granted place says nothing about the other places.
    pub(super) fn share_attempt(&mut self) -> Option<Arc<SharedAttempt>> {
        let wait = self.wait.as_mut().filter(|wait| wait.found_key_in_use && !self.wants.has_limit())?;
        let attempt = Arc::default();
        wait.shared_attempt = Arc::downgrade(&attempt);
        Some(attempt)
    }
}

impl<H> KeyQueue<H> {
    /// Returns an attempt whose result the request at `index` can take, instead of sending its own.
    #[cold]
    pub(super) fn attempt_to_join(&self, index: usize, now: Moment) -> Option<Joinable> {
        let claim = &self.claims[index];
        let options = &claim.wait.as_ref()?.options;
        // Only a request's own attempt can show whether its token is in the store already, or
        // whether a token that it has waited for in vain still blocks the key.
        let needs_own_attempt = claim.token_state.has_traces() || self.has_predecessors(index);
        if options.has_time(now) || options.has_joined || needs_own_attempt {
            return None;
        }
        self.claims.iter().filter(|other| other.wants == claim.wants && other.is_polled(now)).find_map(
            |other| {
                let wait = other.wait.as_ref()?;
                // An attempt from before a local release could report the released lock as held.
                let is_current = wait.shared_attempt.strong_count() > 0 && !wait.is_refusal_outdated;
                (is_current && wait.options.command_timeout == options.command_timeout)
                    .then(|| Joinable { attempt: Weak::clone(&wait.shared_attempt), until: wait.overdue_at })
            },
        )
    }
}
