//! Runs the part of a section that needs a process of its own.

use std::time::{Duration, UNIX_EPOCH};

use crate::contenders::instance;
use crate::contention::{busy, crowd};
use crate::cost::{jobs, many, service};
use crate::faults::standby::{self, Work};
use crate::faults::witness;
use crate::harness::load::Load;
use crate::harness::processes::{WORKER, answer_each, print_all, wait_for_start};
use crate::servers::network;

/// Runs a worker if the arguments of this program request one. The worker prints `ready`, starts on
/// request, and prints one line with its result.
pub(crate) async fn run(arguments: &[String]) -> bool {
    let words: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let [WORKER, kind, url, millis, more] = words[..] else { return false };
    let span = Duration::from_millis(millis.parse().expect("milliseconds"));
    let count = || more.parse().expect("a number");
    match kind {
        "service" => service::serve(url, more).await,
        "recovering" => instance::serve(url, more).await,
        "network" => {
            let port = network::listen(url, Duration::from_micros(count() as u64));
            answer_each(async || [f64::from(port)]).await;
        }
        "load" => {
            let load = Load::parse(more);
            wait_for_start().await;
            print_all(load.run(url, span));
        }
        "random keys" => busy::send(url, span, more).await,
        "spin" => busy::spin().await,
        "many" => many::hold(url, count()).await,
        "caller" => crowd::call(url, span, Duration::from_millis(count() as u64)).await,
        "busy" | "quiet" => witness::run(url, more, span, kind == "busy").await,
        "leader" => standby::run(url, Work::Leader, UNIX_EPOCH + span).await,
        "job" => standby::run(url, Work::Job, UNIX_EPOCH + span).await,
        "jobs" => jobs::run(url, span, count()).await,
        other => panic!("no worker {other}"),
    }
    true
}
