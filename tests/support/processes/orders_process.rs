//! The example `orders` as a separate process.

use std::io::PipeWriter;
use std::net::SocketAddr;
use std::process::{Command, ExitStatus};
use std::sync::Arc;
use std::time::Duration;

use rustix::process::Signal;

use super::examples::example;
use super::log_lines::LogLines;
use super::process::Process;
use crate::checks::eventually::{eventually, eventually_some, secs};
use crate::checks::metrics_text::Metrics;
use crate::clients::http::{Answer, HttpClient, Refusal, Version};
use crate::clients::lockers::tolerant_timeout;
use crate::clients::running::Running;
use crate::servers::redis_server::RedisServer;

/// The options of a process to be started. Its commands get a [`tolerant_timeout`] by default.
#[derive(Clone, Debug, Default)]
pub struct Orders {
    options: Vec<(String, String)>,
    environment: Vec<(String, String)>,
    has_default_timeout: bool,
    not_inspected: bool,
    log_is_full: bool,
    log_pipe: Option<Arc<PipeWriter>>,
}

impl Orders {
    /// With the in-memory store.
    pub fn in_memory() -> Self {
        Self::default()
    }

    /// On a Redis server.
    pub fn on(redis: &RedisServer) -> Self {
        Self::at(&redis.url())
    }

    /// On the store at this URL.
    pub fn at(redis_url: &str) -> Self {
        Self::in_memory().option("--redis-url", redis_url)
    }

    /// As [`at`](Self::at), with the shared certificates if the URL has TLS.
    pub fn trusting(url: &str) -> Self {
        let authority = crate::servers::tls::Certificates::shared().path("ca.pem");
        if url.starts_with("rediss") { Self::at(url).option("--redis-ca", &authority) } else { Self::at(url) }
    }

    pub fn logging_to(self, pipe: PipeWriter) -> Self {
        Self { log_pipe: Some(Arc::new(pipe)), ..self }
    }

    pub fn option(mut self, name: &str, value: &str) -> Self {
        self.options.push((name.to_owned(), value.to_owned()));
        self
    }

