//! Keeps the slot map of a [`Cluster`] current: asks the nodes for it, and applies redirects.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::MutexGuard;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::{Cluster, RETRY_PAUSE, SLOT_MAP_TIMEOUT, State, masters};
use crate::store::redis::connection::transport::task::spawn_to_end;
use crate::store::redis::node::Node;
use crate::store::redis::routing::slots::owners;
use crate::store::{StoreError, StoreErrorKind};

/// If a node has not returned the slot map after this time, the next node is queried too, so that a
/// dead node does not use up the timeout.
const NEXT_NODE: Duration = Duration::from_millis(50);
/// The text in the error with which a standalone server answers `CLUSTER SLOTS`.
const NO_CLUSTER: &str = "cluster support disabled";

impl Cluster {
    /// Fetches the slot map from the cluster. Nodes to which a connection is already open are
    /// queried first.
    pub(crate) async fn learn(&self, limit: Duration) -> Result<(), StoreError> {
        let mut nodes = self.state.lock().slots.nodes.clone();
        fastrand::shuffle(&mut nodes);
        nodes.sort_by_key(|node| !node.is_open());
        self.ask(nodes, limit).await
    }

    /// Locks and returns the state, after applying any newer slot map that another of the store's
    /// routers has fetched.
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        let last = self.shared_slot_map.lock().clone();
        if let Some(last) =
            last.filter(|last| state.answer.as_ref().is_none_or(|known| !Arc::ptr_eq(known, last)))
        {
            state.slots.learn(&last, self.connector());
            state.answer = Some(last);
        }
        state
    }

    pub(super) fn moved(self: &Arc<Self>, slot: usize, owner: Arc<Node>) {
        self.state.lock().slots.owners[slot] = Some(Arc::clone(&owner));
        // A redirect to a node that was not a master in the last slot map suggests a failover,
        // which may have lost locks. `promoted` delays new work, so that the holders of those locks
        // can stop first.
        //
        // The node could also be a newly added master, which causes one needless delay. There is no
        // time to fetch a map and check, because the redirected command is resent immediately.
        let last = self.shared_slot_map.lock().clone();
        if last
            .zip(owner.connector().address())
            .is_some_and(|(last, address)| !masters(&last).contains(address))
        {
            owner.connector().server().promoted();
        }
        // Fetch the whole slot map in the background, because other slots have probably moved too.
        if self.try_start_query() {
            let cluster = Arc::clone(self);
            spawn_to_end(async move { cluster.ask(vec![owner], SLOT_MAP_TIMEOUT).await });
        }
    }

    /// Polls the other nodes until the slot has an owner other than `server`. This lets a command
    /// that is stuck on a dead master switch to the new master.
    ///
    /// If `server` imports the slot from `source`, that node is no new owner either. The polls also
    /// show whether the rest of the cluster works, without which a timeout would be inconclusive.
    pub(super) async fn replaced(
        self: &Arc<Self>,
        slot: usize,
        server: &Arc<Node>,
        source: Option<&Arc<Node>>,
        pause: Duration,
    ) {
        let is_new =
            |owner| !Arc::ptr_eq(&owner, server) && source.is_none_or(|source| !Arc::ptr_eq(&owner, source));
        loop {
            self.pause(server, pause + server.round_trip()).await;
            if self.state().slots.owners[slot].clone().is_some_and(is_new) {
                return;
            }
        }
    }

    pub(super) async fn pause(self: &Arc<Self>, suspect: &Arc<Node>, pause: Duration) {
        sleep(pause).await;
        if let Some(asking) = self.ask_others(suspect) {
            let _known = asking.await;
        }
    }

    /// Fetches the slot map in the background from nodes other than `suspect`. Returns `None` if
    /// another task is already fetching the map, or has just done so.
    pub(super) fn ask_others(self: &Arc<Self>, suspect: &Arc<Node>) -> Option<JoinHandle<()>> {
        self.try_start_query().then(|| {
            let cluster = Arc::clone(self);
            let mut nodes = self.state.lock().slots.nodes.clone();
            nodes.retain(|node| !Arc::ptr_eq(node, suspect));
            fastrand::shuffle(&mut nodes);
            spawn_to_end(async move { drop(cluster.ask(nodes, SLOT_MAP_TIMEOUT).await) })
        })
    }

    /// Rate-limits slot map queries, so that failing commands do not each send their own. Returns
    /// `true` if the caller may query now, and then refuses other callers for a while.
    fn try_start_query(&self) -> bool {
        let now = self.clock.now();
        let mut state = self.state.lock();
        let may_ask = now >= state.ask_at;
        if may_ask {
            state.ask_at = now + SLOT_MAP_TIMEOUT;
        }
        may_ask
    }

    /// Queries the nodes in turn until one returns a slot map, and stores that map.
    async fn ask(&self, nodes: Vec<Arc<Node>>, limit: Duration) -> Result<(), StoreError> {
        // Alternate between the known node addresses and the host names in the URL. If every node
        // has been replaced, the known addresses may be dead, and only DNS can locate the new
        // nodes.
        let mut entries = self.by_name.clone();
        let limit =
            nodes.iter().chain(&entries).map(|node| node.adjusted_timeout(limit)).max().unwrap_or(limit);
        fastrand::shuffle(&mut entries);
        let mut nodes = nodes.into_iter();
        let mut others = entries.into_iter();
        let mut answers = FuturesUnordered::new();
        let mut failure =
            StoreError::new(StoreErrorKind::Timeout, format!("no cluster node answered within {limit:?}"));
        let first = async {
            loop {
                let next = nodes.next();
                std::mem::swap(&mut nodes, &mut others);
                let next = next.or_else(|| nodes.next());
                let pause = next.as_ref().map_or(NEXT_NODE, |node| node.adjusted_timeout(NEXT_NODE));
                match next {
                    Some(node) => answers.push(async move { (owners(&node, limit).await, node) }),
                    None if answers.is_empty() => return None,
                    None => {}
                }
                tokio::select! {
                    Some((answer, node)) = answers.next() => match answer {
                        Ok((shards, _)) if self.state.lock().slots.is_replaced(node.connector(), &shards) => {
                            let message = "the cluster layout from this address was ignored, because a \
                                 different node now answers there";
                            failure = StoreError::new(StoreErrorKind::ClusterDown, message);
                        }
                        Ok(answer) => return Some((answer, node)),
                        Err(error) => {
                            if node.connector().address().is_none() && error.to_string().contains(NO_CLUSTER) {
                                self.is_standalone.store(true, Ordering::Relaxed);
                            }
                            if error.kind() != StoreErrorKind::Timeout && self.by_name.iter().any(|entry| Arc::ptr_eq(entry, &node)) {
                                node.close();
                            }
                            failure = error;
                        }
                    },
                    () = sleep(pause) => {}
                }
            }
        };
        let answer = timeout(limit + NEXT_NODE, first).await;
        let now = self.clock.now();
        let mut state = self.state.lock();
        state.ask_at = now + RETRY_PAUSE;
        state.failed_at = Some(now);
        let Ok(Some(((mut shards, works), node))) = answer else { return Err(failure) };
        self.is_standalone.store(false, Ordering::Relaxed);
        if works {
            state.worked_at = now;
            state.failed_at = None;
        }
        self.by_name.iter().for_each(|entry| entry.close());
        // A node may leave the host of an address empty. Fill in the host of the node that sent the
        // map.
        for (address, _) in shards.iter_mut().flat_map(|(_, nodes)| nodes) {
            *address = node.connector().to(address).address().cloned().unwrap_or_default();
        }
        state.slots.learn(&shards, self.connector());
        let mut last = self.shared_slot_map.lock();
        if last.as_deref() != Some(&shards) {
            let before = last.as_deref().map(|last| masters(last)).unwrap_or_default();
            let now = masters(&shards);
            // Distinguish a failover from a cluster that has grown. If a master has disappeared,
            // the new masters may be promoted replicas that lack some locks, so delay new work. If
            // all the old masters remain, the new ones get their keys by slot migration, which
            // loses no locks.
            if !before.is_subset(&now) {
                now.difference(&before).for_each(|address| self.connector().to(address).server().promoted());
            }
            *last = Some(Arc::new(shards));
        }
        state.answer.clone_from(&last);
        Ok(())
    }
}
