//! Groups of Redis servers: one alone, with a replica and sentinels or one address, and a cluster.

use std::time::Duration;

use futures_util::future::join_all;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use super::haproxy::HaProxy;
use super::network::Network;
use super::server::Server;

/// The name under which the sentinels know the master.
const GROUP: &str = "m";
const SYNC_AT_ONCE: &str = "repl-diskless-sync-delay 0";

/// Dropping it ends all servers.
pub(crate) struct Deployment {
    pub(crate) url: String,
    /// The masters, then the replicas.
    pub(crate) servers: Vec<Server>,
    sentinels: Vec<Server>,
    /// A former master that is stopped, and so keeps its connections without answering.
    silent: Option<Server>,
    /// Between a master and a replica that is not connected directly.
    replication: Option<Network>,
    /// The one address of a master and its replica.
    front: Option<Front>,
}

enum Front {
    /// Leads to the replica when it is told to.
    Moved(Network),
    /// Finds the promoted replica by its health checks.
    Checking { _running: HaProxy },
}

impl Deployment {
    fn of(url: String, servers: Vec<Server>) -> Self {
        Self { url, servers, sentinels: Vec::new(), silent: None, replication: None, front: None }
    }

    /// With these lines in its configuration.
    pub(crate) async fn single(lines: &str) -> Self {
        let server = Server::start_with(lines).await;
        Self::of(server.url(), vec![server])
    }

    /// Asks the server for its setting, because an option on its command line would override the file.
    pub(crate) async fn with_aof() -> Self {
        let single = Self::single("appendonly yes").await;
        let info: String = single.servers[0].run(&["INFO", "persistence"]).await;
        assert!(info.contains("aof_enabled:1"), "the server has no AOF");
        single
    }

    /// A master and a replica. With a `lag`, they are connected by a network that can be cut.
    async fn replicated(lag: Option<Duration>) -> Self {
        let master = Server::start_with(SYNC_AT_ONCE).await;
        let replication = lag.map(|lag| Network::to(&master.address(), lag));
        let port = replication.as_ref().map_or(master.port(), Network::port);
        let replica = Server::start_with(&format!("replicaof 127.0.0.1 {port}")).await;
        until_replicating(std::slice::from_ref(&master), &replica).await;
        Self { replication, ..Self::of(master.url(), vec![master, replica]) }
    }

    pub(crate) async fn behind_one_address(lag: Duration) -> Self {
        let pair = Self::replicated(Some(lag)).await;
        let front = Network::to(&pair.servers[0].address(), Duration::ZERO);
        Self { url: format!("redis://127.0.0.1:{}/", front.port()), front: Some(Front::Moved(front)), ..pair }
    }

    pub(crate) async fn behind_haproxy(lag: Duration) -> Self {
        let pair = Self::replicated(Some(lag)).await;
        let haproxy = HaProxy::start(&pair.servers[0], &pair.servers[1]).await;
        Self { url: haproxy.url.clone(), front: Some(Front::Checking { _running: haproxy }), ..pair }
    }

    pub(crate) async fn with_sentinels(down_after: Duration, lag: Option<Duration>) -> Self {
        let pair = Self::replicated(lag).await;
        let lines = format!(
            "sentinel monitor {GROUP} 127.0.0.1 {} 2\nsentinel down-after-milliseconds {GROUP} {}",
            pair.servers[0].port(),
            down_after.as_millis()
        );
        let sentinels = join_all((0..3).map(|_| Server::start_sentinel(&lines))).await;
        for sentinel in &sentinels {
            until_it_says(sentinel, &["INFO", "sentinel"], "slaves=1,sentinels=3").await;
        }
        let hosts: Vec<_> = sentinels.iter().map(Server::address).collect();
        Self { url: format!("redis+sentinel://{}/{GROUP}", hosts.join(",")), sentinels, ..pair }
    }

