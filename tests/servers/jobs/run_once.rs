//! `run_once` and `hold_at_least`: a lock stays held after its work has ended.

use std::convert::Infallible;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use test_support::cluster::Cluster;
use test_support::doubles::gate::Gate;
use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs};
use test_support::lockers::{redis_locker, tolerant_locker};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::time::sleep;
use tower_redis_lock::{LockSettings, Locker};

const HOUR: Duration = secs(3600);

/// Runs a job of 20 ms. Returns `false` if another call has run it.
async fn runs(locker: &Locker, at_least: Duration) -> bool {
    let work = async |_held| {
        sleep(ms(20)).await;
        Ok::<_, Infallible>(())
    };
    locker.run_once(&key("k"), at_least, work).await.unwrap().unwrap()
}

#[tokio::test]
async fn job_does_not_rerun_if_redis_is_unreachable_when_it_finishes() {
    let redis = RedisServer::start().await;
    let instance =
        |url: &str| redis_locker(url, "", LockSettings::builder().ttl(secs(60)).command_timeout(secs(3)));
    let other = instance(&redis.url());
    for swallows in [true, false] {
        let proxy = Proxy::to(redis.addr()).await;
        let job = instance(&proxy.url())
            .run_once_scoped(&key("k"), HOUR, async |_held| {
                if swallows {
                    proxy.swallow(1);
                } else {
                    proxy.freeze();
                }
                Ok::<_, Infallible>(())
            })
            .await;
        assert_eq!(job.unwrap(), Ok(true));
        let waiting = other.clone();
        let waiting = Running::start(async move { runs(&waiting, HOUR).await });
        sleep(ms(50)).await;
        proxy.close_all();
        proxy.unfreeze();
        assert!(!waiting.end().await);
        eventually("the lock to be kept", secs(30), async || redis.pttl("k").await > 3_500_000).await;
        assert!(!runs(&other, HOUR).await);
        let () = redis.command(&["DEL", "k"]).await;
    }
}

#[tokio::test]
async fn calls_that_waited_for_a_run_longer_than_at_least_skip_it_and_a_later_call_runs() {
    let redis = RedisServer::start().await;
    // The second round replaces the success of the first.
    for round in 1..=2 {
        let gate = Gate::new();
        let start = || {
            let (locker, gate) = (tolerant_locker(&redis.url(), ""), gate.clone());
            Running::start(async move {
                let work = |_held| gate.pass().map(Ok::<_, Infallible>);
                locker.run_once_scoped(&key("k"), ms(1), work).await.unwrap().unwrap()
            })
        };
        let holder = start();
        gate.until_started(1).await;
        let sets = async || redis.calls().await["set"];
        let before = sets().await;
        let waiter = start();
        eventually("the waiter's attempt", secs(30), async || sets().await > before).await;
        sleep(ms(5)).await;
        gate.open_for(2);
        assert_eq!((holder.end().await, waiter.end().await), (true, false), "round {round}");
        assert!((200_000..=300_000).contains(&redis.pttl("job:::k:done").await));
    }
}

#[tokio::test]
async fn waiting_call_takes_over_although_the_master_of_its_done_key_hangs_for_a_while() {
    let mut cluster = Cluster::without_replicas().await;
    let owner_of = async |key: &str| {
        let exists = ["EXISTS", key];
        let answers = cluster.nodes.iter().map(|node| node.try_command::<bool>(&exists));
        join_all(answers).await.iter().position(Result::is_ok).unwrap()
    };
    let (mut name, mut owners) = (String::new(), (0, 0));
    while owners.0 == owners.1 {
        name.push('k');
        owners = (owner_of(&name).await, owner_of(&format!("job:::{name}:done")).await);
    }
    let locker = redis_locker(&cluster.url(), "", LockSettings::builder().ttl(secs(120)));
    locker.check().await.unwrap();
    cluster.nodes[owners.0].rival_takes(&name).await;
    let (job, refusals) = (key(&name), async || cluster.nodes[owners.0].calls().await["set"]);
    let before = refusals().await;
    let call = async move { locker.run_once(&job, HOUR, async |_| Ok::<_, Infallible>(())).await };
    let call = Running::start(call);
    eventually("the first attempt", secs(30), async || refusals().await > before).await;
    sleep(secs(1)).await;

    cluster.nodes[owners.1].pause().await;
    let () = cluster.nodes[owners.0].command(&["DEL", &name]).await;
    cluster.nodes[owners.0].until_key(&name).await;
    sleep(secs(2)).await;
    cluster.nodes[owners.1].resume();
    assert_eq!(call.end().await.unwrap(), Ok(true));
}
