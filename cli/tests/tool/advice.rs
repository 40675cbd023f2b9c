//! The advice in an error fits the situation.

use test_support::redis_server::RedisServer;
use test_support::sentinels::Sentinel;

use crate::{failure, locks_at, run};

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
