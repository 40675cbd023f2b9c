//! A master, its replicas and three sentinels; or one sentinel alone.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use futures_util::future::join_all;
use redis::{FromRedisValue, RedisResult, Value};

use super::redis_server::{RedisServer, connect, free_port, server_command};
use crate::checks::eventually::{eventually, eventually_some, ms, secs};
use crate::processes::process::Process;

/// A sentinel for the group `m`. Dropping it ends the process.
#[derive(Debug)]
pub struct Sentinel {
    port: u16,
    /// With TLS, if it has such a port.
    pub announced: SocketAddr,
    folder: PathBuf,
    _process: Process,
}

impl Sentinel {
    /// Starts a sentinel for the master at `master`, with more lines in its configuration.
    pub async fn start(master: SocketAddr, lines: &[&str]) -> Self {
        let port = free_port();
        let folder = super::redis_server::new_folder();
        let file = folder.join("sentinel.conf");
        let group = format!("sentinel monitor m {} {} 2", master.ip(), master.port());
        let times = "sentinel down-after-milliseconds m 60000\nsentinel failover-timeout m 60000";
        let own = format!("port {port}\nbind 127.0.0.1\ndir {}", folder.display());
        std::fs::write(&file, [&own, &group, times, &lines.join("\n"), ""].join("\n")).expect("a new file");
        let mut command = server_command();
        let process = Process::start(command.arg(file).arg("--sentinel"), "apt-get install redis-server");
        let sentinel = Self { port, announced: ([127, 0, 0, 1], port).into(), folder, _process: process };
        eventually("the sentinel to listen", secs(30), async || {
            tokio::net::TcpStream::connect(sentinel.addr()).await.is_ok()
        })
        .await;
        sentinel
    }

    async fn start_over(tls: bool, master: SocketAddr) -> Self {
        if !tls {
            return Self::start(master, &[]).await;
        }
        let port = free_port();
        let lines = super::tls::Certificates::shared()
            .server_options(port, false)
            .join(" ")
            .replace("--tls", "\ntls");
        let mut sentinel = Self::start(master, &[&lines, "tls-replication yes"]).await;
        sentinel.announced.set_port(port);
        sentinel
    }

    pub fn addr(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.port))
    }

    async fn command<T: FromRedisValue>(&self, words: &[&str]) -> RedisResult<T> {
        let mut connection = connect(format!("redis://{}/", self.addr())).await?;
        redis::Cmd::new().arg(words).query_async(&mut connection).await
    }
}

impl Drop for Sentinel {
    fn drop(&mut self) {
        let _left_to_the_system = std::fs::remove_dir_all(&self.folder);
    }
}

/// The sentinels replace no master until the test asks for it. Dropping the group ends all processes.
#[derive(Debug)]
pub struct Sentinels {
    pub master: RedisServer,
    pub replicas: Vec<RedisServer>,
    pub sentinels: Vec<Sentinel>,
}

impl Sentinels {
    /// With one replica.
    pub async fn start() -> Self {
        Self::start_with(1, &[]).await
    }

    /// With more options for the servers.
    pub async fn start_with(replicas: usize, options: &[&str]) -> Self {
        Self::start_over(false, replicas, options).await
    }

    pub async fn start_over(tls: bool, replicas: usize, options: &[&str]) -> Self {
        let options = [&["--repl-diskless-sync-delay", "0"], options].concat();
        let master = RedisServer::start_over(tls, &options).await;
        let port = master.announced().port().to_string();
        let of_master = [&["--replicaof", "127.0.0.1", &port], &options[..]].concat();
        let servers = join_all((0..replicas).map(|_| RedisServer::start_over(tls, &of_master))).await;
        for replica in &servers {
            eventually("the replica to be in sync", secs(30), async || {
                let info: String = replica.command(&["INFO", "replication"]).await;
                info.contains("master_link_status:up")
            })
            .await;
        }
        let sentinels = join_all((0..3).map(|_| Sentinel::start_over(tls, master.announced()))).await;
        for sentinel in &sentinels {
            eventually("each sentinel to know the others and the replicas", secs(60), async || {
                let agreed: RedisResult<String> = sentinel.command(&["SENTINEL", "CKQUORUM", "m"]).await;
                let known: RedisResult<Vec<Value>> = sentinel.command(&["SENTINEL", "REPLICAS", "m"]).await;
                agreed.is_ok_and(|text| text.contains("3 usable"))
                    && known.is_ok_and(|all| all.len() == replicas)
            })
            .await;
        }
        Self { master, replicas: servers, sentinels }
    }

    /// Hosts and ports of the sentinels, as in a URL.
    pub fn hosts(&self) -> String {
        let hosts: Vec<_> = self.sentinels.iter().map(|sentinel| sentinel.addr().to_string()).collect();
        hosts.join(",")
    }

    /// Runs a command on the first sentinel.
    pub async fn command<T: FromRedisValue>(&self, words: &[&str]) -> RedisResult<T> {
        self.sentinels[0].command(words).await
    }

    /// Lets the sentinels replace a master that was silent for `time`. Call this directly before
    /// the fault, so that no earlier stall of a busy machine causes a failover.
    pub async fn set_down_after(&self, time: Duration) {
        let millis = time.as_millis().to_string();
        for sentinel in &self.sentinels {
            // After a split vote, the sentinels wait for twice the `failover-timeout`.
            let set =
                ["SENTINEL", "SET", "m", "down-after-milliseconds", &millis, "failover-timeout", "3000"];
            let () = sentinel.command(&set).await.expect("the sentinel accepts the setting");
        }
    }

    /// Kills the master, and lets the sentinels replace it after 500 ms.
    pub async fn kill_master(&mut self) {
        self.master.kill();
        self.set_down_after(ms(500)).await;
    }

    /// Starts a planned failover. A sentinel refuses it until a replica has answered recently.
    pub async fn fail_over(&self) {
        eventually("the sentinel to accept the failover", secs(30), async || {
            self.command::<()>(&["SENTINEL", "FAILOVER", "m"]).await.is_ok()
        })
        .await;
    }

    /// Waits until a replica has become a master, and returns it.
    pub async fn promoted(&self) -> &RedisServer {
        eventually_some("a replica to be promoted", secs(60), async || {
            for replica in &self.replicas {
                // A server closes its connections when its role changes.
                let role = replica.try_command::<Value>(&["ROLE"]).await;
                if role.is_ok_and(|role| format!("{role:?}").contains("master")) {
                    return Some(replica);
                }
            }
            None
        })
        .await
    }

    /// Waits until the first sentinel reports a different master.
    pub async fn announced(&self) {
        eventually("the new master to be announced", secs(60), async || {
            let address = self.command(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "m"]).await;
            address.is_ok_and(|(_, port): (String, u16)| port != self.master.addr().port())
        })
        .await;
    }
}
