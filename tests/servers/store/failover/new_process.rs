//! A process that never knew the old server sees a restart only in the uptime that `INFO` reports.

use std::sync::Arc;

use futures_util::future::join_all;
use parking_lot::Mutex;
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::eventually::ms;
use test_support::front::{Verdict, front};
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use tokio::time::Instant;
use tower_redis_lock::telemetry::names::STORE_DELAYED;

#[tokio::test]
async fn first_work_waits_for_half_a_second_after_info_only_if_the_uptime_is_at_most_1_s_or_3_s_in_a_cluster()
{
    let redis = RedisServer::start().await;
    let alone = [("0", true), ("1", true), ("2\r\ncluster_enabled:0", false), ("10", false), ("", false)];
    let in_a_cluster = [("3\r\ncluster_enabled:1", true), ("4\r\ncluster_enabled:1", false)];
    for (uptime, waits) in alone.into_iter().chain(in_a_cluster) {
        for checks_first in [false, true] {
            let (logged, recorded) = (Logged::start(), Recorded::start());
            let asked = Arc::new(Mutex::new(None));
            let noted = Arc::clone(&asked);
            let url = front(&redis, move |words, _| {
                if words[0] != "INFO" {
                    return Verdict::Pass;
                }
                *noted.lock() = Some(Instant::now());
                let info = format!("uptime_in_seconds:{uptime}\r\nmaxmemory_policy:noeviction");
                Verdict::Send(vec!["ECHO".to_owned(), info])
            });
            let locker = tolerant_locker(&url, "p:").no_wait();
            if checks_first {
                locker.check().await.unwrap();
            }
            let keys = [key("a"), key("b"), key("c").at_most(2.try_into().unwrap())];
            let starts =
                join_all(keys.iter().map(|key| locker.with_lock(key, async |_| Instant::now()))).await;
            let waited = starts.into_iter().map(Result::unwrap).min().unwrap() - asked.lock().unwrap();
            if waits {
                assert!(waited >= ms(500), "{uptime}, {checks_first}: {waited:?}");
            } else {
                assert_eq!(recorded.sum(STORE_DELAYED, &[]), 0.0, "{uptime}, {checks_first}");
            }
            assert_eq!(logged.lines_with("WARN"), [""; 0]);
        }
    }
}
