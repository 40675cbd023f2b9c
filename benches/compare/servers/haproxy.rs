//! HAProxy in front of a master and its replica.

use std::process::Command;

use test_support::eventually::{eventually, secs};
use test_support::process::Process;
use test_support::redis_server::{connect, free_port};

use super::server::Server;

/// Dropping it ends the process.
pub(crate) struct HaProxy {
    pub(crate) url: String,
    _process: Process,
}

impl HaProxy {
    /// New connections lead to `master` until `replica` is promoted. The master is not checked, so its
    /// connections stay open when it hangs, and the clients get no sign from HAProxy.
    pub(crate) async fn start(master: &Server, replica: &Server) -> Self {
        let port = free_port();
        let configuration = format!(
            r"listen locks
                bind 127.0.0.1:{port}
                mode tcp
                timeout connect 60s
                timeout client 60s
                timeout server 60s
                option tcp-check
                tcp-check send ROLE\r\n
                tcp-check expect string master
                balance first
                server replica {} check inter 100ms rise 1 fall 1
                server master {}",
            replica.address(),
            master.address()
        );
        let file = format!("{}/haproxy-{port}.cfg", env!("CARGO_TARGET_TMPDIR"));
        std::fs::write(&file, configuration + "\n").expect("a writable folder");
        let mut command = Command::new("haproxy");
        command.env("PATH", std::env::var("PATH").unwrap_or_default() + ":/usr/sbin");
        let process = Process::start(command.args(["-n", "200", "-f", &file]), "apt-get install haproxy");

        // HAProxy takes the replica for healthy until its first check.
        let url = format!("redis://127.0.0.1:{port}/");
        eventually("HAProxy to lead to the master", secs(30), async || {
            let Ok(mut connection) = connect(url.clone()).await else { return false };
            let info = redis::cmd("INFO").arg("replication").query_async::<String>(&mut connection).await;
            info.is_ok_and(|info| info.contains("role:master"))
        })
        .await;
        std::fs::remove_file(file).expect("the file exists");
        Self { url, _process: process }
    }
}
