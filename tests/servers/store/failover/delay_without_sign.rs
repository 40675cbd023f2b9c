//! The delay also covers a grant that comes before any sign of a replacement, and a standby that gets
//! no sign. These races run many times, at random moments; `LOAD_FACTOR` multiplies the runs.
//!
//! The tests assert that no work starts within the delay, because a busy machine can only prolong it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::join_all;
use parking_lot::Mutex;
use test_support::doubles::key;
use test_support::doubles::recorded::Recorded;
use test_support::environment::load_factor;
use test_support::eventually::{eventually, ms, secs};
use test_support::instances::{acquire_when_available, take_turn};
use test_support::lockers::{default_locker, tolerant_locker};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::time::{Instant, sleep};
use tower_redis_lock::telemetry::names::STORE_DELAYED;
use tower_redis_lock::{Locker, Schedule};

use crate::store::setups::haproxy;

const DELAY: Duration = ms(500);

/// When each start of some work was asked for, and when it came.
type Starts = Arc<Mutex<Vec<(Instant, Instant)>>>;

/// Runs `run` with eight seeds, four at a time, and fails with all its errors.
async fn check_many(run: impl AsyncFn(fastrand::Rng) -> Result<(), String>) {
    let mut errors = Vec::new();
    for round in 0..2 * u64::from(load_factor()) {
        let results = join_all((0..4).map(|seed| run(fastrand::Rng::with_seed(round * 4 + seed)))).await;
        errors.extend(results.into_iter().filter_map(Result::err));
    }
    assert_eq!(errors, [""; 0], "{} runs have failed", errors.len());
}

/// Waits for the first start that was asked for after `since`, and checks that it came after the delay.
async fn check_first_start(starts: &Starts, since: Instant, switched: Instant) -> Result<(), String> {
    let first = || starts.lock().iter().find(|(asked, _)| *asked > since).map(|(_, started)| *started);
    eventually("new work", secs(60), async || first().is_some()).await;
    let after = first().unwrap().saturating_duration_since(switched);
    if after >= DELAY { Ok(()) } else { Err(format!("work started {after:?} after the switch")) }
}

