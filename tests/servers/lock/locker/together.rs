//! A call tries its free keys together, on each kind of deployment.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::future::join_all;
use parking_lot::Mutex;
use test_support::cluster::Cluster;
use test_support::doubles::cancellation::drop_after;
use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs};
use test_support::lockers::{builder_on, patient_locker, ttl_and_wait, waiting_locker};
use test_support::redis_server::RedisServer;
use test_support::running::{Running, ends};
use test_support::sentinels::Sentinels;
use tokio::time::sleep;
use tower_redis_lock::bb8_redis::{RedisConnectionManager, bb8};
use tower_redis_lock::{LockKey, Locker, RedisStore};

const ACCOUNTS: usize = 6;

fn accounts(numbers: &[usize]) -> Vec<LockKey> {
    numbers.iter().map(|number| key(&format!("account:{number}"))).collect()
}

/// No lock expires during a test, so only a release removes a key.
async fn until_no_account_is_locked(masters: &[RedisServer]) {
    for master in masters {
        eventually("all keys to be free", secs(60), async || master.keys("p:account:*").await.is_empty())
            .await;
    }
}

async fn check_deployment(masters: &mut [RedisServer], store: impl Fn() -> RedisStore) {
    let instance = |timeout| {
        let settings = ttl_and_wait(secs(300), secs(120)).command_timeout(timeout);
        builder_on(store(), "p:", settings).build().unwrap()
    };
    let instances = [secs(30); 2].map(instance);
    check_later_key_is_tried_and_released(masters, &instances).await;
    check_transfers_exclude_each_other(&instances).await;
    until_no_account_is_locked(masters).await;
    check_stall(masters, &instance(ms(200))).await;
}

async fn check_later_key_is_tried_and_released(masters: &[RedisServer], [own, other]: &[Locker; 2]) {
    let guard = other.acquire_unsupervised(&key("account:0")).await.unwrap();
    // On a cluster, an attempt that still waits for its connection would be cancelled unsent.
    own.with_locks(&accounts(&[1, 2]), async |_| {}).await.unwrap();
    let monitors = join_all(masters.iter().map(RedisServer::monitor)).await;
    let own = own.clone();
    let call = Running::start(async move { own.with_locks(&accounts(&[0, 1]), async |_| {}).await });
    eventually("the second key to be tried and released", secs(60), async || {
        monitors.iter().any(|monitor| !monitor.commands_on("DEL", "p:account:1").is_empty())
    })
    .await;
    assert!(!call.has_ended());
    guard.release().await.unwrap();
    call.end().await.unwrap();
}

/// Transfers go in both directions, and a third of the calls are dropped.
async fn check_transfers_exclude_each_other(instances: &[Locker; 2]) {
    let in_use = Arc::new([const { AtomicBool::new(false) }; ACCOUNTS]);
    let has_overlapped = Arc::new(AtomicBool::new(false));
    let clients = (0..4).map(|client| {
        let (locker, in_use) = (instances[client % 2].clone(), Arc::clone(&in_use));
        let has_overlapped = Arc::clone(&has_overlapped);
        Running::start(async move {
            for round in 0..30 {
                let from = fastrand::usize(..ACCOUNTS);
                let pair = [from, (from + fastrand::usize(1..ACCOUNTS)) % ACCOUNTS];
                let (in_use, has_overlapped) = (Arc::clone(&in_use), Arc::clone(&has_overlapped));
                let transfer = async move |_| {
                    for account in pair {
                        let was_in_use = in_use[account].swap(true, Ordering::SeqCst);
                        has_overlapped.fetch_or(was_in_use, Ordering::SeqCst);
                    }
                    sleep(ms(1)).await;
                    for account in pair {
                        in_use[account].store(false, Ordering::SeqCst);
                    }
                };
                let polls = if round % 3 == 0 { fastrand::usize(1..4) } else { usize::MAX };
                drop_after(polls, locker.with_locks(&accounts(&pair), transfer)).await.transpose().unwrap();
            }
        })
    });
    ends(clients.collect()).await;
    assert!(!has_overlapped.load(Ordering::SeqCst));
}

