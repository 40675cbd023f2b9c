//! Routes commands in a Redis Cluster, where each key belongs to a slot, and each slot is owned by
//! one master.
//!
//! The store fetches the slot map from one node, and updates the map on each `MOVED` redirect.
//! While a master is unresponsive or rejecting commands, the store polls other nodes to see whether
//! the slot has a new owner. An error from one master, such as running out of memory, counts as a
//! store outage only if no other master can grant locks.

mod seeds;
mod slot_map;

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;

use self::seeds::UsedSeeds;
use super::budget::Budget;
use super::slots::Slots;
use crate::clock::{Clock, Moment};
use crate::key::{LockKey, slot};
use crate::store::redis::commands;
use crate::store::redis::connection::link::Reply;
use crate::store::redis::connection::open::connector::Connector;
use crate::store::redis::node::{Node, Reconnects};
use crate::store::redis::protocol::classify::{is_split, redirect};
use crate::store::redis::protocol::request::Request;
use crate::store::redis::protocol::topology::{Address, Shard};
use crate::store::{Evidence, OwnerToken, StoreError, StoreErrorKind};

/// The pause before a failed command is retried. Also the pause between two slot map queries that
/// are triggered by failures.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The base timeout for a slot map query. High-latency nodes get additional time.
pub(super) const SLOT_MAP_TIMEOUT: Duration = Duration::from_millis(250);
/// How long the cluster is presumed down after a slot map query fails or reports it as down. If a
/// command starts in this window and fails, the failure counts as an outage of the whole cluster.
/// The window ends early when a node reports that the cluster is healthy.
const OUTAGE_WINDOW: Duration = Duration::from_secs(2);
/// How many redirects one command follows immediately. Any more redirects indicate that the nodes
/// disagree about the slot's owner, so the command pauses before each subsequent retry.
const REDIRECTS: u32 = 2;
const MIGRATING: &str = "the key's slot is migrating: try again when the migration has finished";

/// The latest slot map. A store has separate routers for requests, renewals and watching keys, and
/// they all share this map. A renewal thus finds its master without fetching the map again, which
/// could fail if the nodes have reached their connection limit.
pub(crate) type SharedSlotMap = Arc<Mutex<Option<Arc<Vec<Shard>>>>>;

pub(crate) struct Cluster {
    /// The connectors for the nodes that the URL lists.
    entries: Vec<Connector>,
    /// The seed nodes from the URL, used only to fetch the slot map. Their connections are closed
    /// after each successful fetch, so that the next fetch repeats the DNS lookup and picks up any
    /// new addresses.
    by_name: Vec<Arc<Node>>,
    shared_slot_map: SharedSlotMap,
    state: Mutex<State>,
    pub(crate) reconnects: Reconnects,
    /// Set when a server in the URL reports that cluster support is disabled. A store with a
    /// `redis://` URL enters cluster mode automatically on a redirect. This flag switches the store
    /// back to single-server mode.
    is_standalone: AtomicBool,
    clock: Clock,
}

struct State {
    slots: Slots,
    seeds: UsedSeeds,
    /// The slot map last applied to `slots`. If `shared_slot_map` differs, another of the store's
    /// routers has fetched a newer map.
    answer: Option<Arc<Vec<Shard>>>,
    ask_at: Moment,
    /// When a node last reported that the cluster is healthy.
    worked_at: Moment,
    /// When a query for the slot map last failed, or found the cluster down. `None` after a node
    /// has reported that the cluster is healthy.
    failed_at: Option<Moment>,
}

impl Cluster {
    /// Creates the router for a cluster. `entries` are the nodes in the URL, and must not be empty.
    pub(crate) fn new(
        entries: Vec<Connector>,
        reconnects: Reconnects,
        shared_slot_map: SharedSlotMap,
    ) -> Arc<Self> {
        let by_name = entries.iter().map(|entry| Node::new(entry.apart(), &Arc::default())).collect();
        let nodes = entries.iter().map(|entry| Node::new(entry.clone(), &reconnects)).collect();
        let state = State {
            slots: Slots::new(nodes),
            seeds: UsedSeeds::default(),
            answer: None,
            ask_at: Moment::ORIGIN,
            worked_at: Moment::ORIGIN,
            failed_at: None,
        };
        let state = Mutex::new(state);
        let is_standalone = AtomicBool::new(false);
        Arc::new(Self {
            entries,
            by_name,
            shared_slot_map,
            state,
            reconnects,
            is_standalone,
            clock: Clock::system(),
        })
    }

    pub(crate) fn connector(&self) -> &Connector {
        &self.entries[0]
    }

