//! Whose handle keeps the lock: not a leader's, but a job's and a request's. Each starts a blocking thread that
//! retries a batch for as long as its lock is held.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use axum::{Router, routing::post};
use parking_lot::Mutex;
use test_support::eventually::{eventually, ms, secs};
use test_support::lockers::{redis_locker, tolerant_locker, ttl_and_wait};
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use test_support::service::{self, send};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tower_redis_lock::{HeldLock, KeyError, Leadership, LockLayer, Locker, RouteKey, TermEnd, lock_key};

use super::{FastForward, MINUTE, at};

fn start_relay(locker: &Locker, db: Database) -> Result<(), KeyError> {
    let (locker, key) = (locker.with_name("outbox"), lock_key!("outbox")?);
    tokio::spawn(locker.run_as_leader(&key, move |leader| relay(db.clone(), leader)));
    Ok(())
}

/// Like the guide's relay, but its batch gets the lock, and a timeout frees that lock.
async fn relay(db: Database, leader: Leadership) -> std::io::Result<TermEnd> {
    loop {
        timeout(Duration::from_secs(30), send_next_batch(&db, leader.held().clone())).await??;
        tokio::select! {
            () = sleep(Duration::from_secs(1)) => {}
            () = leader.shutting_down() => return Ok(leader.stand_by()),
        }
    }
}

type Database = Arc<Outbox>;

/// An outbox whose receiver is down, so no batch ever succeeds.
struct Outbox {
    batches: Mutex<Vec<Arc<Batch>>>,
    is_closed: AtomicBool,
}

#[derive(Default)]
struct Batch {
    finished_steps: AtomicUsize,
    /// The steps that ended after the next batch had started.
    overlapping_steps: AtomicUsize,
    has_ended: AtomicBool,
}

async fn send_next_batch(db: &Database, held: HeldLock) -> std::io::Result<()> {
    let (db, batch) = (Arc::clone(db), Arc::<Batch>::default());
    db.batches.lock().push(Arc::clone(&batch));
    let retry = move || {
        while held.is_held() && !db.is_closed.load(SeqCst) {
            std::thread::sleep(ms(200));
            let is_latest = Arc::ptr_eq(db.batches.lock().last().unwrap(), &batch);
            batch.overlapping_steps.fetch_add(usize::from(!is_latest), SeqCst);
            batch.finished_steps.fetch_add(1, SeqCst);
        }
        drop(held);
        batch.has_ended.store(true, SeqCst);
        Err(std::io::Error::other("the batch was not sent"))
    };
    spawn_blocking(retry).await?
}

/// Dropping this value ends the threads. Otherwise the test's runtime would wait for them forever.
struct Observer(Database);

impl Observer {
    fn new() -> Self {
        Self(Arc::new(Outbox { batches: Mutex::default(), is_closed: AtomicBool::new(false) }))
    }

    fn db(&self) -> Database {
        Arc::clone(&self.0)
    }

    fn batches(&self) -> usize {
        self.0.batches.lock().len()
    }

    /// Waits until the first batch has finished `steps` more steps.
    async fn until_first_batch_continues(&self, steps: usize) {
        eventually("a batch", secs(60), async || self.batches() > 0).await;
        let first = Arc::clone(&self.0.batches.lock()[0]);
        let goal = first.finished_steps.load(SeqCst) + steps;
        eventually("more steps", secs(60), async || first.finished_steps.load(SeqCst) >= goal).await;
    }

    async fn check_takeover_with_at_most_one_overlapping_step(&self) {
        // Sooner than the TTL and the step's timeout.
        eventually("the next leader", secs(20), async || self.batches() > 1).await;
        let first = Arc::clone(&self.0.batches.lock()[0]);
        eventually("the old thread to end", secs(20), async || first.has_ended.load(SeqCst)).await;
        assert!(first.overlapping_steps.load(SeqCst) <= 1);
    }
}

impl Drop for Observer {
    fn drop(&mut self) {
        self.0.is_closed.store(true, SeqCst);
    }
}

/// Starts a leader, and then a standby. Returns when the leader is in the middle of its batch.
async fn elect(outbox: &Observer, [leader, standby]: &[Locker; 2]) {
    start_relay(leader, outbox.db()).unwrap();
    outbox.until_first_batch_continues(1).await;
    start_relay(standby, outbox.db()).unwrap();
    outbox.until_first_batch_continues(3).await;
}

fn with_max_hold(locker: &Locker, max_hold: Option<Duration>) -> Locker {
    locker.with_settings(locker.settings().to_builder().max_hold(max_hold).build().unwrap())
}

