//! After a restart or failover that loses locks, their holders notice the loss before new work
//! starts.
//! Each locker stands for a process.

use std::convert::Infallible;
use std::future::ready;
use std::mem::DropGuard;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::join_all;
use http::{Request, Response};
use test_support::cluster::Cluster;
use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs, within};
use test_support::guards::Guards;
use test_support::instances::{acquire_when_available, instance, instance_on, take_turn};
use test_support::lockers::builder_on;
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::rounds::check_in_one_of_four_rounds;
use test_support::sentinels::Sentinels;
use test_support::service::{TestBody, by_path, post, send};
use tokio::runtime::Runtime;
use tokio::time::sleep;
use tower::{Layer, service_fn};
use tower_redis_lock::bb8_redis::{RedisConnectionManager, bb8};
use tower_redis_lock::{
    KeeperMode, LockGuard, LockKey, LockLayer, LockSettings, Locker, LostReason, RedisStore,
};

/// A user whose keys cannot be watched. As an option of the server, it exists after a restart too.
const USER_WITHOUT_WATCH: [&str; 8] =
    ["--user", "blind", "on", ">secret", "~*", "&*", "+@all", "-client|tracking"];

fn instance_without_watch(url: &str) -> Locker {
    instance(&url.replace("://", "://blind:secret@"))
}

fn instance_with_pool(url: &str) -> Locker {
    let pool = bb8::Pool::builder().build_unchecked(RedisConnectionManager::new(url).unwrap());
    instance_on(RedisStore::from_pool(pool))
}

async fn start_server() -> RedisServer {
    let redis = RedisServer::start_with(&USER_WITHOUT_WATCH).await;
    redis.use_connection_ids(200).await;
    redis
}

async fn restart_empty(redis: &mut RedisServer, downtime: Duration) {
    redis.kill();
    sleep(downtime).await;
    redis.restart().await;
}

/// Instances that hold a lock each, and another instance that wants these locks.
struct Rivals {
    holders: Vec<(Locker, LockKey, LockGuard)>,
    next: Locker,
}

impl Rivals {
    /// The first lock is old enough to be watched, and the others are new. In a cluster, all are on
    /// the first master.
    async fn start(url: &str, lockers: impl IntoIterator<Item = Locker>) -> Self {
        let next = instance(url);
        take_turn(&next, &key("{b}")).await;
        let mut holders = Vec::new();
        for (number, locker) in lockers.into_iter().enumerate() {
            let key = key(&format!("{{b}}{number}"));
            let guard = acquire_when_available(&locker, &key).await;
            holders.push((locker, key, guard));
            if number == 0 {
                sleep(ms(400)).await;
            }
        }
        Self { holders, next }
    }

    /// The next instance acquires each lock. At that moment, its holder has to know of the loss.
    async fn check_holders_notice_first(&self) {
        let turns = self.holders.iter().map(async |(_locker, key, old)| {
            let _new = acquire_when_available(&self.next, key).await;
            old.held().lost_reason()
        });
        let reasons = within("the next instance to get the locks", secs(60), join_all(turns)).await;
        let is_noticed = |reason: &_| matches!(reason, Some(LostReason::Deleted | LostReason::TakenOver));
        assert!(reasons.iter().all(is_noticed), "the losses known when new work started: {reasons:?}");
    }
}

