//! Which node of a cluster owns which slot, as the nodes report it.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use redis::{Value, from_redis_value};

use crate::key::{LockKey, slot};
use crate::store::redis::connection::open::connector::Connector;
use crate::store::redis::node::Node;
use crate::store::redis::protocol::request::{Command, Request};
use crate::store::redis::protocol::topology::{Address, SLOTS, Shard, shard};
use crate::store::{StoreError, StoreErrorKind};

pub(crate) struct Slots {
    /// The master that owns each slot, indexed by the slot's number. `None` while the owner is
    /// unknown.
    pub(crate) owners: Vec<Option<Arc<Node>>>,
    /// The known nodes: initially the seed nodes from the URL, later all nodes that the cluster
    /// reports. Never empty, so there is always a node to query.
    pub(crate) nodes: Vec<Arc<Node>>,
    /// The node id at each address, from the last reply to `CLUSTER SLOTS`. A different id later
    /// shows that another node has taken over the address.
    ids: HashMap<Address, Vec<u8>>,
    /// The number of masters in the last reply to `CLUSTER SLOTS`.
    masters: usize,
}

impl Slots {
    pub(crate) fn new(nodes: Vec<Arc<Node>>) -> Self {
        Self { owners: vec![None; SLOTS], nodes, ids: HashMap::new(), masters: 0 }
    }

    /// The master that owns `slot`. If that is unknown, returns a random node, which will redirect
    /// the command to the owner.
    pub(crate) fn owner(&self, slot: usize) -> Arc<Node> {
        let any = || &self.nodes[fastrand::usize(..self.nodes.len())];
        Arc::clone(self.owners[slot].as_ref().unwrap_or_else(any))
    }

    /// Returns each master with one key that belongs to it, sorted by the masters' addresses.
    /// `make` generates random keys as candidates.
    pub(crate) fn key_of_each_master(&self, make: impl Fn() -> Option<LockKey>) -> Vec<(Arc<Node>, LockKey)> {
        let mut found: Vec<(Arc<Node>, LockKey)> = Vec::new();
        // Try random keys first, which quickly cover all masters if the slots are evenly
        // distributed. Then try one key per slot, to find masters that own only a few slots.
        let random = std::iter::repeat_with(&make).take(SLOTS / 16).flatten();
        for key in random.chain((0..SLOTS).filter_map(|slot| Some(make()?.in_slot(slot)))) {
            if let Some(owner) = &self.owners[usize::from(slot(key.as_bytes()))]
                && !found.iter().any(|(known, _)| Arc::ptr_eq(known, owner))
            {
                found.push((Arc::clone(owner), key));
            }
            if found.len() == self.masters {
                break;
            }
        }
        found.sort_by_key(|(master, _)| master.connector().address().cloned());
        found
    }

    /// Returns the known node with the connector's address, or adds a new node for it.
    pub(crate) fn node(&mut self, connector: Connector) -> Arc<Node> {
        find(&self.nodes, &connector).unwrap_or_else(|| {
            let node = Node::new(connector, self.nodes[0].reconnects());
            self.nodes.push(Arc::clone(&node));
            node
        })
    }

    /// Whether another Redis node has taken over `node`'s address. `shards` is the slot map just
    /// received from that address. If the map lists a different node id for the address than
    /// before, the sender may belong to another cluster, and the caller must discard the map.
    ///
    /// Always `false` for the seed hosts in the URL. They have to be trusted, because they are the
    /// only way to find the cluster after every node has been replaced.
    pub(crate) fn is_replaced(&self, node: &Connector, shards: &[Shard]) -> bool {
        let mut nodes = shards.iter().flat_map(|(_, nodes)| nodes);
        let own = nodes.find(|(address, _)| node.to(address).address() == node.address());
        let known = node.address().and_then(|address| self.ids.get(address));
        own.zip(known).is_some_and(|((_, id), known)| id != known)
    }

    /// Updates the owners and the nodes from a reply to `CLUSTER SLOTS`. The reply may be
    /// incomplete if its sender does not know all nodes, so unlisted slots keep their previous
    /// owners.
    pub(crate) fn learn(&mut self, shards: &[Shard], from: &Connector) {
        let mut nodes = Vec::new();
        let mut former: Vec<Arc<Node>> = Vec::new();
        let mut count = 0;
        let ids = shards.iter().flat_map(|(_, nodes)| nodes);
        let ids = ids.filter_map(|(address, id)| Some((from.to(address).address()?.clone(), id.clone())));
        self.ids = ids.collect();
        self.masters = shards.iter().map(|(_, nodes)| nodes.first()).collect::<HashSet<_>>().len();
        for (slots, addresses) in shards {
            for (number, (address, _)) in addresses.iter().enumerate() {
                let connector = from.to(address);
                let node = find(&nodes, &connector).unwrap_or_else(|| {
                    let node = self.node(connector);
                    nodes.push(Arc::clone(&node));
                    node
                });
                if number > 0 {
                    continue;
                }
                for owner in &mut self.owners[slots.clone()] {
                    if let Some(owner) = owner.replace(Arc::clone(&node))
                        && !former.iter().chain([&node]).any(|known| Arc::ptr_eq(known, &owner))
                    {
                        former.push(owner);
                    }
                }
            }
            count += slots.clone().count();
        }
        if count == SLOTS {
            self.nodes = nodes;
        }
        // Disconnect from servers that no longer own any slot. This also moves key tracking to the
        // new masters: after a disconnect, the store re-reads all watched keys, and Redis tracks a
        // key on the node where it was read.
        former.retain(|former| !self.owners.iter().flatten().any(|owner| Arc::ptr_eq(owner, former)));
        for former in former {
            former.count_master_change();
            former.close();
        }
    }
}

fn find(nodes: &[Arc<Node>], connector: &Connector) -> Option<Arc<Node>> {
    nodes.iter().find(|node| node.connector().address() == connector.address()).cloned()
}

/// Queries one node for the slot map, and for whether it considers the cluster healthy.
pub(crate) async fn owners(node: &Arc<Node>, limit: Duration) -> Result<(Vec<Shard>, bool), StoreError> {
    let questions = Request::new(Command::Queries(&[&["CLUSTER", "SLOTS"], &["CLUSTER", "INFO"]]));
    let mut reply = node.run(limit, &questions).await?;
    let replies: Result<[Value; 2], _> = match std::mem::take(&mut reply.value) {
        Value::Array(replies) => replies.try_into(),
        _ => Err(Vec::new()),
    };
    let Ok([Value::Array(slots), info]) = replies else { return Err(reply.unexpected("a reply")) };
    let shards: Vec<_> = slots.into_iter().filter_map(shard).collect();
    if shards.is_empty() {
        return Err(StoreError::new(
            StoreErrorKind::ClusterDown,
            "the Redis Cluster cannot store keys, because no hash slots are assigned to its masters: \
             check its setup with `redis-cli --cluster check`",
        ));
    }
    // If the node refuses `CLUSTER INFO`, assume that the cluster is healthy. Otherwise a missing
    // permission would look like an outage, during which requests may run without their lock.
    let works = from_redis_value::<String>(info).map_or(true, |info| info.contains("cluster_state:ok"));
    Ok((shards, works))
}