#[tokio::test]
async fn leaders_thread_with_a_clone_overlaps_for_at_most_one_step_after_a_timeout() {
    let (service, outbox) = (FastForward::starting_at(at(0, 0)).await, Observer::new());
    elect(&outbox, &[service.instance(), service.instance()]).await;
    service.skip(secs(30)).await;
    outbox.check_takeover_with_at_most_one_overlapping_step().await;
}

#[tokio::test]
async fn leaders_thread_with_a_clone_overlaps_for_at_most_one_step_after_a_deployment() {
    let (redis, outbox) = (RedisServer::start().await, Observer::new());
    let instances = [(); 2].map(|()| redis_locker(&redis.url(), "shop:", ttl_and_wait(secs(6), secs(1)))); // the stopped leader's lock expires
    elect(&outbox, &instances).await;
    assert_eq!(instances[0].drain(secs(1)).await.stopped(), 1);
    outbox.check_takeover_with_at_most_one_overlapping_step().await;
    assert!(instances[1].is_leader(&lock_key!("outbox").unwrap()));
}

#[tokio::test]
async fn leaders_thread_with_a_clone_overlaps_for_at_most_one_step_after_a_lost_lock() {
    let (mut redis, outbox) = (RedisServer::start().await, Observer::new());
    elect(&outbox, &[(); 2].map(|()| tolerant_locker(&redis.url(), "shop:"))).await;
    redis.restart().await;
    outbox.check_takeover_with_at_most_one_overlapping_step().await;
}

/// The documentation of `run_as_leader` gives this advice for a thread that runs for long.
#[tokio::test]
async fn leaders_thread_that_also_checks_for_a_shutdown_lets_the_drain_end_before_its_timeout() {
    let redis = RedisServer::start().await;
    let (locker, key) = (tolerant_locker(&redis.url(), "shop:"), lock_key!("outbox").unwrap());
    let work = |leader: Leadership| {
        spawn_blocking(move || {
            while leader.held().is_held() && !leader.is_shutting_down() {
                std::thread::sleep(ms(200));
            }
            leader.stand_by()
        })
    };
    let drain = async {
        locker.leadership_changed(&key, false).await;
        locker.drain(secs(60)).await
    };
    let ((), report) = tokio::join!(locker.run_as_leader(&key, work), drain);
    assert_eq!((report.stopped(), report.unfinished()), (0, 0));
}

#[tokio::test]
async fn jobs_thread_keeps_the_lock_after_a_timeout_unless_the_job_has_a_max_hold() {
    for max_hold in [None, Some(5 * MINUTE)] {
        let service = FastForward::starting_at(at(0, 0)).await;
        let outbox = Observer::new();
        let (locker, db) = (with_max_hold(&service.instance(), max_hold), outbox.db());
        let job = Running::start(async move {
            let work = |held| timeout(secs(30), send_next_batch(&db, held));
            locker.with_lock_scoped(&lock_key!("outbox").unwrap(), work).await
        });
        outbox.until_first_batch_continues(1).await;
        service.skip(secs(30)).await;
        assert!(job.end().await.unwrap().is_err(), "the step has not timed out");
        if let Some(max_hold) = max_hold {
            check_released_after(&service, max_hold).await;
        } else {
            service.skip(18 * MINUTE).await;
            outbox.until_first_batch_continues(2).await;
            assert!(service.redis.get("shop:outbox").await.is_some());
        }
    }
}

#[tokio::test]
async fn requests_thread_keeps_the_lock_after_a_timeout_only_until_the_default_max_hold() {
    let (service, outbox) = (FastForward::starting_at(at(0, 0)).await, Observer::new());
    let db = outbox.db();
    let handler = move |held: HeldLock| async move {
        assert!(timeout(secs(30), send_next_batch(&db, held)).await.is_err());
    };
    let locks =
        LockLayer::new(service.instance(), RouteKey::new("{name}").unwrap().typed::<String>("name").unwrap());
    let app = Router::new().route("/{name}", post(handler).route_layer(locks));
    let request = Running::start(async move { send(&app, service::post("/outbox")).await.status });
    outbox.until_first_batch_continues(1).await;
    service.skip(secs(30)).await;
    assert_eq!(request.end().await, 200);
    check_released_after(&service, 5 * MINUTE).await;
}

/// The thread ends by itself when its lock is lost, so nothing is cut, and the lock is released.
async fn check_released_after(service: &FastForward, limit: Duration) {
    service.skip(limit / 2).await;
    assert!(service.redis.get("shop:outbox").await.is_some(), "the lock was released early");
    service.skip(limit / 2).await;
    service.redis.until_no_key("shop:outbox", secs(20)).await;
}