async fn check_empty_restart(holder: fn(&str) -> Locker, downtime: Duration) {
    let mut redis = start_server().await;
    let url = redis.url();
    let rivals = Rivals::start(&url, [holder(&url), holder(&url), holder(&url)]).await;
    restart_empty(&mut redis, downtime).await;
    rivals.check_holders_notice_first().await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn holders_with_notifications_detect_redis_data_loss_before_new_holders_start() {
    check_empty_restart(instance, ms(200)).await;
}

/// Pauses between reconnections that grow with the downtime would outlast the delay of new work.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn holders_detect_data_loss_after_3_s_of_redis_downtime_before_new_holders_start() {
    check_empty_restart(instance, secs(3)).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn holders_without_notifications_detect_redis_data_loss_before_new_holders_start() {
    check_empty_restart(instance_without_watch, ms(200)).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn holders_on_a_connection_pool_detect_redis_data_loss_before_new_holders_start() {
    check_empty_restart(instance_with_pool, ms(200)).await;
}

/// The server accepts connections immediately, and refuses commands for longer than new work is
/// delayed.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn holders_detect_a_slow_redis_restart_from_an_old_snapshot_before_new_holders_start() {
    let mut redis = start_server().await;
    let fill = "for number = 1, 100 do redis.call('SET', number, string.rep('x', 1024)) end";
    let () = redis.command(&["EVAL", fill, "0"]).await;
    redis.config_set("rdbcompression", "no").await;
    let () = redis.command(&["SAVE"]).await;
    let url = redis.url();
    let rivals = Rivals::start(&url, [instance(&url), instance_without_watch(&url)]).await;
    let slowly = ["--key-load-delay", "10000", "--loading-process-events-interval-bytes", "1024"];
    redis.restart_with_data(&slowly).await;
    rivals.check_holders_notice_first().await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn no_work_starts_after_redis_data_loss_until_the_old_holder_has_noticed() {
    let mut redis = start_server().await;
    let (holder, keys) =
        (instance_without_watch(&redis.url()), ["/request", "job", "leader", "fill"].map(key));
    let old = holder.keep_all(&keys).await.unwrap();
    let overlaps = || old.held().iter().any(|held| held.is_held());
    let lockers = [(); 4].map(|()| instance(&redis.url()));
    for locker in &lockers {
        take_turn(locker, &key("other")).await;
    }
    restart_empty(&mut redis, ms(200)).await;

    let service = LockLayer::new(lockers[0].clone(), by_path).layer(service_fn({
        let held = old.held().to_vec();
        move |_: Request<TestBody>| {
            let overlaps = held.iter().any(|held| held.is_held());
            ready(Ok::<_, Infallible>(Response::new(TestBody::from(overlaps.to_string()))))
        }
    }));
    let work = |_held| ready(Ok::<_, Infallible>(overlaps()));
    let (sender, mut terms) = tokio::sync::mpsc::unbounded_channel();
    let lead = lockers[2]
        .run_as_leader(&keys[2], |leader| ready(sender.send(overlaps()).map(|()| leader.stand_by())));
    let (request, job, leader, fill) = tokio::join!(
        send(&service, post("/request")),
        lockers[1].run_once(&keys[1], secs(60), |_held| ready(if overlaps() { Err(()) } else { Ok(()) })),
        async {
            tokio::select! { () = lead => None, overlaps = terms.recv() => overlaps }
        },
        lockers[3].single_flight(&keys[3], || ready(Ok(None)), work),
    );
    assert_eq!(
        (request.text.as_str(), job.unwrap(), leader, fill.unwrap()),
        ("false", Ok(true), Some(false), Ok(false)),
        "whether the request, the job, the leader and the fill ran beside the old holder"
    );
}

#[tokio::test]
async fn holder_keeps_its_lock_over_a_restart_with_an_append_only_file() {
    let mut redis = RedisServer::start_with(&["--appendonly", "yes", "--appendfsync", "always"]).await;
    redis.use_connection_ids(200).await;
    let holder = instance(&redis.url());
    let guard = holder.acquire_unsupervised(&key("k")).await.unwrap();
    redis.restart_with_data(&[]).await;
    // This is delayed until held locks were looked at.
    take_turn(&holder, &key("other")).await;
    assert!(guard.held().is_held());
    guard.release().await.unwrap();
}

/// A master and its replica, which gets none of the locks of the rivals.
async fn start_group_with_cut_replication() -> (Sentinels, Rivals) {
    let group = Sentinels::start_with(1, &USER_WITHOUT_WATCH).await;
    group.replicas[0].cut_replication().await;
    let url = format!("redis+sentinel://{}/m", group.hosts());
    let rivals = Rivals::start(&url, [instance(&url), instance_without_watch(&url)]).await;
    (group, rivals)
}

/// The old master keeps its connections and its locks, so only the sentinels know of the change.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn holders_notice_a_planned_sentinel_failover_before_new_work_starts() {
    let (group, rivals) = start_group_with_cut_replication().await;
    let failover = eventually("the sentinel to accept the failover", secs(20), async || {
        group.command::<()>(&["SENTINEL", "FAILOVER", "m"]).await.is_ok()
    });
    tokio::join!(rivals.check_holders_notice_first(), failover);
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn holders_of_unreplicated_locks_detect_a_master_crash_before_new_holders_start() {
    let (mut group, rivals) = start_group_with_cut_replication().await;
    group.master.kill();
    // Sentinels promote no replica that was cut off for ten times as long before the crash.
    group.set_down_after(secs(1)).await;
    rivals.check_holders_notice_first().await;
}

#[tokio::test]
async fn release_that_was_not_replicated_is_repeated_after_a_failover_that_takes_six_seconds() {
    let mut group = Sentinels::start().await;
    group.set_down_after(secs(6)).await;
    let locker = instance(&format!("redis+sentinel://{}/m", group.hosts()));
    let guard = acquire_when_available(&locker, &key("k")).await;
    group.replicas[0].until_key("p:k").await;
    group.replicas[0].cut_replication().await;
    guard.release().await.unwrap();
    group.master.kill();
    assert!(group.replicas[0].pttl("p:k").await > 0, "the replica has missed the release");

    take_turn(&locker, &key("other")).await;
    group.promoted().await.until_no_key("p:k", secs(30)).await;
}

/// As a managed service with one endpoint.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn holders_detect_failover_to_a_stale_replica_before_new_holders_start() {
    let mut master = start_server().await;
    master.config_set("repl-diskless-sync-delay", "0").await;
    let replica = RedisServer::start_with(&USER_WITHOUT_WATCH).await;
    let () = replica.command(&["REPLICAOF", "127.0.0.1", &master.addr().port().to_string()]).await;
    let () = master.command(&["SET", "replicated", ""]).await;
    replica.until_key("replicated").await;
    replica.cut_replication().await;
    let endpoint = Proxy::to(master.addr()).await;
    let url = endpoint.url();
    let rivals = Rivals::start(&url, [instance(&url), instance_without_watch(&url)]).await;

    master.kill();
    let failover = async {
        sleep(ms(200)).await;
        let () = replica.command(&["REPLICAOF", "NO", "ONE"]).await;
        endpoint.repoint(replica.addr());
    };
    tokio::join!(rivals.check_holders_notice_first(), failover);
}

/// The master accepts connections immediately, and answers `CLUSTERDOWN` for its first two seconds.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn holders_notice_the_empty_restart_of_a_cluster_master_before_new_work_starts() {
    let mut cluster = Cluster::start(3, &USER_WITHOUT_WATCH).await;
    cluster.nodes[0].use_connection_ids(200).await;
    let url = cluster.url();
    let rivals = Rivals::start(&url, [instance(&url), instance_without_watch(&url)]).await;
    restart_empty(&mut cluster.nodes[0], ms(200)).await;
    rivals.check_holders_notice_first().await;
}

