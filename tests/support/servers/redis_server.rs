//! A `redis-server` for one test, which can be paused, killed and restarted. `REDIS_SERVER` is the path of the
//! program.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, FromRedisValue, RedisResult};

use super::redis_monitor::Monitor;
use super::tls::Certificates;
use crate::checks::eventually::{eventually, ms, secs};
use crate::processes::process::Process;

const HOW_TO_GET_IT: &str = "install redis-server (apt-get install redis-server)";
const CONFIGURATION: &str = "redis.conf";

/// The server. Dropping it ends the process and removes its files.
#[derive(Debug)]
pub struct RedisServer {
    port: u16,
    tls_port: Option<u16>,
    folder: PathBuf,
    arguments: Vec<String>,
    process: Process,
    started: Instant,
}

impl RedisServer {
    /// Starts an empty server.
    pub async fn start() -> Self {
        Self::start_with(&[]).await
    }

    /// Starts an empty server that [has run for 2 s](Self::until_aged).
    pub async fn start_aged() -> Self {
        let server = Self::start().await;
        server.until_aged().await;
        server
    }

    /// Waits until the server has run for 2 s. On a younger server, a new store delays its first work.
    pub async fn until_aged(&self) {
        // Redis updates the clock of its uptime only every 100 ms.
        tokio::time::sleep(ms(2200).saturating_sub(self.started.elapsed())).await;
    }

    /// Starts an empty server with more options, for example `&["--maxmemory", "3mb"]`.
    pub async fn start_with(arguments: &[&str]) -> Self {
        Self::start_in_new_folder(None, arguments).await
    }

    /// Starts a server from a file with this `configuration`. With `--sentinel`, it is a sentinel.
    pub async fn start_from_file(configuration: &str, arguments: &[&str]) -> Self {
        Self::start_in_new_folder(Some(configuration), arguments).await
    }

    async fn start_in_new_folder(configuration: Option<&str>, arguments: &[&str]) -> Self {
        let folder = new_folder();
        if let Some(configuration) = configuration {
            std::fs::write(folder.join(CONFIGURATION), configuration).expect("a writable folder");
        }
        let arguments = owned(arguments);
        // Another process may take the port before the server uses it.
        for _ in 0..20 {
            let port = free_port();
            let mut process = spawn(port, &folder, &arguments);
            if answers(port, &mut process).await {
                return Self { port, tls_port: None, folder, arguments, process, started: Instant::now() };
            }
        }
        panic!("redis-server did not start on any of 20 ports");
    }

    /// With `tls`, the server also has a port with the shared certificates, which it announces to others.
    pub async fn start_over(tls: bool, arguments: &[&str]) -> Self {
        let tls_port = tls.then(free_port);
        let mut options = Vec::new();
        if let Some(port) = tls_port {
            options = Certificates::shared().server_options(port, false);
            options.extend(owned(&["--tls-cluster", "yes", "--tls-replication", "yes"]));
        }
        let options: Vec<_> = options.iter().map(String::as_str).collect();
        let mut server = Self::start_with(&[&options, arguments].concat()).await;
        server.tls_port = tls_port;
        server
    }

