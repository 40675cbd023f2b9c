//! The instructions that the server executes for one request, counted by valgrind.

use super::service::{BACKGROUND, RUN_TO_END, WITHOUT_DELAY};
use crate::contenders::peers::{Ours, Peer};
use crate::harness::load;
use crate::harness::processes::Child;
use crate::harness::report::Report;
use crate::servers::server::Server;

const REQUESTS: u32 = 2_000;
const WARM_UP: u32 = 500;

/// For one request. The profile stays in the target folder, for `callgrind_annotate`.
async fn count(url: &str, lock: &str) -> f64 {
    let name = format!("{}-{lock}", url.split(':').next().expect("a scheme")).replace(", ", "-");
    let file = format!("{}/callgrind.{name}", env!("CARGO_TARGET_TMPDIR"));
    // The server calls `own_cpu` when it is asked, and each call ends one profile.
    let valgrind = [
        "valgrind",
        "--quiet",
        "--tool=callgrind",
        "--dump-before=*own_cpu*",
        &format!("--callgrind-out-file={file}"),
    ];
    let mut service = Child::start_under(&valgrind, &["service", url, "0", lock]).await;
    for requests in [WARM_UP, REQUESTS, 0] {
        let [port, _] = service.ask().await;
        load::send(&format!("127.0.0.1:{port}"), requests);
    }
    service.end().await;
    let profile = std::fs::read_to_string(file + ".3").expect("a profile");
    profile.lines().find_map(|line| line.strip_prefix("totals: ")?.parse::<f64>().ok()).expect("a total")
        / f64::from(REQUESTS)
}

pub(crate) async fn measure(server: &Server, report: &mut Report) {
    let mut rows = Vec::new();
    for (kind, scheme, port) in server.kinds() {
        let (url, mut reference) = (format!("{scheme}://127.0.0.1:{port}/"), None);
        for lock in [WITHOUT_DELAY, Ours::NAME, RUN_TO_END, BACKGROUND] {
            let each = count(&url, lock).await;
            let ratio = each / *reference.get_or_insert(each);
            rows.push(vec![kind.to_owned(), lock.to_owned(), format!("{each:.0}"), format!("{ratio:.2}")]);
        }
    }
    report.table(
        "instructions",
        ["connection", "lock", "instructions", "ratio"].map(str::to_owned).into(),
        rows,
    );
}
