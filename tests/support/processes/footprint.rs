//! The resources of an idle process, to detect leaks in a long run.

use std::fmt;
use std::time::{Duration, Instant};

use http::StatusCode;

use super::orders_process::RunningOrders;
use crate::checks::eventually::{ms, secs, within};

const REQUESTS: usize = 200;

#[derive(Clone, Copy, Debug)]
pub struct Footprint {
    memory_kib: u64,
    connections: u64,
    files: u64,
    series: u64,
    /// Median of [`REQUESTS`], one after the other.
    latency: Duration,
}

impl Footprint {
    pub async fn of(orders: &RunningOrders) -> Self {
        let mut latencies = Vec::with_capacity(REQUESTS);
        within("the requests to be served", secs(60), async {
            while latencies.len() < REQUESTS {
                let start = Instant::now();
                // On a busy machine, a command can take too long.
                if orders.ship("footprint", 0).await.status == StatusCode::OK {
                    latencies.push(start.elapsed());
                }
            }
        })
        .await;
        latencies.sort_unstable();
        let process = format!("/proc/{}", orders.pid());
        let status = std::fs::read_to_string(format!("{process}/status")).expect("a running process");
        let number = |name: &str| {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            line.and_then(|rest| rest.split_whitespace().next()?.parse().ok()).expect(name)
        };
        let opened = std::fs::read_dir(format!("{process}/fd")).expect("a running process");
        let is_socket = |link: std::path::PathBuf| link.to_string_lossy().starts_with("socket:");
        let links = opened.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
        let (sockets, files): (Vec<_>, Vec<_>) = links.partition(|link| is_socket(link.clone()));
        Self {
            memory_kib: number("VmRSS:"),
            connections: sockets.len() as u64,
            files: files.len() as u64,
            series: orders.metrics().await.series() as u64,
            latency: latencies[REQUESTS / 2],
        }
    }

    /// Asserts that nothing has grown since `start`, with a tolerance that does not depend on the length of the run.
    pub fn check_since(&self, start: &Self) {
        let limits = [
            ("memory in KiB", self.memory_kib, start.memory_kib * 5 / 4 + 4096),
            ("connections", self.connections, start.connections + 4),
            ("files", self.files, start.files),
            ("series", self.series, start.series),
            (
                "latency in µs",
                self.latency.as_micros() as u64,
                (start.latency * 3 + ms(5)).as_micros() as u64,
            ),
        ];
        for (what, now, limit) in limits {
            assert!(now <= limit, "{what}: {now}, more than {limit}; at the start {start}, now {self}");
        }
    }
}

/// Asserts that an idle process returns to its permanent threads.
///
/// Others come and go: tokio keeps the thread of a name lookup for 10 s, and the log starts a writer on demand.
pub async fn check_no_leaked_threads(orders: &RunningOrders) {
    let workers = std::thread::available_parallelism().expect("the number of cores").get();
    let permanent = workers + ["main", "keeper", "metrics-upkeep"].len();
    let start = Instant::now();
    loop {
        let threads = std::fs::read_dir(format!("/proc/{}/task", orders.pid())).expect("a running process");
        let names: Vec<_> = threads
            .filter_map(|entry| std::fs::read_to_string(entry.ok()?.path().join("comm")).ok())
            .collect();
        if names.len() == permanent {
            return;
        }
        assert!(start.elapsed() < secs(60), "expected {permanent} threads, found:\n{}", names.concat());
        tokio::time::sleep(ms(100)).await;
    }
}

impl fmt::Display for Footprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { memory_kib, connections, files, series, latency } = self;
        write!(
            f,
            "{:.1} MiB, {connections} connections, {files} other files, {series} series, {latency:.1?} for a request",
            *memory_kib as f64 / 1024.0
        )
    }
}
