//! Detects a restart or failover that happens before the store knows the cluster's slot map.
//!
//! Until the first redirect, commands go to the *seed nodes* in the URL. Later commands go to the
//! addresses that the cluster announces, over new connections. If a master's failure causes this
//! switch, only the abandoned seed connection shows the failure. Without this module, new work
//! would then start immediately, while holders of lost locks are still running.

use std::sync::Arc;

use crate::clock::Moment;
use crate::store::redis::connection::failover::replacement::FailoverSign;
use crate::store::redis::node::Node;

#[derive(Default)]
pub(super) struct UsedSeeds {
    nodes: Vec<Arc<Node>>,
    /// Whether a command has gone to an announced address. Only the first switch counts, because a
    /// store that may not fetch the slot map returns to the seed nodes for every new slot.
    has_switched: bool,
}

impl UsedSeeds {
    /// Call this before sending a command to `target`. At the switch to announced addresses, marks
    /// `target` as possibly replaced if the connection to a seed node has failed.
    pub(super) fn note_target(&mut self, target: &Arc<Node>) {
        if self.has_switched {
            return;
        }
        if target.connector().address().is_some() {
            self.has_switched = true;
            let seeds = std::mem::take(&mut self.nodes);
            if seeds.iter().any(|seed| seed.has_failed()) {
                target.connector().server().suspect(Moment::ORIGIN, FailoverSign::RefusedConnection);
            }
        } else if !self.nodes.iter().any(|seed| Arc::ptr_eq(seed, target)) {
            self.nodes.push(Arc::clone(target));
        }
    }
}
