//! Requests whose lock is taken back because they are not polled, and that are polled again later.

use std::pin::pin;

use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, poll};
use test_support::doubles::key;
use test_support::eventually::{ms, secs};
use test_support::lockers::default_locker;
use test_support::redis_server::RedisServer;
use tokio::time::sleep;

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn job_left_unpolled_while_connecting_still_runs_when_polled_again() {
    let redis = RedisServer::start().await;
    let rounds = (0..10).map(async |round| {
        let (own, key) = (default_locker(&redis.url(), "p:"), key(&format!("k{round}")));
        let mut job = pin!(own.run_once(&key, secs(60), async |_| Ok::<_, ()>(())));
        assert!(poll!(&mut job).is_pending());
        sleep(secs(3) + ms(50) * round).await;
        !job.await.unwrap().unwrap()
    });
    let skipped = futures_util::future::join_all(rounds).await;
    assert!(!skipped.contains(&true), "skipped on free locks: {skipped:?}");
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn drain_finishes_within_1_s_after_unpolled_acquisitions_were_revoked() {
    let redis = RedisServer::start().await;
    let own = default_locker(&redis.url(), "p:");
    let job = async |number| {
        // The first job that runs keeps the others from reading the answers to their attempts.
        let computes = if number == 0 { secs(2) } else { secs(0) };
        own.with_lock_scoped(&key(&format!("k{number}")), |_| async { std::thread::sleep(computes) }).await
    };
    let results: Vec<_> = (0..20).map(job).collect::<FuturesUnordered<_>>().collect().await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    // Without the answers, the cleanups would let a drain wait for 3.5 s more.
    let report = own.drain(secs(1)).await;
    assert_eq!((report.unfinished(), redis.keys("p:k*").await), (0, vec![]));
}