    /// The address with TLS, if there is one.
    pub fn announced(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.tls_port.unwrap_or(self.port)))
    }

    /// How many connections the server has accepted.
    pub async fn connections_received(&self) -> u64 {
        let stats: String = self.command(&["INFO", "stats"]).await;
        stats
            .lines()
            .find_map(|line| line.strip_prefix("total_connections_received:"))
            .unwrap()
            .parse()
            .unwrap()
    }

    /// Opens and closes connections, so that the ids of later ones are greater than `count`, as on
    /// a server that has run for some time.
    pub async fn use_connection_ids(&self, count: u64) {
        for _ in 0..count {
            tokio::net::TcpStream::connect(self.addr()).await.expect("redis-server listens");
        }
        assert!(self.command::<u64>(&["CLIENT", "ID"]).await > count);
    }

    /// Disconnects this replica from its master, and keeps it from connecting again.
    pub async fn cut_replication(&self) {
        self.config_set("masterauth", "wrong").await;
        let _closed: u64 = self.command(&["CLIENT", "KILL", "TYPE", "master"]).await;
    }

    /// The process id.
    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// The listening address.
    pub fn addr(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.port))
    }

    /// The URL that a client uses.
    pub fn url(&self) -> String {
        format!("redis://{}/", self.addr())
    }

    /// The URL of a user who may not use client-side caching, as behind many proxies. Its keys cannot be watched.
    pub async fn url_without_tracking(&self) -> String {
        let rules = ["ACL", "SETUSER", "blind", "on", ">secret", "~*", "&*", "+@all", "-client|tracking"];
        let () = self.command(&rules).await;
        format!("redis://blind:secret@{}/", self.addr())
    }

    /// Pauses it: connections stay open, and commands are not answered.
    pub async fn pause(&mut self) {
        self.process.pause().await;
    }

    /// Resumes it after [`pause`](Self::pause).
    pub fn resume(&mut self) {
        self.process.resume();
    }

    /// Kills it. The port refuses connections until [`restart`](Self::restart).
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// Restarts it on the same port, without data.
    pub async fn restart(&mut self) {
        self.process.kill();
        let _none_saved = std::fs::remove_file(self.folder.join("dump.rdb"));
        self.restart_with_data(&[]).await;
        eventually("redis-server to answer after its restart", secs(20), async || {
            self.try_command::<String>(&["PING"]).await.is_ok()
        })
        .await;
    }

    /// Restarts it on the same port with its saved data and more options. Returns while it may still be loading.
    pub async fn restart_with_data(&mut self, arguments: &[&str]) {
        self.process.kill();
        let more = arguments.iter().map(ToString::to_string);
        let arguments: Vec<String> = self.arguments.iter().cloned().chain(more).collect();
        for _ in 0..50 {
            self.process = spawn(self.port, &self.folder, &arguments);
            if answers(self.port, &mut self.process).await {
                self.started = Instant::now();
                return;
            }
        }
        panic!("redis-server did not come back on port {}", self.port);
    }

    /// A connection that stays open, with time limits for a busy machine.
    pub async fn connection(&self) -> MultiplexedConnection {
        connect(self.url()).await.expect("redis-server listens")
    }

    /// Runs one command on a new connection.
    ///
    /// # Panics
    ///
    /// If Redis answers with an error.
    pub async fn command<T: FromRedisValue>(&self, words: &[&str]) -> T {
        self.try_command(words).await.unwrap_or_else(|error| panic!("{words:?}: {error}"))
    }

    /// Like [`command`](Self::command), for commands that may fail.
    pub async fn try_command<T: FromRedisValue>(&self, words: &[&str]) -> RedisResult<T> {
        run(self.url(), owned(words)).await
    }

    /// Overwrites a key for 5 minutes, like another program.
    pub async fn rival_takes(&self, key: &str) {
        let () = self.command(&["SET", key, RIVAL, "PX", "300000"]).await;
    }

    /// The value of a string key.
    pub async fn get(&self, key: &str) -> Option<String> {
        self.command(&["GET", key]).await
    }

    /// Remaining time of a key in milliseconds; -1 without expiry, -2 without key.
    pub async fn pttl(&self, key: &str) -> i64 {
        self.command(&["PTTL", key]).await
    }

    /// Waits until a key exists. Its owner may not have read the reply or started its work yet.
    pub async fn until_key(&self, key: &str) {
        eventually(&format!("key {key} to exist"), secs(20), async || self.pttl(key).await != -2).await;
    }

    /// Waits until the handler of an order runs, which requests a fencing token first. Works only for the first
    /// holder of the order.
    pub async fn until_handler_runs(&self, order: &str) {
        eventually(&format!("the handler of order {order} to run"), secs(20), async || {
            self.fencing_counters(order).await > 0
        })
        .await;
    }

    /// Number of fencing counters of orders whose ids start with `order`.
    pub async fn fencing_counters(&self, order: &str) -> usize {
        let keys = self.keys(&format!("*order:{order}*")).await;
        keys.iter().filter(|(key, _left)| key.contains("fence")).count()
    }

    /// Waits until a key does not exist.
    pub async fn until_no_key(&self, key: &str, bound: Duration) {
        eventually(&format!("key {key} to be deleted"), bound, async || self.pttl(key).await == -2).await;
    }

    /// All matching keys with their remaining times, read in one step.
    pub async fn keys(&self, pattern: &str) -> Vec<(String, i64)> {
        let script = "local found = {} \
            for _, key in ipairs(redis.call('KEYS', ARGV[1])) do \
            found[#found + 1] = {key, redis.call('PTTL', key)} end return found";
        self.command(&["EVAL", script, "0", pattern]).await
    }

    /// The lock keys of orders, without the fencing counters, which live longer.
    pub async fn order_locks(&self) -> Vec<(String, i64)> {
        let mut keys = self.keys("orders:order:*").await;
        keys.retain(|(key, _left)| !key.contains("fence"));
        keys
    }

    pub async fn config_set(&self, name: &str, value: &str) {
        let () = self.command(&["CONFIG", "SET", name, value]).await;
    }

    /// Number of calls of each command, by its lower-case name (subcommands as `client|id`).
    pub async fn calls(&self) -> BTreeMap<String, u64> {
        let text: String = self.command(&["INFO", "commandstats"]).await;
        let calls = |line: &str| {
            let (name, rest) = line.strip_prefix("cmdstat_")?.split_once(":calls=")?;
            Some((name.to_owned(), rest.split(',').next()?.parse().ok()?))
        };
        text.lines().filter_map(calls).collect()
    }

    /// Starts to record each command that the server runs.
    pub async fn monitor(&self) -> Monitor {
        Monitor::start(self.addr()).await
    }
}