/// `old` hangs under three busy instances, and after `hang`, `switch` leads `address` to a new server.
async fn silent_master(
    random: &mut fastrand::Rng,
    mut old: RedisServer,
    address: SocketAddr,
    hang: Duration,
    switch: impl AsyncFnOnce(),
) -> Result<(), String> {
    let (starts, mut clients) = (Starts::default(), Vec::new());
    for instance in 0..3 {
        let locker = default_locker(&format!("redis://{address}/"), "p:");
        let _unconfirmed =
            acquire_when_available(&locker, &key(&format!("first{instance}"))).await.release().await;
        // A dropped guard opens the connection of the background work, and a long handler those of
        // the renewals and the watch.
        if random.bool() {
            drop(acquire_when_available(&locker, &key(&format!("dropped{instance}"))).await);
        }
        let long = random.bool().then_some(secs(6));
        for (number, work) in [ms(50); 4].into_iter().chain(long).enumerate() {
            let (locker, key, starts) =
                (locker.clone(), key(&format!("k{instance}-{number}")), starts.clone());
            let pause = ms(random.u64(5..40));
            clients.push(Running::start(async move {
                loop {
                    let asked = Instant::now();
                    let handler = async |_| {
                        starts.lock().push((asked, Instant::now()));
                        sleep(work).await;
                    };
                    let _refused = locker.with_lock_scoped(&key, handler).await;
                    sleep(pause).await;
                }
            }));
        }
    }
    sleep(ms(random.u64(100..600))).await;
    old.pause().await;
    let paused = Instant::now();
    sleep(hang).await;
    let switched = Instant::now();
    switch().await;
    check_first_start(&starts, paused, switched)
        .await
        .map_err(|error| format!("{error}, which came after {hang:?}"))
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn new_locks_wait_for_the_failover_delay_after_a_hung_master_is_replaced() {
    check_many(async |mut random| {
        let (old, new) = tokio::join!(RedisServer::start(), RedisServer::start());
        new.use_connection_ids(200).await;
        let endpoint = Proxy::to(old.addr()).await;
        let hang = ms(if random.bool() { 1500 } else { random.u64(..1600) });
        silent_master(&mut random, old, endpoint.addr(), hang, async || endpoint.repoint(new.addr())).await
    })
    .await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn new_locks_wait_for_the_failover_delay_after_haproxy_switches_from_a_hung_master() {
    check_many(async |mut random| {
        let old = RedisServer::start().await;
        let new = RedisServer::start_with(&["--replicaof", "127.0.0.1", "1"]).await;
        new.use_connection_ids(200).await;
        let check =
            "option tcp-check\n tcp-check send ROLE\\r\\n\n tcp-check expect string master\n balance first";
        let servers =
            format!("server new {} check inter 100ms rise 1 fall 1\n server old {}", new.addr(), old.addr());
        let (address, _haproxy) = haproxy(&format!("{check}\n {servers}")).await;
        // HAProxy takes a server for healthy until its first check.
        sleep(secs(1)).await;
        let hang = ms(if random.bool() { 200 } else { random.u64(..1600) });
        let promote = async || new.command::<()>(&["REPLICAOF", "NO", "ONE"]).await;
        silent_master(&mut random, old, address.parse().unwrap(), hang, promote).await
    })
    .await;
}

/// Four instances run `start`. The address then changes to an empty server with higher connection ids,
/// and all connections are closed.
async fn replaced_under_standbys(
    mut random: fastrand::Rng,
    start: impl Fn(Locker, Starts) -> Running<()>,
) -> Result<(), String> {
    let (old, new) = tokio::join!(RedisServer::start_aged(), RedisServer::start_aged());
    new.use_connection_ids(200).await;
    let (endpoint, starts) = (Proxy::to(old.addr()).await, Starts::default());
    // The holder stays with the old server, so a standby gets the lock on the new one.
    let mut instances = vec![start(tolerant_locker(&old.url(), "p:"), starts.clone())];
    eventually("the first work", secs(60), async || !starts.lock().is_empty()).await;
    for _ in 0..3 {
        instances.push(start(tolerant_locker(&endpoint.url(), "p:"), starts.clone()));
        sleep(ms(random.u64(..400))).await;
    }
    // Each standby has found the lock held when it has opened its watch.
    eventually("the standbys to wait", secs(60), async || {
        old.command::<String>(&["CLIENT", "LIST"]).await.matches("flags=t ").count() >= instances.len()
    })
    .await;
    sleep(ms(random.u64(500..2500))).await;
    let switched = Instant::now();
    endpoint.repoint(new.addr());
    endpoint.close_all();
    check_first_start(&starts, switched, switched).await
}

async fn note_and_continue<T>(starts: Starts) -> Result<T, String> {
    starts.lock().push((Instant::now(), Instant::now()));
    std::future::pending().await
}

#[tokio::test]
async fn standby_leader_waits_for_the_failover_delay_after_redis_is_replaced() {
    let lead = |locker: Locker, starts: Starts| {
        Running::start(locker.run_as_leader(&key("k"), move |_| note_and_continue(starts.clone())))
    };
    check_many(async |random| replaced_under_standbys(random, lead).await).await;
}

#[tokio::test]
async fn scheduled_job_waits_for_the_failover_delay_after_redis_is_replaced() {
    let due = SystemTime::now() - secs(5);
    let schedule = Schedule::from_fn(move |after| (after < due).then_some(due));
    let run = |locker: Locker, starts: Starts| {
        Running::start(
            locker.run_on_schedule("bills", schedule.clone(), move |_| note_and_continue(starts.clone())),
        )
    };
    check_many(async |random| replaced_under_standbys(random, run).await).await;
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap()
}

/// Takes a turn on a new runtime, and returns whether it was delayed.
fn is_delayed_on(runtime: &tokio::runtime::Runtime, locker: &Locker, name: &str) -> bool {
    let recorded = Recorded::start();
    runtime.block_on(take_turn(locker, &key(name)));
    recorded.sum(STORE_DELAYED, &[]) > 0.0
}

#[tokio::test]
async fn new_connection_is_treated_as_a_failover_once_if_an_older_connection_hangs() {
    let (mut old, new) = tokio::join!(RedisServer::start_aged(), RedisServer::start_aged());
    new.use_connection_ids(200).await;
    let endpoint = Proxy::to(old.addr()).await;
    // With a short timeout, a renewal whose handshake is slow would borrow the silent connection. Its
    // new silence would rightly delay the second runtime too.
    let locker = tolerant_locker(&endpoint.url(), "p:");
    take_turn(&locker, &key("k")).await;
    old.pause().await;
    // The read is dropped before its connection would be replaced, so that gives no sign.
    tokio::time::timeout(ms(20), locker.holder(&key("k"))).await.unwrap_err();
    endpoint.repoint(new.addr());
    let delays =
        tokio::task::spawn_blocking(move || ["a", "b"].map(|name| is_delayed_on(&runtime(), &locker, name)));
    assert_eq!(delays.await.unwrap(), [true, false]);
}

#[tokio::test]
async fn idle_or_short_lived_runtimes_are_not_treated_as_a_failover() {
    let redis = RedisServer::start_aged().await;
    let locker = tolerant_locker(&redis.url(), "p:");
    let delays = tokio::task::spawn_blocking(move || {
        let (resting, mut delays) = ([runtime(), runtime(), runtime()], Vec::new());
        for runtime_of_thread in resting.iter().cycle().take(12) {
            delays.push(is_delayed_on(runtime_of_thread, &locker, "k"));
            delays.push(is_delayed_on(&runtime(), &locker, "k"));
        }
        delays
    });
    assert_eq!(delays.await.unwrap(), [false; 24]);
}
