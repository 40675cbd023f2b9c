//! Routes commands in a Redis Cluster, where each key belongs to a slot, and each slot is owned by
//! one master.
//!
//! The store asks one node for the owners of all slots, and each redirect corrects that map. While
//! an owner does not answer or refuses commands, the store asks other nodes whether the slot has a
//! new owner. A refusal, for example because a master is out of memory, counts as an outage of the
//! store only if no other master grants locks.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use parking_lot::{Mutex, MutexGuard};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::slots::{Slots, owners};
use crate::clock::{Clock, Moment};
use crate::key::{LockKey, slot};
use crate::store::redis::commands;
use crate::store::redis::connection::connector::Connector;
use crate::store::redis::connection::link::Reply;
use crate::store::redis::connection::task::detach;
use crate::store::redis::node::{Node, Reconnects};
use crate::store::redis::protocol::classify::{is_split, redirect};
use crate::store::redis::protocol::request::Request;
use crate::store::redis::protocol::topology::{Address, Shard};
use crate::store::{Evidence, OwnerToken, StoreError, StoreErrorKind};

/// The pause before a failed command is sent again, and between two queries for the slot map that
/// failures cause.
const PAUSE: Duration = Duration::from_millis(100);
/// The time limit for asking a nearby node for the slot map. Distant nodes get more time.
pub(super) const ASK: Duration = Duration::from_millis(250);
/// If a node has not returned the slot map after this time, the next node is asked too, so that a
/// dead node does not use up the time limit.
const NEXT_NODE: Duration = Duration::from_millis(50);
/// For this time after a query for the slot map has found no working cluster, failed commands count
/// as an outage of the whole cluster.
const VERDICT: Duration = Duration::from_secs(2);
/// How many redirects one command follows at once. More mean that the nodes disagree about the
/// slot's owner, so the command pauses before each further try.
const REDIRECTS: u32 = 2;
/// The text in the error with which a standalone server answers `CLUSTER SLOTS`.
const NO_CLUSTER: &str = "cluster support disabled";

/// The latest slot map that any part of the store has received. It is shared so that renewals find
/// their node without a query of their own, even if the nodes accept no more connections.
pub(crate) type LastAnswer = Arc<Mutex<Option<Arc<Vec<Shard>>>>>;

pub(crate) struct Cluster {
    /// The connectors for the nodes that the URL lists.
    entries: Vec<Connector>,
    /// The nodes in the URL, used only to ask for the slot map. Their connections are closed once a
    /// map has arrived, so that the next query resolves their names again and finds replaced nodes.
    by_name: Vec<Arc<Node>>,
    last_answer: LastAnswer,
    state: Mutex<State>,
    pub(crate) reconnects: Reconnects,
    /// Set when a server in the URL answers that it has cluster support disabled. A store with a
    /// `redis://` URL then treats it as a single server again.
    is_standalone: AtomicBool,
    clock: Clock,
}