    pub fn env(mut self, name: &str, value: &str) -> Self {
        self.environment.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Without `--inspect`, which is set by default.
    pub fn not_inspected(self) -> Self {
        Self { not_inspected: true, ..self }
    }

    /// Each attempt to write a log line fails, as on a full disk.
    pub fn with_full_log(self) -> Self {
        Self { log_is_full: true, ..self }
    }

    /// `--ttl`
    pub fn ttl(self, duration: &str) -> Self {
        self.option("--ttl", duration)
    }

    /// `--max-wait`
    pub fn max_wait(self, duration: &str) -> Self {
        self.option("--max-wait", duration)
    }

    /// Keeps the library's `command_timeout`, for a test in which commands have to time out.
    pub fn default_timeout(self) -> Self {
        Self { has_default_timeout: true, ..self }
    }

    /// The TTL that the process will use, or `None` if the test spells it in an unusual way.
    fn chosen_ttl(&self) -> Option<Duration> {
        let mut settings = self.options.iter().chain(&self.environment);
        match settings.find(|(name, _)| name == "--ttl" || name == "LOCK_TTL") {
            Some((_, ttl)) => ttl.parse::<jiff::SignedDuration>().ok()?.try_into().ok(),
            None => Some(secs(30)),
        }
    }

    /// `--on-lost notify`: the handler continues after its lock is lost.
    pub fn notify_on_lost(self) -> Self {
        self.option("--on-lost", "notify")
    }

    /// `--on-disconnect stop`: a disconnect ends the handler, and frees its lock.
    pub fn stop_on_disconnect(self) -> Self {
        self.option("--on-disconnect", "stop")
    }

    /// `--instance`
    pub fn instance(self, name: &str) -> Self {
        self.option("--instance", name)
    }

    /// Starts the process without waiting for anything.
    pub fn spawn(self) -> Process {
        let mut command = Command::new(example("orders"));
        // Variables of the shell must not change the options.
        for name in ["LISTEN", "RUST_LOG", "INSTANCE"] {
            command.env_remove(name);
        }
        for name in ["REDIS_URL", "REDIS_CA", "REDIS_CERT", "REDIS_KEY", "REDIS_SERVER_NAME"] {
            command.env_remove(name);
        }
        for name in [
            "TTL",
            "MAX_WAIT",
            "RELEASE",
            "ON_LOST",
            "ON_DISCONNECT",
            "ON_STORE_ERROR",
            "MAX_HOLD",
            "PREFIX",
            "INSPECT",
            "WITHOUT_QUEUE",
        ] {
            command.env_remove(format!("LOCK_{name}"));
        }
        // As a variable, so that the test's own option or variable takes precedence.
        match self.chosen_ttl().filter(|_| !self.has_default_timeout).map(tolerant_timeout) {
            Some(timeout) => command.env("LOCK_COMMAND_TIMEOUT", format!("{}ms", timeout.as_millis())),
            None => command.env_remove("LOCK_COMMAND_TIMEOUT"),
        };
        command.args(["--listen", "127.0.0.1:0"]);
        if !self.not_inspected {
            command.arg("--inspect");
        }
        for (name, value) in &self.options {
            command.args([name, value]);
        }
        command.env_remove("TOKIO_WORKER_THREADS");
        command.envs(self.environment);
        const HOW: &str = "build it with: cargo build --example orders";
        if let Some(pipe) = &self.log_pipe {
            return Process::start_with(command.stderr(pipe.try_clone().unwrap()), HOW);
        }
        if self.log_is_full {
            let full = std::fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
            return Process::start_with(command.stderr(full), HOW);
        }
        Process::start(&mut command, HOW)
    }

    /// Starts the process and waits until it listens.
    pub async fn start(self) -> RunningOrders {
        match self.try_start().await {
            Ok(running) => running,
            Err((status, stderr)) => panic!("`orders` ended with {status}: {stderr:#?}"),
        }
    }

    /// Like [`start`](Self::start), for a process that may end immediately. Then it returns the
    /// status and stderr.
    pub async fn try_start(self) -> Result<RunningOrders, (ExitStatus, Vec<String>)> {
        let mut process = self.spawn();
        let started = eventually_some("`orders` to listen", secs(60), async || {
            if let Some(status) = process.exit_status() {
                return Some(Err(status));
            }
            let line = process.stdout.find("listening on http://")?;
            Some(Ok(line.split("http://").nth(1)?.trim().parse().ok()?))
        })
        .await;
        match started {
            Ok(addr) => Ok(RunningOrders { http: HttpClient::new(addr, Version::H1), addr, process }),
            Err(status) => Err((status, process.stderr.to_end().await)),
        }
    }
}

/// A process that listens. The process is killed on drop.
#[derive(Debug)]
pub struct RunningOrders {
    /// The listening address.
    pub addr: SocketAddr,
    /// An HTTP/1.1 client for it.
    pub http: HttpClient,
    process: Process,
}

impl RunningOrders {
    /// Prevents the process from opening more files and connections.
    #[cfg(target_os = "linux")]
    pub fn forbid_new_files(&self) {
        self.process.forbid_new_files();
    }

    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// Ships an order: holds its lock for `work_ms`.
    pub async fn ship(&self, order: &str, work_ms: u64) -> Answer {
        self.http.post(&ship_path(order, work_ms)).await
    }

    /// Ships an order, and tries again after each 503. Returns the number of requests.
    pub async fn ship_when_available(&self, order: &str) -> u64 {
        let mut requests = 0;
        eventually("a request to be served", secs(20), async || {
            requests += 1;
            let answer = self.ship(order, 0).await;
            if answer.status != http::StatusCode::OK {
                answer.refused(Refusal::StoreUnavailable);
            }
            answer.status == http::StatusCode::OK
        })
        .await;
        requests
    }