    /// Three masters with a replica each.
    pub(crate) async fn cluster() -> Self {
        let lines = format!("cluster-enabled yes\ncluster-node-timeout 2000\n{SYNC_AT_ONCE}");
        let servers = join_all((0..6).map(|_| Server::start_with(&lines))).await;
        let hosts: Vec<_> = servers.iter().map(Server::address).collect();
        let mut create = Command::new("redis-cli");
        create.args(["--cluster", "create"]).args(&hosts).args(["--cluster-replicas", "1", "--cluster-yes"]);
        let output = create.output().await.expect("redis-cli has to be installed");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
        for server in &servers {
            until_it_says(server, &["CLUSTER", "INFO"], "cluster_state:ok").await;
        }
        until_replicating(&servers[..3], &servers[3]).await;
        Self::of(format!("redis-cluster://{}", hosts.join(",")), servers)
    }

    /// The replica gets nothing more, including what is in flight.
    pub(crate) fn cut_replication(&self) {
        self.replication.iter().for_each(Network::cut);
    }

    /// Kills the master. Its replica is then the first server.
    pub(crate) fn crash_master(&mut self) {
        self.cut_replication();
        drop(self.servers.remove(0));
    }

    /// Stops the master with `SIGSTOP`. Its replica is then the first server.
    pub(crate) fn silence_master(&mut self) {
        self.cut_replication();
        self.silent.insert(self.servers.remove(0)).pause();
    }

    /// After a crash, promotes the replica and moves the address to it.
    pub(crate) async fn move_address(&self) {
        let () = self.servers[0].run(&["REPLICAOF", "NO", "ONE"]).await;
        if let Front::Moved(network) = self.front.as_ref().expect("one address") {
            network.lead_to(&self.servers[0].address());
        }
    }

    /// After a crash, waits until all sentinels name the replica.
    pub(crate) async fn until_promoted(&self) {
        // After a split vote, the sentinels wait for twice this time. It cannot be set earlier,
        // because they would then connect a late replica directly to its master.
        for sentinel in &self.sentinels {
            let () = sentinel.run(&["SENTINEL", "SET", GROUP, "failover-timeout", "2000"]).await;
        }
        let address = format!("address={},", self.servers[0].address());
        for sentinel in &self.sentinels {
            until_it_says(sentinel, &["INFO", "sentinel"], &address).await;
        }
    }

    /// Ends when the sentinels have demoted the old master, which serves its clients until then.
    pub(crate) async fn fail_over_by_sentinel(&self) {
        let () = self.sentinels[0].run(&["SENTINEL", "FAILOVER", GROUP]).await;
        until_it_says(&self.servers[0], &["INFO", "replication"], "role:slave").await;
    }

    /// Replaces one of the masters.
    pub(crate) async fn fail_over_in_cluster(&self) {
        let () = self.servers[3].run(&["CLUSTER", "FAILOVER"]).await;
        until_it_says(&self.servers[3], &["INFO", "replication"], "role:master").await;
    }

    /// How many keys of the masters match `pattern`.
    pub(crate) async fn count_keys(&self, pattern: &str) -> usize {
        let mut count = 0;
        for server in &self.servers {
            if server.run::<String>(&["INFO", "replication"]).await.contains("role:master") {
                count += server.run::<Vec<String>>(&["KEYS", pattern]).await.len();
            }
        }
        count
    }
}

/// A replica whose link is up gets commands only after its next acknowledgement, up to a second
/// later. So this waits for a command of whichever of `masters` it follows.
async fn until_replicating(masters: &[Server], replica: &Server) {
    until_it_says(replica, &["INFO", "replication"], "master_link_status:up").await;
    for master in masters {
        let () = master.run(&["FLUSHALL"]).await;
    }
    until_it_says(replica, &["INFO", "commandstats"], "cmdstat_flushall").await;
}

async fn until_it_says(server: &Server, question: &[&str], expected: &str) {
    let end = Instant::now() + Duration::from_secs(60);
    loop {
        // A server closes its connections when its role changes.
        let answer = server.try_run::<String>(question).await;
        if answer.as_ref().is_ok_and(|answer| answer.contains(expected)) {
            return;
        }
        assert!(Instant::now() < end, "{question:?} did not report {expected}, but {answer:?}");
        sleep(Duration::from_millis(100)).await;
    }
}
