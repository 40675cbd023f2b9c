//! Finds the server that a command goes to.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::{BoxFuture, join};
use tokio::time::sleep;

use super::cluster::{Cluster, SLOT_MAP_TIMEOUT, SharedSlotMap};
use super::sentinels::Sentinels;
use crate::clock::Moment;
use crate::key::LockKey;
use crate::store::monitor::Monitored;
use crate::store::redis::connection::failover::replacement::standby_start_delay;
use crate::store::redis::connection::link::Reply;
use crate::store::redis::connection::open::connector::Connector;
use crate::store::redis::node::Node;
use crate::store::redis::protocol::classify::redirect;
use crate::store::redis::protocol::request::Request;
use crate::store::{Owned, OwnerToken, StoreError};

/// While locks are held, the store tries to reopen a closed connection at this interval, so that
/// holders notice a restart quickly. A refused connection costs little.
const RECONNECT_EVERY: Duration = Duration::from_millis(100);
/// How often the store looks up the current masters while it watches keys. Without these lookups,
/// it would keep listening to a former master after a failover, and miss key changes. While locks
/// are held, the store polls more often, see [`SLOT_MAP_TIMEOUT`].
const FOLLOW_EVERY: Duration = Duration::from_secs(1);
/// With a single server or proxy, `follow_masters` checks that the server is still a master only
/// once per `ROLE_EVERY` rounds. That is enough, because write errors normally reveal a demotion.
/// The check is needed only for a demoted master that still accepts writes.
const ROLE_EVERY: u64 = 5;
/// How often the store closes unused key-tracking connections to cluster nodes. A connection must
/// be unused for a whole interval, so it is closed after one to two minutes.
const CLOSE_IDLE_EVERY: Duration = Duration::from_mins(1);

#[derive(Clone, Debug)]
pub(crate) enum Router {
    /// The URL names a single server. If that server turns out to be a cluster node, the `Cluster`
    /// is created and routes the commands from then on.
    One(Arc<Node>, Arc<OnceLock<Arc<Cluster>>>, SharedSlotMap),
    Master(Arc<Sentinels>),
    Cluster(Arc<Cluster>),
}

impl Router {
    pub(crate) fn one(connector: Connector) -> Self {
        Self::One(Node::new(connector, &Arc::default()), Arc::default(), SharedSlotMap::default())
    }

    /// Creates a router for the same servers, with separate connections. The `connector` closure
    /// derives the new router's connection settings from the current ones, for example to enable
    /// key tracking.
    pub(crate) fn isolated(&self, connector: impl Fn(&Connector) -> Connector) -> Self {
        match self {
            Self::One(server, _, answer) => Self::One(
                Node::new(connector(server.connector()), &Arc::default()),
                Arc::default(),
                Arc::clone(answer),
            ),
            Self::Master(sentinels) => Self::Master(sentinels.isolated(connector)),
            Self::Cluster(cluster) => Self::Cluster(cluster.isolated(connector)),
        }
    }

    /// The connector for the servers that store the locks.
    pub(crate) fn connector(&self) -> &Connector {
        match self {
            Self::One(server, ..) => server.connector(),
            Self::Master(sentinels) => &sentinels.servers,
            Self::Cluster(cluster) => cluster.connector(),
        }
    }

    pub(crate) fn cluster(&self) -> Option<&Arc<Cluster>> {
        match self {
            Self::One(_, cluster, _) => cluster.get().filter(|cluster| !cluster.is_standalone()),
            Self::Master(_) => None,
            Self::Cluster(cluster) => Some(cluster),
        }
    }

    /// Whether the URL leads to one server or a proxy, as far as the store knows.
    pub(crate) fn is_one_address(&self) -> bool {
        matches!(self, Self::One(..)) && self.cluster().is_none()
    }

    /// The connectors for the servers that own `keys`, as far as the store knows. Sends no command.
    pub(crate) fn servers_of(&self, keys: &[LockKey]) -> Vec<Connector> {
        match (self, self.cluster()) {
            (_, Some(cluster)) => cluster.servers_of(keys),
            (Self::Master(sentinels), _) => sentinels.master().into_iter().collect(),
            _ => vec![self.connector().clone()],
        }
    }

    /// Polls for the current masters, so that key tracking moves to the new master after a
    /// failover. Runs until the future is dropped.
    pub(crate) async fn follow_masters(self) {
        for round in 1..=u64::MAX {
            sleep(FOLLOW_EVERY).await;
            if let Self::Master(sentinels) = &self {
                drop(sentinels.ask(Duration::MAX).await);
            } else if let Some(cluster) = self.cluster() {
                drop(cluster.learn(SLOT_MAP_TIMEOUT).await);
            } else if round % ROLE_EVERY == 0 {
                self.connector().clone().confirm_role().await;
            }
        }
    }