struct State {
    slots: Slots,
    /// The slot map that was last applied to `slots`. It is compared with the shared one to notice
    /// that another part of the store has received a newer map.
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
    pub(crate) fn new(entries: Vec<Connector>, reconnects: Reconnects, last_answer: LastAnswer) -> Arc<Self> {
        let by_name = entries.iter().map(|entry| Node::new(entry.apart(), &Arc::default())).collect();
        let nodes = entries.iter().map(|entry| Node::new(entry.clone(), &reconnects)).collect();
        let state = State {
            slots: Slots::new(nodes),
            answer: None,
            ask_at: Moment(0),
            worked_at: Moment(0),
            failed_at: None,
        };
        let state = Mutex::new(state);
        let is_standalone = AtomicBool::new(false);
        Arc::new(Self {
            entries,
            by_name,
            last_answer,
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
        Self::new(self.entries.iter().map(connector).collect(), Arc::default(), Arc::clone(&self.last_answer))
    }

    /// Whether the server in the URL has answered that it is no cluster node. It never was one, or
    /// a standalone server has replaced it.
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
        let started = self.clock.now();
        let left = || (started + limit).since(self.clock.now());
        let pause = PAUSE.min(limit / 4);
        let slot = usize::from(slot(key.as_bytes()));
        let mut may_be_executed = false;
        let mut redirects = 0;
        // Set after an `ASK` redirect: the slot is being moved, and its owner does not have the
        // key. The next try goes to the node that imports the slot.
        let mut importing = None;
        loop {
            let request = if importing.is_some() { request.asking() } else { *request };
            let server = importing.take().unwrap_or_else(|| self.state().slots.owner(slot));
            server.note_use();
            let result = tokio::select! {
                biased;
                result = server.run(left(), &request) => result,
                () = self.replaced(slot, &server, pause) => {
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
                // permissions before the slot, so such a node can refuse it instead of redirecting.
                // Fetch the slot map, and try once more.
                if !is_owner && redirects == 0 && matches!(timeout(left(), self.learn(ASK)).await, Ok(Ok(())))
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
                    importing = Some(node);
                }
                redirects += 1;
                if redirects <= REDIRECTS {
                    continue;
                }
                error = StoreError::new(StoreErrorKind::ClusterDown, "the nodes disagree about the owner");
                if may_be_executed {
                    error = error.maybe_sent();
                }
            }
            let is_time_left = || left() > pause;
            // Retry only if enough time is left, both before and after the pause. A retry without
            // time would end in a time-out, which would hide the real error.
            let is_tried_again =
                is_time_left() && timeout(left(), self.pause(&server, pause)).await.is_ok() && is_time_left();
            if !is_tried_again {
                // Refresh the slot map in the background. This command may have had no time for
                // that, and the next one would go to the same failing node.
                drop(self.ask_others(&server));
                return Err(self.judged(of_node(error, &server), started));
            }
        }
    }

    /// Decides whether the error of one node shows an outage of the whole cluster. It does so only
    /// if a recent query has found no working cluster. Otherwise the failure of one node could let
    /// requests run without their lock, as an application may allow during an outage.
    fn judged(&self, error: StoreError, started: Moment) -> StoreError {
        let question = self.connector().usual_handshake() * 2;
        let state = self.state.lock();
        match state.failed_at {
            _ if state.worked_at + question >= started => error.key_only(),
            Some(at) if at + question + VERDICT >= started => error,
            _ => error.inconclusive(),
        }
    }

    /// Whether any master other than `suspect` can still grant locks, tested with a probe script.
    /// If so, the error that `suspect` has returned for `key` is no outage of the whole store.
    async fn works_without(&self, suspect: &Arc<Node>, key: &LockKey) -> bool {
        let are_known = self.state.lock().slots.owners.iter().all(Option::is_some);
        if !are_known {
            let _known = self.learn(ASK).await;
        }
        // The probe keys begin like `key`, so that the user's permissions cover them. They leave
        // out its hash tag, which would put them all into the same slot.
        let start = key.as_bytes().split(|byte| *byte == b'{').next().unwrap_or_default();
        let make = || LockKey::stored([start, b":probe:", OwnerToken::random().as_str().as_bytes()].concat());
        let mut others = self.state.lock().slots.key_of_each_master(make);
        others.retain(|(master, _)| !Arc::ptr_eq(master, suspect));
        fastrand::shuffle(&mut others);
        for (master, key) in others {
            let keys = [key.as_bytes()];
            let token = OwnerToken::random();
            let result =
                master.run(master.patience(ASK), &commands::probe(&keys, &token, commands::AT_ONCE)).await;
            if !result.is_err_and(|error| error.evidence() != Evidence::KeyOnly) {
                return true;
            }
        }
        false
    }

    /// Calls [`Node::keep_open`] for each master to which the store has been connected. The other
    /// masters are skipped, because they cannot have a lock of this process.
    pub(super) fn keep_open(&self) {
        let state = self.state();
        let masters = state.answer.as_deref().map(|shards| masters(shards)).unwrap_or_default();
        let is_master =
            |node: &&Arc<Node>| node.connector().address().is_some_and(|address| masters.contains(address));
        let masters: Vec<_> = state.slots.nodes.iter().filter(is_master).cloned().collect();
        drop(state);
        masters.iter().filter(|node| node.connector().server().has_connected()).for_each(Node::keep_open);
    }

    /// Closes the connections to nodes that no key has needed since the last call.
    pub(crate) fn close_idle(&self) {
        self.state.lock().slots.nodes.iter().for_each(|node| node.close_if_idle());
    }

    /// Fetches the slot map from the cluster. Nodes to which a connection is already open are asked
    /// first.
    pub(crate) async fn learn(&self, limit: Duration) -> Result<(), StoreError> {
        let mut nodes = self.state.lock().slots.nodes.clone();
        fastrand::shuffle(&mut nodes);
        nodes.sort_by_key(|node| !node.is_open());
        self.ask(nodes, limit).await
    }

    /// Returns one key for each master, so that the caller can send a command to every master.
    /// `make` generates the candidates.
    pub(crate) fn key_of_each_master(&self, make: impl Fn() -> Option<LockKey>) -> Vec<LockKey> {
        self.state().slots.key_of_each_master(make).into_iter().map(|(_, key)| key).collect()
    }

    /// Locks the state, and first updates it if another part of the store has received a newer slot
    /// map.
    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        let last = self.last_answer.lock().clone();
        if let Some(last) =
            last.filter(|last| state.answer.as_ref().is_none_or(|known| !Arc::ptr_eq(known, last)))
        {
            state.slots.learn(&last, self.connector());
            state.answer = Some(last);
        }
        state
    }

    fn moved(self: &Arc<Self>, slot: usize, owner: Arc<Node>) {
        self.state.lock().slots.owners[slot] = Some(Arc::clone(&owner));
        // If the last slot map did not list the new owner as a master, assume a fail-over and delay
        // new work. The redirected command is sent at once, so there is no time to ask first. A
        // master that was merely added to the cluster therefore delays work too, once.
        let last = self.last_answer.lock().clone();
        if last
            .zip(owner.connector().address())
            .is_some_and(|(last, address)| !masters(&last).contains(address))
        {
            owner.connector().server().promoted();
        }
        // Fetch the whole slot map in the background, because other slots have probably moved too.
        if self.claim_question() {
            let cluster = Arc::clone(self);
            detach(async move { cluster.ask(vec![owner], ASK).await });
        }
    }

