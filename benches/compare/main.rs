//! Compares this crate with other ways to lock.
//!
//! `cargo bench -p benchmarks` starts a Redis server on a free port, runs the contenders in turn for several rounds, and
//! prints medians. The environment variable `COMPARE` can contain words: `write` also writes the tables and the chart of
//! `BENCHMARKS.md`, `quick` measures for a shorter time, and the name of a section selects it. Nothing is asserted, because
//! the numbers depend on the machine.

#![allow(clippy::print_stdout, missing_docs, reason = "a program, not a library")]
#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a failure ends the benchmark")]
#![allow(clippy::disallowed_methods, reason = "the rules of src do not apply")]

mod faults;
mod contention;
mod contenders;
mod harness;
mod servers;
mod cost;
mod workers;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use self::contention::{busy, crowd, hot_key, instances, several_keys, single_flight, starvation};
use self::cost::{curve, instructions, jobs, many, service, stream};
use self::faults::{failover, races, recovery};
use self::harness::plan::Plan;
use self::harness::report::Report;
use self::servers::server::Server;

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    #[allow(deprecated, reason = "the provider of the feature `tls-rustls-ring`")]
    rustls::crypto::ring::default_provider().install_default().expect("no other provider");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    if runtime.block_on(workers::run(&arguments)) {
        return;
    }
    // `cargo test --all-targets` runs benches too, without this argument.
    if !arguments.iter().any(|argument| argument == "--bench") {
        return println!("run `cargo bench -p benchmarks` to measure");
    }
    // The proxies of concurrent failovers, and the clients of `recovery`, need more than the usual
    // 1,024 file descriptors. If the system refuses the higher limit, the other sections still
    // work.
    let files = getrlimit(Resource::Nofile);
    let _refused = setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files });
    runtime.block_on(measure(Plan::from_environment()));
}

async fn measure(plan: Plan) {
    let server = Server::start().await;
    let mut report = Report::new(plan.writes);
    report.table("machine", vec!["measured on".to_owned()], vec![vec![server.describe().await]]);
    if plan.includes("instances") {
        instances::measure(&server, &plan, &mut report).await;
    }
    if plan.includes("crowd") {
        crowd::measure(&plan, &mut report).await;
    }
    if plan.includes("busy") {
        busy::measure(&plan, &mut report).await;
    }
    if plan.includes("failover") {
        failover::measure(&plan, &mut report).await;
    }
    if plan.includes("silent") {
        races::measure_silent_master(&plan, &mut report).await;
    }
    if plan.includes("standby") {
        races::measure_standbys(&plan, &mut report).await;
    }
    if plan.includes("recovery") {
        recovery::measure(&plan, &mut report).await;
    }
    if plan.includes("jobs") {
        jobs::measure(&plan, &mut report).await;
    }
    if plan.includes("instructions") {
        instructions::measure(&server, &mut report).await;
    }
    if plan.includes("service") {
        service::measure(&server, &plan, &mut report).await;
    }
    if plan.includes("stream") {
        stream::measure(&server, &plan, &mut report).await;
    }
    if plan.includes("curve") {
        curve::measure(&server, &plan, &mut report).await;
    }
    if plan.includes("many") {
        many::measure(&server, &plan, &mut report).await;
    }
    if plan.includes("hot_key") {
        hot_key::measure(&server, &plan, &mut report).await;
    }
    if plan.includes("starvation") {
        starvation::measure(&server, &plan, &mut report).await;
    }
    if plan.includes("several_keys") {
        several_keys::measure(&server, &plan, &mut report).await;
    }
    if plan.includes("single_flight") {
        single_flight::measure(&server, &plan, &mut report).await;
    }
    report.results();
}
