//! twemproxy in front of three Redis servers.

use std::process::Command;

use futures_util::future::join_all;

use super::redis_server::{RedisServer, free_port};
use crate::checks::eventually::{eventually, secs};
use crate::processes::process::Process;

/// Dropping it ends the proxy and its servers.
pub struct Twemproxy {
    pub url: String,
    pub shards: Vec<RedisServer>,
    _process: Process,
}

impl Twemproxy {
    pub async fn start(has_hash_tags: bool) -> Self {
        Self::start_with(if has_hash_tags { "  hash_tag: \"{}\"\n" } else { "" }).await
    }

    /// With more lines in the configuration of the pool.
    pub async fn start_with(lines: &str) -> Self {
        Self::before(join_all((0..3).map(|_| RedisServer::start())).await, lines).await
    }

    /// Like [`start_with`](Self::start_with), for these servers.
    pub async fn before(shards: Vec<RedisServer>, lines: &str) -> Self {
        let port = free_port();
        let servers: String = shards.iter().map(|shard| format!("   - {}:1\n", shard.addr())).collect();
        let file = std::env::temp_dir().join(format!("tower-redis-lock-{}.yml", uuid::Uuid::new_v4()));
        std::fs::write(
            &file,
            format!("locks:\n  listen: 127.0.0.1:{port}\n  redis: true\n{lines}  servers:\n{servers}"),
        )
        .unwrap();
        let mut command = Command::new("nutcracker");
        command.env("PATH", std::env::var("PATH").unwrap() + ":/usr/sbin");
        command.arg("-c").arg(&file).args(["-a", "127.0.0.1", "-s", &free_port().to_string()]);
        // Debian's build logs to /var/log by default, and exits if it may not write there.
        command.args(["-o", "/dev/stderr"]);
        let process = Process::start(&mut command, "apt-get install nutcracker");
        eventually("twemproxy to listen", secs(30), async || {
            tokio::net::TcpStream::connect(("127.0.0.1", port)).await.is_ok()
        })
        .await;
        std::fs::remove_file(file).unwrap();
        Self { url: format!("redis://127.0.0.1:{port}/"), shards, _process: process }
    }
}
