//! A Redis Cluster of three masters, with or without a replica each.

use std::process::Command;
use std::sync::{Arc, Weak};

use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use super::redis_server::RedisServer;
use crate::checks::eventually::{eventually, secs};
use crate::processes::process::output_of;

/// Slots 3300, 7365 and 15495: one key on each of the three masters.
pub const KEYS: [&str; 3] = ["b", "c", "a"];

/// The slot of `b`.
const SLOT: &str = "3300";

/// Dropping it ends all nodes.
#[derive(Debug)]
pub struct Cluster {
    /// The masters in the order of their slots, then a replica of each, in any order.
    pub nodes: Vec<RedisServer>,
}

impl Cluster {
    /// Only the masters. Tests that run at the same time share them.
    pub async fn shared() -> Arc<Self> {
        static SHARED: Mutex<Weak<Cluster>> = Mutex::const_new(Weak::new());
        let mut shared = SHARED.lock().await;
        if let Some(cluster) = shared.upgrade() {
            return cluster;
        }
        let cluster = Arc::new(Self::without_replicas().await);
        *shared = Arc::downgrade(&cluster);
        cluster
    }

    /// Like [`RedisServer::until_aged`]. In a cluster, a new store delays its first work for 2 s longer.
    pub async fn until_aged(&self) {
        for node in &self.nodes {
            node.until_aged().await;
        }
        tokio::time::sleep(secs(2)).await;
    }

    /// Only the masters.
    pub async fn without_replicas() -> Self {
        Self::start(3, &[]).await
    }

    /// The masters and their replicas. A master is replaced when it was silent for 5 s, which is
    /// longer than a stall of a busy machine.
    pub async fn with_replicas(options: &[&str]) -> Self {
        Self::start(6, options).await
    }

    pub async fn start(nodes: usize, options: &[&str]) -> Self {
        Self::start_over(false, nodes, options).await
    }

    pub async fn start_over(tls: bool, nodes: usize, options: &[&str]) -> Self {
        let more = ["--cluster-enabled", "yes", "--cluster-node-timeout", "5000"];
        let options = [&more[..], &["--repl-diskless-sync-delay", "0"], options].concat();
        let servers = (0..nodes).map(|_| RedisServer::start_over(tls, &options));
        let nodes = futures_util::future::join_all(servers).await;
        let cluster = Self { nodes };
        cluster.join_nodes(tls).await;
        for node in &cluster.nodes {
            eventually("the cluster to be up", secs(30), async || {
                let state: String = node.command(&["CLUSTER", "INFO"]).await;
                let replication: String = node.command(&["INFO", "replication"]).await;
                state.contains("cluster_state:ok") && !replication.contains("master_link_status:down")
            })
            .await;
        }
        cluster.until_roles_are_known().await;
        cluster.until_replicating().await;
        cluster
    }

    /// Waits until every node knows which nodes are replicas. A master does not vote for a node
    /// that it still considers a master, so an earlier failover would stall.
    async fn until_roles_are_known(&self) {
        for node in &self.nodes {
            eventually("all nodes to know the replicas", secs(60), async || {
                let known: String = node.command(&["CLUSTER", "NODES"]).await;
                known.matches("slave").count() == self.nodes.len() - 3
            })
            .await;
        }
    }