    /// Like [`ship`](Self::ship), in the background.
    pub fn start_to_ship(&self, order: &str, work_ms: u64) -> Running<Answer> {
        let (http, path) = (self.http.clone(), ship_path(order, work_ms));
        Running::start(async move { http.post(&path).await })
    }

    /// The metrics of the process.
    pub async fn metrics(&self) -> Metrics {
        // On a new connection, because the test may close the others.
        let answer = HttpClient::new(self.addr, Version::H1).get("/metrics").await;
        assert_eq!(answer.status, http::StatusCode::OK, "{answer:?}");
        Metrics::parse(answer.text())
    }

    /// The response of `/debug/locks`.
    pub async fn inspection(&self) -> serde_json::Value {
        let answer = HttpClient::new(self.addr, Version::H1).get("/debug/locks").await;
        assert_eq!(answer.status, http::StatusCode::OK, "{answer:?}");
        answer.json()
    }

    /// The value of a series of the lock `orders`.
    pub async fn metric(&self, name: &str, labels: &[(&str, &str)]) -> f64 {
        let mut all = vec![("lock", "orders")];
        all.extend(labels);
        self.metrics().await.value(name, &all)
    }

    /// `tower_lock_acquisitions_total` of one outcome.
    pub async fn acquisitions(&self, outcome: &str) -> f64 {
        self.metric("tower_lock_acquisitions_total", &[("outcome", outcome)]).await
    }

    /// The reason of each lost lock, sorted.
    pub async fn losses(&self) -> Vec<String> {
        let metrics = self.metrics().await;
        let mut losses = Vec::new();
        for reason in ["deleted", "expired", "max_hold", "taken_over", "unconfirmed"] {
            let labels = [("lock", "orders"), ("reason", reason)];
            let times = metrics.value("tower_lock_lost_total", &labels) as usize;
            losses.extend(std::iter::repeat_n(reason.to_owned(), times));
        }
        losses
    }

    /// `tower_lock_releases_total` of one outcome.
    pub async fn releases(&self, outcome: &str) -> f64 {
        self.metric("tower_lock_releases_total", &[("outcome", outcome)]).await
    }

    /// Waits until a handler has received its fencing token. Before that, it answers 503 if Redis is cut off.
    pub async fn until_handler_has_its_token(&self) {
        self.until_handlers_have_their_tokens(1).await;
    }

    /// Waits until `count` running handlers have received their fencing tokens.
    pub async fn until_handlers_have_their_tokens(&self, count: usize) {
        eventually("the answer to a request for a fencing token", secs(20), async || {
            let inspection = self.inspection().await;
            let held = inspection["held"].as_array().expect("a list of held locks");
            held.iter().filter(|lock| lock["fencing_token"].is_u64()).count() >= count
        })
        .await;
    }

    /// The log of the process.
    pub fn log(&self) -> &LogLines {
        &self.process.stderr
    }

    /// SIGKILL: the process ends without any cleanup.
    pub fn kill(&mut self) {
        self.process.kill();
    }

    /// SIGTERM: asks it to end.
    pub fn terminate(&mut self) {
        self.process.signal(Signal::TERM);
    }

    /// SIGSTOP.
    pub async fn pause(&mut self) {
        self.process.pause().await;
    }

    /// SIGCONT.
    pub fn resume(&mut self) {
        self.process.resume();
    }

    /// Waits until it has ended by itself.
    pub async fn wait_exit(&mut self, bound: Duration) -> ExitStatus {
        self.process.wait_exit(bound).await
    }
}

/// The path that ships an order.
pub fn ship_path(order: &str, work_ms: u64) -> String {
    format!("/orders/{order}/ship?work_ms={work_ms}")
}

/// The Redis key of an order under the default prefix.
pub fn key_of(order: &str) -> String {
    format!("orders:order:{order}")
}