    /// A router for the same cluster that opens its own connections, and shares the slot map with
    /// this one.
    pub(crate) fn isolated(&self, connector: impl Fn(&Connector) -> Connector) -> Arc<Self> {
        Self::new(
            self.entries.iter().map(connector).collect(),
            Arc::default(),
            Arc::clone(&self.shared_slot_map),
        )
    }

    /// Whether the server in the URL reported that cluster support is disabled. Either the URL
    /// never pointed to a cluster, or the cluster was replaced by a standalone server.
    pub(crate) fn is_standalone(&self) -> bool {
        self.is_standalone.load(Ordering::Relaxed)
    }

    /// Sends the request to the master that owns the key's slot, with [`Node::run`]. Follows
    /// redirects, and retries after temporary errors until `limit` has passed.
    pub(crate) async fn run(
        self: &Arc<Self>,
        key: &LockKey,
        limit: Duration,
        request: &Request<'_>,
    ) -> Result<Reply, StoreError> {
        let budget = Budget::start(limit);
        let left = || budget.left();
        let pause = RETRY_PAUSE.min(limit / 4);
        let slot = usize::from(slot(key.as_bytes()));
        let mut may_be_executed = false;
        let mut redirects = 0;
        // Set after an `ASK` redirect: the slot is being moved, and its owner does not have the
        // key. The next attempt goes to the first node, which imports the slot from the second.
        let mut importing = None;
        loop {
            let request = if importing.is_some() { request.asking() } else { *request };
            let (server, source) = {
                let State { slots, seeds, .. } = &mut *self.state();
                let (server, source) = importing.take().unzip();
                let server = server.unwrap_or_else(|| slots.owner(slot));
                seeds.note_target(&server, slot, slots);
                (server, source)
            };
            server.note_use();
            let result = tokio::select! {
                biased;
                result = server.run(budget.for_command(), &request) => result,
                () = self.replaced(slot, &server, source.as_ref(), pause) => {
                    may_be_executed = true;
                    continue;
                }
            };
            let mut error = match Reply::after(may_be_executed, result) {
                Err(error) => error,
                reply => return reply,
            };
            may_be_executed |= error.is_unresolved();
            if !concerns_one_node(error.kind()) {
                let owner = self.state.lock().slots.owners[slot].clone();
                let is_owner = owner.is_some_and(|owner| Arc::ptr_eq(&owner, &server));
                // The command may have gone to a node that does not own the slot. Redis checks
                // permissions before slot ownership, so such a node can reject the command instead
                // of redirecting. Fetch the slot map, and try once more.
                if !is_owner
                    && redirects == 0
                    && matches!(timeout(left(), self.learn(SLOT_MAP_TIMEOUT)).await, Ok(Ok(())))
                {
                    redirects += 1;
                    continue;
                }
                let error = of_node(error, &server);
                let works = error.evidence() != Evidence::KeyOnly
                    && timeout(left(), self.works_without(&server, key)).await.unwrap_or(false);
                return Err(if works { error.key_only() } else { error });
            }
            if request.has_fallback() && is_split(&error) {
                return Err(of_node(error, &server));
            }
            if let Some((address, has_moved)) = redirect(&error) {
                let node = self.state.lock().slots.node(server.connector().to(&address));
                if has_moved {
                    self.moved(slot, node);
                } else {
                    importing = Some((node, Arc::clone(&server)));
                }
                redirects += 1;
                if redirects <= REDIRECTS {
                    continue;
                }
                error = StoreError::new(
                    StoreErrorKind::ClusterDown,
                    format!(
                        "the cluster nodes disagree about which of them owns the key's slot ({error}): \
                         if this persists, run `redis-cli --cluster check`"
                    ),
                );
                if may_be_executed {
                    error = error.maybe_sent();
                }
            } else if is_split(&error) {
                // The retry needs the same redirect again, which is no sign of a disagreement.
                redirects = 0;
                error = error.with_advice(Some(MIGRATING));
            }
            let is_time_left = || left() > pause;
            // Retry only if enough time is left, both before and after the pause.
            let is_tried_again =
                is_time_left() && timeout(left(), self.pause(&server, pause)).await.is_ok() && is_time_left();
            if !is_tried_again {
                // Refresh the slot map in the background. This command may have run out of time
                // before refreshing it, and a stale map would send the next command to the same
                // failing node.
                drop(self.ask_others(&server));
                return Err(self.classify_outage(of_node(error, &server), budget.started));
            }
        }
    }

    /// Classifies one node's `error` as either a local failure or a cluster-wide outage. The error
    /// counts as an outage only if a recent query for the slot map failed or found the cluster
    /// down. An application may let requests run without their lock during an outage, and the
    /// failure of a single node must not trigger that.
    fn classify_outage(&self, error: StoreError, started: Moment) -> StoreError {
        let question = self.connector().usual_handshake() * 2;
        let state = self.state.lock();
        match state.failed_at {
            _ if state.worked_at + question >= started => error.key_only(),
            Some(at) if at + question + OUTAGE_WINDOW >= started => error,
            _ => error.inconclusive(),
        }
    }