fn owned(words: &[&str]) -> Vec<String> {
    words.iter().map(ToString::to_string).collect()
}

/// The default time limits of `redis`, 1 s and 500 ms, are too short for a busy machine.
pub async fn connect(url: String) -> RedisResult<MultiplexedConnection> {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(secs(10)))
        .set_response_timeout(Some(secs(30)));
    let client = redis::Client::open(url)?;
    client.get_multiplexed_async_connection_with_config(&config).await
}

async fn run<T: FromRedisValue>(url: String, words: Vec<String>) -> RedisResult<T> {
    let mut connection = connect(url).await?;
    let mut command = redis::Cmd::new();
    command.arg(words).query_async(&mut connection).await
}

/// The value that [`RedisServer::rival_takes`] writes.
pub const RIVAL: &str = "rival";

impl Drop for RedisServer {
    fn drop(&mut self) {
        self.process.kill();
        let _left_to_the_system = std::fs::remove_dir_all(&self.folder);
    }
}

/// Creates a folder for the files of a server, in memory if possible. Sentinels and cluster nodes
/// answer no command while they sync their configuration, which takes seconds on a busy disk.
pub(crate) fn new_folder() -> PathBuf {
    let name = format!("tower-redis-lock-{}", uuid::Uuid::new_v4());
    for parent in [PathBuf::from("/dev/shm"), std::env::temp_dir()] {
        let folder = parent.join(&name);
        if std::fs::create_dir(&folder).is_ok() {
            return folder;
        }
    }
    panic!("cannot create a temporary folder for redis-server");
}

/// The program of all servers and sentinels.
pub(crate) fn server_command() -> Command {
    Command::new(std::env::var("REDIS_SERVER").as_deref().unwrap_or("redis-server"))
}

fn spawn(port: u16, folder: &std::path::Path, arguments: &[String]) -> Process {
    let mut command = server_command();
    let file = folder.join(CONFIGURATION);
    if file.exists() {
        command.arg(file);
    }
    command
        .args(["--port", &port.to_string(), "--bind", "127.0.0.1"])
        .args(["--save", ""])
        .arg("--dir")
        .arg(folder)
        .args(arguments);
    Process::start(&mut command, HOW_TO_GET_IT)
}

/// Returns `true` when the server accepts connections, and `false` if it has ended because its port is in use.
async fn answers(port: u16, process: &mut Process) -> bool {
    let start = Instant::now();
    while process.exit_status().is_none() {
        let signs = ["Ready to accept connections", "Server initialized", "Sentinel ID is"];
        let up = signs.iter().any(|sign| process.stdout.find(sign).is_some());
        if up && tokio::net::TcpStream::connect(("127.0.0.1", port)).await.is_ok() {
            return true;
        }
        assert!(start.elapsed() < secs(30), "redis-server is silent: {:?}", process.stdout.all());
        tokio::time::sleep(ms(5)).await;
    }
    false
}

/// A free port that was not returned before, so no other test gets the port of a server that is killed and restarted.
///
/// It is below 32768, because the system may use higher ones for outgoing connections while the server restarts.
pub fn free_port() -> u16 {
    static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut unused = UNUSED.lock();
    loop {
        match unused.next() {
            Some(port) if TcpListener::bind(("127.0.0.1", port)).is_ok() => return port,
            Some(_in_use) => {}
            None => *unused = reserve_ports(),
        }
    }
}

/// Reserves a block of ports until this process ends, because test programs run at the same time.
/// The reservation is a UDP socket on the first port, which does not disturb a server on TCP.
fn reserve_ports() -> Range<u16> {
    const BLOCK: u16 = 50;
    // Nodes of a cluster also use the port that is higher by 10,000.
    let mut starts: Vec<u16> = (12_000..22_000).step_by(BLOCK.into()).collect();
    fastrand::shuffle(&mut starts);
    for start in starts {
        if let Ok(reservation) = UdpSocket::bind(("127.0.0.1", start)) {
            std::mem::forget(reservation);
            return start..start + BLOCK;
        }
    }
    panic!("other test programs have reserved all ports from 12,000 to 22,000");
}
