//! The `redis-server` of the benchmark.

use std::sync::Once;
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{FromRedisValue, RedisResult};
use rustix::process::Signal;
use test_support::eventually::{eventually, secs};
use test_support::redis_server::{RedisServer, free_port};

use crate::harness::processes::signal;

/// The certificate of all servers, which worker processes trust.
pub(crate) const CERTIFICATE: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/compare.pem");
const PRIVATE_KEY: &str = concat!(env!("CARGO_TARGET_TMPDIR"), "/compare.key");

/// Writes the [`CERTIFICATE`] and its key, once in each run.
fn write_certificate() {
    static WRITTEN: Once = Once::new();
    WRITTEN.call_once(|| {
        let signed = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
        std::fs::write(CERTIFICATE, signed.cert.pem()).expect("a writable folder");
        std::fs::write(PRIVATE_KEY, signed.signing_key.serialize_pem()).expect("a writable folder");
    });
}

/// A server with a second port for TLS. Dropping it ends the process and removes its files.
#[derive(Debug)]
pub(crate) struct Server {
    redis: RedisServer,
    tls_port: u16,
}

impl Server {
    pub(crate) async fn start() -> Self {
        Self::start_with("").await
    }

    /// With more lines in its configuration.
    pub(crate) async fn start_with(lines: &str) -> Self {
        Self::start_as(&[], lines).await
    }

    pub(crate) async fn start_sentinel(lines: &str) -> Self {
        Self::start_as(&["--sentinel"], lines).await
    }

    async fn start_as(mode: &[&str], lines: &str) -> Self {
        write_certificate();
        let tls_port = free_port();
        let port = tls_port.to_string();
        let tls = ["--tls-port", &port, "--tls-auth-clients", "no"];
        let files = ["--tls-cert-file", CERTIFICATE, "--tls-key-file", PRIVATE_KEY];
        let redis = RedisServer::start_from_file(&format!("{lines}\n"), &[&tls, &files, mode].concat()).await;
        let server = Self { redis, tls_port };
        server.until_it_answers().await;
        server
    }

    /// Kills it, and starts it again on the same ports and files.
    pub(crate) async fn crash_for(&mut self, down: Duration) {
        self.redis.kill();
        tokio::time::sleep(down).await;
        self.redis.restart_with_data(&[]).await;
        self.until_it_answers().await;
    }

    async fn until_it_answers(&self) {
        eventually("redis-server to answer", secs(30), async || self.try_run::<()>(&["PING"]).await.is_ok())
            .await;
    }

    pub(crate) fn port(&self) -> u16 {
        self.redis.addr().port()
    }

    /// The name, scheme and port of each kind of connection.
    pub(crate) fn kinds(&self) -> [(&str, &str, u16); 2] {
        [("TCP", "redis", self.port()), ("TLS", "rediss", self.tls_port)]
    }

    pub(crate) fn address(&self) -> String {
        self.redis.addr().to_string()
    }

    pub(crate) fn url(&self) -> String {
        self.redis.url()
    }

    pub(crate) fn client(&self) -> redis::Client {
        redis::Client::open(self.url()).expect("a valid URL")
    }

    pub(crate) async fn connection(&self) -> MultiplexedConnection {
        let config = redis::AsyncConnectionConfig::new().set_response_timeout(None);
        let connection = self.client().get_multiplexed_async_connection_with_config(&config).await;
        connection.expect("a connection")
    }

    /// Runs one command on a new connection.
    pub(crate) async fn try_run<T: FromRedisValue>(&self, words: &[&str]) -> RedisResult<T> {
        self.redis.try_command(words).await
    }

    pub(crate) async fn run<T: FromRedisValue>(&self, words: &[&str]) -> T {
        self.try_run(words).await.unwrap_or_else(|error| panic!("{words:?} failed: {error}"))
    }

    /// Makes the ids of later connections higher than those of a new server, as after health checks.
    /// A client then cannot tell from its id that this server has replaced another one.
    pub(crate) async fn raise_connection_ids(&self) {
        self.redis.use_connection_ids(200).await;
    }

    /// How many scripts it has run so far.
    pub(crate) async fn scripts(&self) -> f64 {
        let info: String = self.run(&["INFO", "commandstats"]).await;
        let calls = info.lines().filter(|line| line.starts_with("cmdstat_eval"));
        calls.filter_map(|line| line.split(['=', ',']).nth(1)?.parse::<f64>().ok()).sum()
    }

    /// Pauses it.
    pub(crate) fn pause(&self) {
        signal(self.redis.pid(), Signal::STOP);
    }

    pub(crate) fn resume(&self) {
        signal(self.redis.pid(), Signal::CONT);
    }

    /// How many bytes it has received so far.
    pub(crate) async fn received(&self) -> f64 {
        let info: redis::InfoDict = self.run(&["INFO", "stats"]).await;
        info.get("total_net_input_bytes").expect("a number")
    }

    /// CPU time that it has used so far.
    pub(crate) fn cpu(&self) -> Duration {
        cpu_of_process(self.redis.pid())
    }

    pub(crate) async fn describe(&self) -> String {
        let info: String = self.run(&["INFO", "server"]).await;
        let version = info.lines().find_map(|line| line.strip_prefix("redis_version:")).unwrap_or("?");
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let processors = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let model = processors.lines().find_map(|line| line.strip_prefix("model name")?.split(": ").nth(1));
        format!("{cores} cores of {}, {}, Redis {version}", model.unwrap_or("?"), std::env::consts::OS)
    }
}

/// CPU time of all threads of a process, to the nanosecond where the kernel reports it.
pub(crate) fn cpu_of_process(pid: u32) -> Duration {
    let Ok(threads) = std::fs::read_dir(format!("/proc/{pid}/task")) else { return Duration::ZERO };
    let nanos = threads.filter_map(|thread| {
        let text = std::fs::read_to_string(thread.ok()?.path().join("schedstat")).ok()?;
        text.split(' ').next()?.parse::<u64>().ok()
    });
    Duration::from_nanos(nanos.sum())
}

/// CPU time of this process.
#[inline(never)]
pub(crate) fn own_cpu() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::new(u64::try_from(now.tv_sec).unwrap_or(0), u32::try_from(now.tv_nsec).unwrap_or(0))
}
