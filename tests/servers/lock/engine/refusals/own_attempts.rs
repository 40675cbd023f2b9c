//! A caller that does not wait gets the result of its own attempt, never that of an older one.

use std::sync::Mutex;
use std::time::Duration;

use futures_util::future::join_all;
use test_support::cluster::Cluster;
use test_support::doubles::UnlessBusy;
use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::lockers::{redis_locker, tolerant, tolerant_locker};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::running::{Running, ends};
use test_support::service::{post, proceeding, send};
use tokio::time::{Instant, sleep, timeout};
use tower_redis_lock::{LockSettings, LockSettingsBuilder, Locker};

/// Redis has loaded the scripts, and the locker has opened its connection and does not wait.
async fn warm_locker(url: &str, settings: LockSettingsBuilder) -> Locker {
    let locker = redis_locker(url, "{b}", settings.max_wait(Duration::ZERO));
    let patient = locker.with_settings(tolerant().build().unwrap());
    let guard = patient.acquire_unsupervised(&key("warm")).await.unwrap();
    tolerant_locker(url, "{b}").try_guard(&key("warm")).await.unwrap_err();
    guard.release().await.unwrap();
    locker
}

#[derive(Clone, Copy, Debug)]
enum Method {
    NoWait,
    TryAcquire,
    RunOnce,
    AcquireAll,
    WithLock,
}

async fn has_run(locker: Locker, method: Method) -> bool {
    let key = key("k");
    match method {
        Method::NoWait => {
            locker.no_wait().with_lock(&key, async |_| ()).await.unless_busy().unwrap().is_some()
        }
        Method::TryAcquire => locker.try_guard(&key).await.is_ok(),
        Method::RunOnce => locker.run_once(&key, secs(60), async |_| Ok::<_, ()>(())).await.unwrap().unwrap(),
        Method::AcquireAll => locker.keep_all(&[key]).await.is_ok(),
        Method::WithLock => locker.with_lock(&key, async |_| ()).await.is_ok(),
    }
}

async fn check_call_after_the_release_runs(method: Method) {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let locker = warm_locker(&proxy.url(), tolerant()).await;
    redis.rival_takes("{b}k").await;
    let scripts = async || redis.calls().await["evalsha"];
    let before = scripts().await;
    // A refusal takes two round trips: `SET`, and then a script that reads the holder.
    proxy.delay_replies(ms(700));
    let refused = [(); 2].map(|()| Running::start(has_run(locker.clone(), method)));
    eventually("Redis to refuse both calls", secs(20), async || scripts().await >= before + 2).await;
    let () = redis.command(&["DEL", "{b}k"]).await;
    assert!(has_run(locker, method).await, "{method:?}");
    assert_eq!(ends(refused.into()).await, [false; 2], "{method:?}");
}

#[tokio::test]
async fn call_runs_if_the_key_was_released_while_two_older_refusals_are_on_their_way() {
    use Method::*;
    join_all([NoWait, TryAcquire, RunOnce, AcquireAll, WithLock].map(check_call_after_the_release_runs))
        .await;
}

/// Starts 25 calls, 20 ms apart. Returns when each began, and its result.
async fn calls_20_ms_apart<T>(call: impl AsyncFn() -> T) -> Vec<(Instant, T)> {
    join_all((0..25).map(async |number| {
        sleep(ms(20 * number)).await;
        (Instant::now(), call().await)
    }))
    .await
}

/// Returns the results of the calls whose `command_timeout` (500 ms) ended at least 150 ms after
/// `recovered`.
fn with_time_left<T>(results: Vec<(Instant, T)>, recovered: Instant) -> Vec<T> {
    let late = results.into_iter().filter(|(began, _)| *began + ms(350) >= recovered);
    let late: Vec<_> = late.map(|(_, result)| result).collect();
    assert!(!late.is_empty(), "the fault lasted too long");
    late
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn calls_whose_timeout_outlasts_a_stall_of_600_ms_get_no_store_error() {
    let mut redis = RedisServer::start().await;
    let locker = warm_locker(&redis.url(), LockSettings::builder()).await;
    redis.pause().await;
    let call = async || locker.no_wait().with_lock(&key("k"), |_| sleep(ms(300))).await.unless_busy();
    let recovery = async {
        sleep(ms(600)).await;
        redis.resume();
        Instant::now()
    };
    let (results, recovered) = tokio::join!(calls_20_ms_apart(call), recovery);
    let runs = results.iter().filter(|(_, result)| matches!(result, Ok(Some(())))).count();
    let late = with_time_left(results, recovered);
    assert!(runs >= 1 && late.iter().all(Result::is_ok), "{runs} runs: {late:?}");
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn requests_whose_timeout_outlasts_700_ms_of_clusterdown_do_not_run_unlocked() {
    let cluster = Cluster::without_replicas().await;
    let locker = warm_locker(&cluster.url(), LockSettings::builder()).await;
    let service = proceeding(locker.clone(), ms(50));
    // A node refuses all keys while any slot has no master. The first node has the prefix `{b}`.
    let slot = "0";
    for node in &cluster.nodes {
        let () = node.command(&["CLUSTER", "DELSLOTS", slot]).await;
    }
    let request = async || send(&service, post("/k")).await;
    let recovery = async {
        sleep(ms(700)).await;
        let () = cluster.nodes[0].command(&["CLUSTER", "ADDSLOTS", slot]).await;
        // For the locker, the outage ends with the first reply. The requests retry every 100 ms,
        // and after a stall they do so together, so their first reply can come that much later.
        drop(locker.try_guard(&key("other")).await.unwrap());
        Instant::now()
    };
    let (answers, recovered) = tokio::join!(calls_20_ms_apart(request), recovery);
    assert_eq!(answers[0].1.text, "unlocked", "the first request meets only CLUSTERDOWN");
    assert!(answers.iter().any(|(_, answer)| answer.text == "locked"), "{answers:?}");
    let late = with_time_left(answers, recovered);
    assert!(late.iter().all(|answer| answer.text != "unlocked"), "{late:?}");
    // The last retry of a call can come before the recovery, so a few calls get 503. The others
    // compete for the lock, which an earlier call can win.
    assert!(late.iter().any(|answer| answer.text == "locked" || answer.status == 409), "{late:?}");
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn ten_requests_proceed_if_redis_hangs_and_the_two_clients_before_them_leave() {
    let mut redis = RedisServer::start().await;
    let service = proceeding(warm_locker(&redis.url(), LockSettings::builder()).await, Duration::ZERO);
    redis.pause().await;
    let texts = Mutex::new(Vec::new());
    let request = async |number: u64| {
        sleep(ms(10 * number)).await;
        let patience = if number < 2 { ms(300) } else { secs(20) };
        if let Ok(answer) = timeout(patience, send(&service, post("/k"))).await {
            texts.lock().unwrap().push(answer.text);
        }
    };
    join_all((0..12).map(request)).await;
    assert_eq!(texts.into_inner().unwrap(), ["unlocked"; 10]);
}