/// All attempts time out, and Redis executes them afterwards. One of the two calls is dropped.
async fn check_stall(masters: &mut [RedisServer], locker: &Locker) {
    locker.with_locks(&accounts(&[0, 1, 2, 3, 4, 5]), async |_| {}).await.unwrap();
    join_all(masters.iter_mut().map(RedisServer::pause)).await;
    assert!(drop_after(1, locker.with_locks(&accounts(&[3, 4, 5]), async |_| {})).await.is_none());
    let keys = accounts(&[0, 1, 2]);
    let (result, ()) = tokio::join!(locker.with_locks(&keys, async |_| {}), async {
        sleep(ms(300)).await;
        masters.iter_mut().for_each(RedisServer::resume);
    });
    result.unwrap();
    until_no_account_is_locked(masters).await;
}

#[tokio::test]
async fn tried_keys_exclude_other_calls_and_are_never_left_on_a_server_or_a_pool() {
    let mut redis = [RedisServer::start().await];
    let url = redis[0].url();
    check_deployment(&mut redis, || RedisStore::new(&url).unwrap()).await;
    let manager = || RedisConnectionManager::new(url.as_str()).unwrap();
    check_deployment(&mut redis, || RedisStore::from_pool(bb8::Pool::builder().build_unchecked(manager())))
        .await;
}

#[tokio::test]
async fn tried_keys_exclude_other_calls_and_are_never_left_with_sentinel() {
    let mut group = Sentinels::start().await;
    let url = format!("redis+sentinel://{}/m", group.hosts());
    check_deployment(std::slice::from_mut(&mut group.master), || RedisStore::new(&url).unwrap()).await;
}

#[tokio::test]
async fn tried_keys_exclude_other_calls_and_are_never_left_on_a_cluster() {
    let mut cluster = Cluster::without_replicas().await;
    let url = cluster.url();
    check_deployment(&mut cluster.nodes, || RedisStore::new(&url).unwrap()).await;
}

#[tokio::test]
async fn refused_call_sends_under_1_kb_for_each_of_its_busy_keys() {
    let redis = RedisServer::start_aged().await;
    let keys = accounts(&Vec::from_iter(0..100));
    join_all((0..100).map(async |number| redis.rival_takes(&format!("p:account:{number}")).await)).await;
    let received = async || {
        let info: redis::InfoDict = redis.command(&["INFO", "stats"]).await;
        info.get::<u64>("total_net_input_bytes").unwrap()
    };
    let locker = waiting_locker(&redis.url(), ms(200));
    let refused_call = async || {
        assert!(locker.with_locks(&keys, async |_| {}).await.unwrap_err().is_busy());
    };
    refused_call().await; // loads the scripts
    let before = received().await;
    refused_call().await;
    locker.drain(secs(60)).await;
    let sent = received().await - before;
    assert!(sent < 100_000, "{sent} bytes");
}

/// Each caller is an instance of its own. The call tries `z` too, and finds it busy.
#[tokio::test]
async fn call_keeps_its_order_of_arrival_for_a_key_that_it_tried() {
    let redis = RedisServer::start().await;
    let holder = patient_locker(&redis.url());
    let (a, z) = (
        holder.acquire_unsupervised(&key("a")).await.unwrap(),
        holder.acquire_unsupervised(&key("z")).await.unwrap(),
    );
    let ran = Arc::new(Mutex::new(Vec::new()));
    let is_refused = |locker: &Locker, name| {
        locker.inspect().waiting().iter().any(|seen| seen.key() == key(name) && seen.refusals() > 0)
    };
    let (mut instances, mut calls) = (Vec::new(), Vec::new());
    for (name, keys) in [("earlier", vec!["z"]), ("call", vec!["a", "z"]), ("later", vec!["z"])] {
        let (locker, ran, first) = (patient_locker(&redis.url()), Arc::clone(&ran), keys[0]);
        instances.push(locker.clone());
        calls.push(Running::start(async move {
            let keys: Vec<_> = keys.into_iter().map(key).collect();
            locker.with_locks(&keys, async move |_| ran.lock().push(name)).await.unwrap();
        }));
        eventually(name, secs(20), async || is_refused(&instances[instances.len() - 1], first)).await;
        sleep(ms(300)).await;
    }
    a.release().await.unwrap();
    eventually("the call to wait for z", secs(20), async || is_refused(&instances[1], "z")).await;
    z.release().await.unwrap();
    ends(calls).await;
    assert_eq!(*ran.lock(), ["earlier", "call", "later"]);
}