/// Returns how much later than the first of 40 locks the last one was lost, after the empty restart of a cluster's
/// master that then answers `CLUSTERDOWN` for 6 s.
async fn spread_of_losses_after_clusterdown(misses_the_restart: bool) -> Duration {
    let mut cluster = Cluster::start(3, &USER_WITHOUT_WATCH).await;
    cluster.until_aged().await;
    let store = RedisStore::new(&cluster.url().replace("://", "://blind:secret@")).unwrap();
    let holder = builder_on(store, "p:", LockSettings::builder()).keeper(KeeperMode::Task).build().unwrap();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let of_holder = DropGuard::new(runtime, Runtime::shutdown_background);
    let keys: Vec<_> = (0..40).map(|number| key(&format!("{{b}}{number}"))).collect();
    let guards = of_holder.spawn(async move { holder.keep_all(&keys).await.unwrap() }).await.unwrap();
    sleep(secs(1)).await;

    let (resume, resumed) = std::sync::mpsc::channel::<()>();
    if misses_the_restart {
        // The holder's thread is blocked, as on an overloaded machine. Afterwards, its connections look as if
        // they had been closed for being idle, and it has seen neither a refused connection nor a lower id.
        of_holder.spawn(async move { resumed.recv() });
    }
    cluster.nodes[0].restart().await;
    let () = cluster.nodes[0].command(&["CLUSTER", "DELSLOTS", "0"]).await;
    cluster.nodes[0].use_connection_ids(200).await;
    sleep(secs(1)).await;
    drop(resume);
    let repair = async {
        sleep(secs(6)).await;
        let () = cluster.nodes[0].command(&["CLUSTER", "ADDSLOTS", "0"]).await;
    };
    let losses = join_all(guards.held().iter().map(|held| held.lost().map(|_| Instant::now())));
    let (mut losses, ()) = tokio::join!(losses, repair);
    losses.sort();
    losses[losses.len() - 1] - losses[0]
}

/// A lock whose failed renewal kept its backoff would be lost up to 0.5 s after the others.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn holder_loses_all_locks_together_after_clusterdown_even_if_it_missed_the_restart() {
    for misses_the_restart in [false, true] {
        check_in_one_of_four_rounds(async || {
            match spread_of_losses_after_clusterdown(misses_the_restart).await {
                spread if spread < ms(80) => Ok(()),
                spread => {
                    Err(format!("{spread:?} between the losses; missed the restart: {misses_the_restart}"))
                }
            }
        })
        .await;
    }
}