    /// Whether any master other than `suspect` can still grant locks, tested with a probe script.
    /// If so, the error that `suspect` returned for `key` is not an outage of the whole store.
    async fn works_without(&self, suspect: &Arc<Node>, key: &LockKey) -> bool {
        let are_known = self.state.lock().slots.owners.iter().all(Option::is_some);
        if !are_known {
            let _known = self.learn(SLOT_MAP_TIMEOUT).await;
        }
        // The probe keys share a prefix with `key`, so that the Redis user's ACL covers them. The
        // hash tag is omitted, because it would put all probe keys into the same slot.
        let start = key.as_bytes().split(|byte| *byte == b'{').next().unwrap_or_default();
        let make = || LockKey::stored([start, b":probe:", OwnerToken::random().as_str().as_bytes()].concat());
        let mut others = self.state.lock().slots.key_of_each_master(make);
        others.retain(|(master, _)| !Arc::ptr_eq(master, suspect));
        fastrand::shuffle(&mut others);
        for (master, key) in others {
            let keys = [key.as_bytes()];
            let token = OwnerToken::random();
            let result = master
                .run(
                    master.adjusted_timeout(SLOT_MAP_TIMEOUT),
                    &commands::probe(&keys, &token, commands::AT_ONCE),
                )
                .await;
            if !result.is_err_and(|error| error.evidence() != Evidence::KeyOnly) {
                return true;
            }
        }
        false
    }

    /// Calls [`Node::keep_open`] for each master that the store has connected to before. Other
    /// masters are skipped, because this process cannot hold any locks on them.
    pub(super) fn keep_open(&self) {
        let state = self.state();
        let masters = state.answer.as_deref().map(|shards| masters(shards)).unwrap_or_default();
        let is_master =
            |node: &&Arc<Node>| node.connector().address().is_some_and(|address| masters.contains(address));
        let masters: Vec<_> = state.slots.nodes.iter().filter(is_master).cloned().collect();
        drop(state);
        masters.iter().filter(|node| node.connector().server().has_connected()).for_each(Node::keep_open);
    }

    /// Disconnects from nodes that have not been used since the previous call.
    pub(crate) fn close_idle(&self) {
        self.state.lock().slots.nodes.iter().for_each(|node| node.close_if_idle());
    }

    /// The connectors for the owners of `keys`, each once. A key whose owner is unknown has caused no
    /// redirect, so any node to which the store is connected may own it.
    pub(super) fn servers_of(&self, keys: &[LockKey]) -> Vec<Connector> {
        let slots = &self.state().slots;
        let owners: Vec<_> =
            keys.iter().map(|key| &slots.owners[usize::from(slot(key.as_bytes()))]).collect();
        let may_own = |node: &&Arc<Node>| {
            owners
                .iter()
                .any(|owner| owner.as_ref().map_or_else(|| node.is_open(), |owner| Arc::ptr_eq(owner, node)))
        };
        slots.nodes.iter().filter(may_own).map(|node| node.connector().clone()).collect()
    }

    /// The slot map that the store fetched last.
    pub(crate) fn slot_map(&self) -> Option<Arc<Vec<Shard>>> {
        self.state().answer.clone()
    }

    /// Returns one key owned by each master, so that the caller can route a command to every
    /// master. `make` generates random keys to choose from.
    pub(crate) fn key_of_each_master(&self, make: impl Fn() -> Option<LockKey>) -> Vec<LockKey> {
        self.state().slots.key_of_each_master(make).into_iter().map(|(_, key)| key).collect()
    }
}

fn masters(shards: &[Shard]) -> HashSet<&Address> {
    shards.iter().filter_map(|(_, nodes)| Some(&nodes.first()?.0)).collect()
}

/// Whether a command that failed with this kind of error is worth retrying: it may succeed on
/// another node, or on the same node shortly afterwards.
fn concerns_one_node(kind: StoreErrorKind) -> bool {
    matches!(
        kind,
        StoreErrorKind::Timeout
            | StoreErrorKind::Connect
            // Each node has its own list of users, so another node may accept a login that this one
            // refused.
            | StoreErrorKind::Auth
            | StoreErrorKind::ReadOnly
            | StoreErrorKind::Loading
            | StoreErrorKind::Moved
            | StoreErrorKind::ClusterDown
    )
}

fn of_node(error: StoreError, server: &Node) -> StoreError {
    match server.connector().address() {
        Some((host, port)) => error.in_step(&format!("command to {host}:{port}")),
        None => error,
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("entries", &self.entries).finish_non_exhaustive()
    }
}