    /// Completes when the slot has another owner than `server`, and asks the other nodes at
    /// intervals until then. A command that waits for a dead master can thus switch to its
    /// successor.
    async fn replaced(self: &Arc<Self>, slot: usize, server: &Arc<Node>, pause: Duration) {
        loop {
            self.pause(server, pause + server.round_trip()).await;
            if self.state().slots.owners[slot].as_ref().is_some_and(|owner| !Arc::ptr_eq(owner, server)) {
                return;
            }
        }
    }

    async fn pause(self: &Arc<Self>, suspect: &Arc<Node>, pause: Duration) {
        sleep(pause).await;
        if let Some(asking) = self.ask_others(suspect) {
            let _known = asking.await;
        }
    }

    /// Starts a background query for the slot map that leaves out `suspect`. Returns `None` if
    /// another task is asking already, or has just done so.
    fn ask_others(self: &Arc<Self>, suspect: &Arc<Node>) -> Option<JoinHandle<()>> {
        self.claim_question().then(|| {
            let cluster = Arc::clone(self);
            let mut nodes = self.state.lock().slots.nodes.clone();
            nodes.retain(|node| !Arc::ptr_eq(node, suspect));
            fastrand::shuffle(&mut nodes);
            detach(async move { drop(cluster.ask(nodes, ASK).await) })
        })
    }

    /// Returns whether the caller may ask for the slot map now, and if so keeps other callers from
    /// asking for a while. Otherwise each failing command would send its own query.
    fn claim_question(&self) -> bool {
        let now = self.clock.now();
        let mut state = self.state.lock();
        let may_ask = now >= state.ask_at;
        if may_ask {
            state.ask_at = now + ASK;
        }
        may_ask
    }

    /// Asks one node after the other for the slot map until one answers, and stores that map.
    async fn ask(&self, nodes: Vec<Arc<Node>>, limit: Duration) -> Result<(), StoreError> {
        // Alternate between the known nodes and the names in the URL. If all nodes were replaced,
        // the known addresses may not answer, and only the names lead to the new nodes.
        let mut entries = self.by_name.clone();
        let limit = nodes.iter().chain(&entries).map(|node| node.patience(limit)).max().unwrap_or(limit);
        fastrand::shuffle(&mut entries);
        let mut nodes = nodes.into_iter();
        let mut others = entries.into_iter();
        let mut answers = FuturesUnordered::new();
        let mut failure =
            StoreError::new(StoreErrorKind::Timeout, format!("no node answers within {limit:?}"));
        let first = async {
            loop {
                let next = nodes.next();
                std::mem::swap(&mut nodes, &mut others);
                let next = next.or_else(|| nodes.next());
                let pause = next.as_ref().map_or(NEXT_NODE, |node| node.patience(NEXT_NODE));
                match next {
                    Some(node) => answers.push(async move { (owners(&node, limit).await, node) }),
                    None if answers.is_empty() => return None,
                    None => {}
                }
                tokio::select! {
                    Some((answer, node)) = answers.next() => match answer {
                        Ok((shards, _)) if self.state.lock().slots.is_replaced(node.connector(), &shards) => {
                            let message = "the node was replaced by another one";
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
        state.ask_at = now + PAUSE;
        state.failed_at = Some(now);
        let Ok(Some(((mut shards, works), node))) = answer else { return Err(failure) };
        self.is_standalone.store(false, Ordering::Relaxed);
        if works {
            state.worked_at = now;
            state.failed_at = None;
        }
        self.by_name.iter().for_each(|entry| entry.close());
        // A node may leave the host of an address empty. Fill in the host of the node that has sent
        // the map.
        for (address, _) in shards.iter_mut().flat_map(|(_, nodes)| nodes) {
            *address = node.connector().to(address).address().cloned().unwrap_or_default();
        }
        state.slots.learn(&shards, self.connector());
        let mut last = self.last_answer.lock();
        if last.as_deref() != Some(&shards) {
            let before = last.as_deref().map(|last| masters(last)).unwrap_or_default();
            let now = masters(&shards);
            // Treat new masters as a fail-over only if a former master is gone. A master that is
            // merely added receives its keys from the others, so no lock is lost and no work has to
            // be delayed.
            if !before.is_subset(&now) {
                now.difference(&before).for_each(|address| self.connector().to(address).server().promoted());
            }
            *last = Some(Arc::new(shards));
        }
        state.answer.clone_from(&last);
        Ok(())
    }
}

fn masters(shards: &[Shard]) -> HashSet<&Address> {
    shards.iter().filter_map(|(_, nodes)| Some(&nodes.first()?.0)).collect()
}

/// Whether a command that has failed with this kind of error is worth retrying: it may succeed on
/// another node, or on the same node shortly afterwards.
fn concerns_one_node(kind: StoreErrorKind) -> bool {
    matches!(
        kind,
        StoreErrorKind::Timeout
            | StoreErrorKind::Connect
            // Each node has its own list of users, so another node may accept a login that this one
            // has refused.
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
