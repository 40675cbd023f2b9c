//! The advice in an error fits the situation.

use test_support::eventually::{eventually, secs};
use test_support::redis_server::RedisServer;
use test_support::sentinels::Sentinel;

use crate::{failure, locks, locks_at, output, run};

#[tokio::test]
async fn dead_or_frozen_master_of_a_sentinel_is_first_said_to_be_down_or_failing_over() {
    const DOWN: &str = "may be down or failing over";
    let (mut dead, mut frozen) = tokio::join!(RedisServer::start(), RedisServer::start());
    let sentinels = tokio::join!(Sentinel::start(dead.addr(), &[]), Sentinel::start(frozen.addr(), &[]));
    dead.kill();
    frozen.pause().await;
    for sentinel in [&sentinels.0, &sentinels.1] {
        let url = format!("redis+sentinel://{}/m", sentinel.addr());
        let (mut show, mut doctor) = (locks_at(&url, &["show", "k"]), locks_at(&url, &["doctor"]));
        let (error, report) = tokio::join!(failure(&mut show), run(&mut doctor));
        for text in [error, report.stdout.concat()] {
            let (before, after) = text.split_once(DOWN).unwrap_or_else(|| panic!("{text}"));
            assert!(!before.contains("rediss://") && !text.contains("map_address"), "{text}");
            assert!(!after.contains("-> Check the scheme"), "{text}");
        }
    }
    // No sentinel has named the address in a URL.
    assert!(!failure(&mut locks_at(&dead.url(), &["list"])).await.contains(DOWN));
}

#[tokio::test]
async fn doctor_advises_a_third_master_instead_of_partial_coverage_for_a_cluster_of_two() {
    let start = || RedisServer::start_with(&["--cluster-enabled", "yes"]);
    let (first, second) = tokio::join!(start(), start());
    let () = first.command(&["CLUSTER", "ADDSLOTSRANGE", "0", "8191"]).await;
    let () = second.command(&["CLUSTER", "ADDSLOTSRANGE", "8192", "16383"]).await;
    let myself: String = second.command(&["CLUSTER", "NODES"]).await;
    let bus_port = myself.split('@').nth(1).unwrap().split([' ', ',']).next().unwrap();
    let port = second.addr().port().to_string();
    let () = first.command(&["CLUSTER", "MEET", "127.0.0.1", &port, bus_port]).await;
    for node in [&first, &second] {
        let is_up = async || node.command::<String>(&["CLUSTER", "INFO"]).await.contains("cluster_state:ok");
        eventually("the cluster to be up", secs(60), is_up).await;
    }
    for setting in ["yes", "no"] {
        for node in [&first, &second] {
            node.config_set("cluster-require-full-coverage", setting).await;
        }
        let report = output(&mut locks(&first, &["doctor"])).await.concat();
        assert!(report.contains("at least three masters") && !report.contains("full-coverage"), "{report}");
    }
}
