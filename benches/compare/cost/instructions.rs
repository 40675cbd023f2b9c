//! The instructions and atomic operations that the server executes for one request, counted by valgrind.
//!
//! Callgrind counts in all threads of the server. Each figure is the mean of 2,000 requests on one
//! connection, after a warmup. On an idle machine, the figures vary by a few percent between runs.

use super::service::{BACKGROUND, WITHOUT_DELAY};
use crate::contenders::builds::Build;
use crate::contenders::peers::{Ours, Peer};
use crate::harness::load;
use crate::harness::report::Report;
use crate::servers::server::Server;

const REQUESTS: u32 = 2_000;
const WARM_UP: u32 = 500;

/// For one request. The profile stays in the target folder, for `callgrind_annotate`.
async fn count(url: &str, build: &Build, body: usize) -> [f64; 2] {
    let lock = build.name;
    let name = format!("{}-{lock}-{body}", url.split(':').next().expect("a scheme")).replace(", ", "-");
    let file = format!("{}/callgrind.{name}", env!("CARGO_TARGET_TMPDIR"));
    // The server calls `own_cpu` when it is asked, and each call ends one profile.
    let valgrind = [
        "valgrind",
        "--quiet",
        "--tool=callgrind",
        "--collect-bus=yes",
        "--dump-before=*own_cpu*",
        &format!("--callgrind-out-file={file}"),
    ];
    let mut service = build.start(&valgrind, "service", url).await;
    for requests in [WARM_UP, REQUESTS, 0] {
        let [port, _] = service.ask().await;
        load::send(&format!("127.0.0.1:{port}"), requests, &"a".repeat(body));
    }
    service.end().await;
    let profile = std::fs::read_to_string(file + ".3").expect("a profile");
    let totals = profile.lines().find_map(|line| line.strip_prefix("totals: ")?.split_once(' '));
    <[&str; 2]>::from(totals.expect("two totals"))
        .map(|total| total.parse::<f64>().expect("a number") / f64::from(REQUESTS))
}

pub(crate) async fn measure(server: &Server, report: &mut Report) {
    let mut rows = Vec::new();
    for (kind, scheme, port) in server.kinds() {
        let bodies: &[usize] = if scheme == "redis" { &[0, 1000] } else { &[0] };
        for &body in bodies {
            let (url, mut reference) = (format!("{scheme}://127.0.0.1:{port}/"), None);
            for build in Build::all(&[WITHOUT_DELAY, Ours::NAME, BACKGROUND]) {
                let counts = count(&url, &build, body).await;
                let mut row = vec![kind.to_owned(), body.to_string(), build.name.to_owned()];
                for (each, theirs) in counts.into_iter().zip(*reference.get_or_insert(counts)) {
                    row.extend([format!("{each:.0}"), format!("{:.2}", each / theirs)]);
                }
                rows.push(row);
            }
        }
    }
    let head = ["connection", "body, bytes", "lock", "instructions", "ratio", "atomic operations", "ratio"];
    report.table("instructions", head.map(str::to_owned).into(), rows);
}
