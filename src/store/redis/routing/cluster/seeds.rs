//! Detects a restart or failover that happens before the store knows the cluster's slot map.
//!
//! Until the first redirect, commands go to the *seed nodes* in the URL. Later commands go to the
//! addresses that the cluster announces, over new connections. If a master's failure causes this
//! switch, only the abandoned seed connection shows the failure. Without this module, new work
//! would then start immediately, while holders of lost locks are still running.
//!
//! A seed connection that was closed while idle also counts as a failure. Connection ids cannot
//! rule out a restart here, and the needless delay happens only at the switch.

use std::sync::Arc;

use crate::clock::Moment;
use crate::store::redis::connection::failover::replacement::FailoverSign;
use crate::store::redis::node::Node;
use crate::store::redis::routing::slots::Slots;

#[derive(Default)]
pub(super) struct UsedSeeds {
    /// Each seed node with the slot of its first command. The owner of that slot is either the same
    /// server under its announced address, or the server's successor.
    nodes: Vec<(Arc<Node>, usize)>,
    /// Whether a command has gone to an announced address. No seeds are added after that: a store
    /// that may not fetch the slot map keeps using them, and would repeat the delay for every slot.
    has_switched: bool,
}

impl UsedSeeds {
    /// Call this before sending a command for `slot` to `target`. Marks `target` as possibly
    /// replaced if it takes over from a seed node that has failed.
    pub(super) fn note_target(&mut self, target: &Arc<Node>, slot: usize, slots: &Slots) {
        if target.connector().address().is_none() {
            if !self.has_switched && !self.nodes.iter().any(|(seed, _)| Arc::ptr_eq(seed, target)) {
                self.nodes.push((Arc::clone(target), slot));
            }
            return;
        }
        self.has_switched = true;
        let may_own =
            |slot: usize| slots.owners[slot].as_ref().is_none_or(|owner| Arc::ptr_eq(owner, target));
        for (seed, _) in self.nodes.extract_if(.., |(_, slot)| may_own(*slot)) {
            if seed.has_failed() {
                target.connector().server().suspect(Moment::ORIGIN, FailoverSign::RefusedConnection);
            }
        }
    }
}