    /// Reopens closed connections to servers on which this process may hold locks. With Sentinel,
    /// also keeps the task that polls for the current master running.
    fn keep_open(&self) {
        if let Self::One(server, cluster, answer) = self
            && answer.lock().is_some()
        {
            // The shared slot map is set, so another of the store's routers has discovered that the
            // server in the URL is a cluster node. Switch this router to cluster mode too, so that
            // it keeps the connections to the masters open.
            cluster.get_or_init(|| cluster_of(server, answer));
        }
        match (self, self.cluster()) {
            (Self::Master(sentinels), _) => sentinels.keep_open(),
            (_, Some(cluster)) => cluster.keep_open(),
            (Self::One(server, ..), None) => server.keep_open(),
            (Self::Cluster(_), None) => {}
        }
    }

    /// Closes unused connections to cluster nodes periodically. Runs until it is dropped.
    pub(crate) async fn close_idle(self) {
        loop {
            sleep(CLOSE_IDLE_EVERY).await;
            if let Some(cluster) = self.cluster() {
                cluster.close_idle();
            }
        }
    }

    pub(crate) fn reconnects(&self) -> u64 {
        let reconnects = match self {
            Self::One(server, ..) => server.reconnects(),
            Self::Master(sentinels) => &sentinels.reconnects,
            Self::Cluster(cluster) => &cluster.reconnects,
        };
        reconnects.load(Ordering::Relaxed)
    }

    /// Records a release, so that it can be repeated on the new master after a Sentinel failover,
    /// see [`Ended`](super::ended::Ended). Does nothing without Sentinel. If `hold_at_least` keeps
    /// the key locked, `kept` is the placeholder token that now owns it, and the remaining time.
    pub(crate) fn ended(&self, owned: Owned<'_>, kept: Option<(&OwnerToken, Duration)>) {
        if let Self::Master(sentinels) = self {
            sentinels.ended(owned, kept);
        }
    }

    /// Sends the request to the server that is responsible for `key`, and returns its reply within
    /// `limit`. [`Node::run`] describes the retries.
    pub(crate) async fn run(
        &self,
        key: &LockKey,
        limit: Duration,
        request: &Request<'_>,
    ) -> Result<Reply, StoreError> {
        match self {
            Self::One(server, cluster, answer) => {
                let mut was_sent = false;
                let is_standalone = match cluster.get() {
                    Some(cluster) => cluster.is_standalone(),
                    None => answer.lock().is_none(),
                };
                if is_standalone {
                    match server.run(limit, request).await {
                        Err(error)
                            if redirect(&error).is_some() && server.connector().settings().is_some() =>
                        {
                            was_sent = error.is_unresolved()
                        }
                        result => return result,
                    }
                }
                let cluster = cluster.get_or_init(|| cluster_of(server, answer));
                Reply::after(was_sent, Box::pin(cluster.run(key, limit, request)).await)
            }
            Self::Master(sentinels) => Box::pin(sentinels.run(limit, request)).await,
            Self::Cluster(cluster) => Box::pin(cluster.run(key, limit, request)).await,
        }
    }
}

impl Monitored for Router {
    fn start_delay(&self) -> Duration {
        self.connector().replacements().start_delay()
    }

    fn standby_start_delay(&self, found_held_at: Moment, answered_by: Moment) -> Duration {
        standby_start_delay(found_held_at, answered_by)
    }

    fn follow(&self) -> BoxFuture<'static, ()> {
        let router = self.clone();
        Box::pin(async move {
            let reconnect = async {
                loop {
                    router.keep_open();
                    sleep(RECONNECT_EVERY).await;
                }
            };
            // Reopening closed connections does not reveal every failover: a master that hangs, or
            // that was replaced in a forced failover, keeps its connections open. This second loop
            // therefore fetches a cluster's slot map periodically, or checks that a single server
            // still answers.
            let ask = async {
                loop {
                    match (&router, router.cluster()) {
                        (_, Some(cluster)) => drop(cluster.learn(SLOT_MAP_TIMEOUT).await),
                        (Self::One(server, ..), None) => server.check_alive(SLOT_MAP_TIMEOUT).await,
                        // Sentinel needs nothing here: `keep_open` keeps alive the task that polls
                        // the sentinels.
                        _ => {}
                    }
                    sleep(SLOT_MAP_TIMEOUT).await;
                }
            };
            let ((), ()) = join(reconnect, ask).await;
        })
    }
}

fn cluster_of(server: &Node, answer: &SharedSlotMap) -> Arc<Cluster> {
    Cluster::new(vec![server.connector().clone()], Arc::clone(server.reconnects()), Arc::clone(answer))
}