    /// Introduces the nodes to each other, and gives them their slots and masters.
    ///
    /// A node gives up on a `CLUSTER MEET` after its node timeout, and `redis-cli` then waits
    /// forever for that node. On a busy machine, a handshake can take over a second, especially
    /// with TLS. So the nodes have a long timeout until they have met.
    async fn join_nodes(&self, tls: bool) {
        const TIMEOUT: &str = "cluster-node-timeout";
        let (_name, configured): (String, String) = self.nodes[0].command(&["CONFIG", "GET", TIMEOUT]).await;
        for node in &self.nodes {
            node.config_set(TIMEOUT, "30000").await;
        }
        let mut command = Command::new("redis-cli");
        if tls {
            command.args(["--tls", "--cacert", &super::tls::Certificates::shared().path("ca.pem")]);
        }
        command
            .args(["--cluster", "create"])
            .args(self.nodes.iter().map(|node| node.announced().to_string()));
        let replicas = (self.nodes.len() / 3 - 1).to_string();
        command.args(["--cluster-replicas", &replicas, "--cluster-yes"]);
        let output = spawn_blocking(move || output_of(&mut command)).await;
        let output = output.expect("redis-cli (apt-get install redis-tools)");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
        for node in &self.nodes {
            eventually("the end of all handshakes", secs(60), async || {
                let known: String = node.command(&["CLUSTER", "NODES"]).await;
                known.lines().count() == self.nodes.len() && !known.contains("handshake")
            })
            .await;
        }
        for node in &self.nodes {
            node.config_set(TIMEOUT, &configured).await;
        }
    }

    /// A replica whose link is up gets commands only after its next acknowledgement, up to a second later.
    async fn until_replicating(&self) {
        let (masters, replicas) = self.nodes.split_at(3);
        for master in &masters[..replicas.len()] {
            let () = master.command(&["FLUSHALL"]).await;
        }
        for replica in replicas {
            eventually("the first replicated command", secs(30), async || {
                replica.command::<String>(&["INFO", "commandstats"]).await.contains("cmdstat_flushall")
            })
            .await;
        }
    }

    /// From now on, a master is replaced when it was silent for a second.
    pub async fn fail_over_quickly(&self) {
        for node in &self.nodes {
            node.config_set("cluster-node-timeout", "1000").await;
        }
    }

    /// Moves the slot of `b` from the first master to the second: as a whole if the servers can do that, else key by key.
    pub async fn move_slot(&self) {
        let target = id(&self.nodes[1]).await;
        let whole = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", SLOT, SLOT, "NODE", &target];
        match self.nodes[0].try_command::<()>(&whole).await {
            Ok(()) => {}
            Err(error) if error.to_string().to_lowercase().contains("unknown subcommand") => {
                self.start_moving_keys().await;
                self.finish_moving_keys().await;
            }
            Err(error) => panic!("{error}"),
        }
        eventually("the slot to have moved", secs(10), async || {
            self.nodes[1].try_command::<i64>(&["EXISTS", "b"]).await.is_ok()
        })
        .await;
    }

    /// Starts to move the slot of `b` key by key. The first master keeps its keys, and the second one gets the new ones.
    pub async fn start_moving_keys(&self) {
        let [source, target] = &self.nodes[..2] else { unreachable!("there are three masters") };
        let () = target.command(&["CLUSTER", "SETSLOT", SLOT, "IMPORTING", &id(source).await]).await;
        let () = source.command(&["CLUSTER", "SETSLOT", SLOT, "MIGRATING", &id(target).await]).await;
    }

    /// Moves the other keys too, and then the slot.
    pub async fn finish_moving_keys(&self) {
        let [source, target] = &self.nodes[..2] else { unreachable!("there are three masters") };
        let port = target.addr().port().to_string();
        for key in source.command::<Vec<String>>(&["CLUSTER", "GETKEYSINSLOT", SLOT, "1000"]).await {
            let _: String = source.command(&["MIGRATE", "127.0.0.1", &port, &key, "0", "5000"]).await;
        }
        let new_owner = id(target).await;
        for node in [target, source] {
            let () = node.command(&["CLUSTER", "SETSLOT", SLOT, "NODE", &new_owner]).await;
        }
    }

    /// The URL with all nodes.
    pub fn url(&self) -> String {
        let hosts: Vec<_> = self.nodes.iter().map(|node| node.addr().to_string()).collect();
        format!("redis-cluster://{}", hosts.join(","))
    }
}

async fn id(node: &RedisServer) -> String {
    node.command(&["CLUSTER", "MYID"]).await
}
