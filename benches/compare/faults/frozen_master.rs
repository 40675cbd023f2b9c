//! A cluster in which one master does not answer: how much that slows the keys of the others.

use std::process::Command;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use test_support::eventually::{eventually, secs};

use crate::contenders::peers::{Ours, Peer};
use crate::harness::plan::Plan;
use crate::harness::report::{Report, ratio};
use crate::harness::rounds::{Contender, interleave, warm_up};
use crate::servers::server::Server;

/// Slots 3300 and 7365: keys of the first and the second of three masters.
const OF_FIRST: &str = "{b}";
const OF_SECOND: &str = "{c}";

async fn start_cluster() -> [Server; 3] {
    let masters = join_all((0..3).map(|_| Server::start_with("cluster-enabled yes"))).await;
    let mut create = Command::new("redis-cli");
    create.args(["--cluster", "create"]).args(masters.iter().map(Server::address));
    let output = create.arg("--cluster-yes").output().expect("redis-cli (apt-get install redis-tools)");
    assert!(output.status.success(), "{output:?}");
    for master in &masters {
        let is_ready = async || master.run::<String>(&["CLUSTER", "INFO"]).await.contains("cluster_state:ok");
        eventually("the cluster to be ready", secs(30), is_ready).await;
    }
    masters.try_into().expect("three masters")
}

pub(crate) async fn measure(plan: &Plan, report: &mut Report) {
    let [first, second, _third] = &start_cluster().await;
    let ours = &Ours::at(&format!("redis-cluster://{}", second.address())).await;
    // Longer than a `command_timeout` also in a quick run, so that the store reconnects meanwhile.
    let span = plan.span(Duration::from_secs(2));
    let count_locks = async move || {
        let (end, mut locks) = (Instant::now() + span, 0);
        while Instant::now() < end {
            let key = ours.key(&format!("{OF_SECOND}{locks}"));
            ours.release(&key, ours.acquire(&key).await).await;
            locks += 1;
        }
        f64::from(locks)
    };
    let beside_frozen = || async move {
        first.pause();
        let key = ours.key(OF_FIRST);
        let (stuck, locks) = tokio::join!(ours.acquire(&key), async {
            let locks = count_locks().await;
            first.resume();
            locks
        });
        ours.release(&key, stuck).await;
        locks
    };
    let healthy = || async move { count_locks().await };
    let mut contenders = [Contender::new("frozen", beside_frozen), Contender::new("healthy", healthy)];
    warm_up(&contenders[1..]).await;
    interleave(&mut contenders, plan.rounds(5)).await;
    let [frozen, healthy] = contenders.map(|contender| contender.samples);
    report.ratio(
        "with one master frozen: locks per second, ratio to a healthy cluster",
        ratio(&frozen, &healthy),
    );
}
