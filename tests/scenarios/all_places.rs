//! A job that takes several places of a limit, alongside requests that take one each.

use std::num::NonZeroU8;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use futures_util::future::join_all;
use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::running::Running;
use tokio::time::{Instant, sleep};
use tower_redis_lock::{LockKey, Locker};

pub(crate) fn limited(places: u8) -> LockKey {
    key("bookings").at_most(NonZeroU8::new(places).unwrap())
}

/// Starts `jobs` jobs concurrently, alongside clients in a loop. Returns how long the last job has
/// waited, and how many turns the clients had meanwhile.
pub(crate) async fn run_jobs(
    lockers: &[Locker],
    places: u8,
    clients: usize,
    work: Duration,
    jobs: usize,
) -> (Duration, usize) {
    let (running, turns) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let client = |number: usize| {
        let (locker, running, turns) =
            (lockers[number % lockers.len()].clone(), running.clone(), turns.clone());
        Running::start(async move {
            sleep(work * number as u32 / clients as u32).await;
            let turn = |_| {
                let (running, turns) = (running.clone(), turns.clone());
                async move {
                    running.fetch_add(1, SeqCst);
                    turns.fetch_add(1, SeqCst);
                    sleep(work).await;
                    running.fetch_sub(1, SeqCst);
                }
            };
            // A scoped turn would be cut with its client, and would block its place in the next round.
            while locker.with_lock(&limited(places), turn).await.is_ok() {}
        })
    };
    let clients: Vec<_> = (0..clients).map(client).collect();
    eventually("turns of the clients", secs(30), async || turns.load(SeqCst) > clients.len()).await;
    let (began, before) = (Instant::now(), turns.load(SeqCst));
    let job = async |number: usize| {
        let guards = lockers[number % lockers.len()].keep_all(&limited(places).places()).await.unwrap();
        let waited = (began.elapsed(), turns.load(SeqCst) - before);
        assert_eq!(running.fetch_add(1, SeqCst), 0, "the job runs alone");
        sleep(ms(10)).await;
        assert_eq!(running.fetch_sub(1, SeqCst), 1, "the job runs alone");
        guards.release().await.unwrap();
        waited
    };
    let waited = join_all((0..jobs).map(job)).await.into_iter().max().unwrap();
    assert!(!clients.iter().any(Running::has_ended), "a client was refused");
    waited
}

/// Lets 150 requests wait for 16 places, and then a job for all of them. Returns when the last
/// request has started, and asserts that the job holds only its gate while most of them wait.
pub(crate) async fn last_start_before_job(lockers: &[Locker], work: Duration) -> Duration {
    let (began, started) = (Instant::now(), AtomicUsize::new(0));
    let request = async |number: usize| {
        let turn = async |_| {
            let at = began.elapsed();
            started.fetch_add(1, SeqCst);
            sleep(work).await;
            at
        };
        lockers[number % lockers.len()].with_lock_scoped(&limited(16), turn).await.unwrap()
    };
    let job = async {
        sleep(work / 2).await;
        let locker = lockers[lockers.len() - 1].with_name("job");
        let places = limited(16).places();
        let mut acquiring = std::pin::pin!(locker.keep_all(&places));
        // A place that the job held meanwhile would be lost for the requests.
        while started.load(SeqCst) < 100 {
            let held = locker.inspect().held().iter().filter(|held| held.lock() == "job").count();
            assert!(held <= 1, "the job holds {held} locks after {} requests", started.load(SeqCst));
            tokio::time::timeout(work / 10, &mut acquiring).await.unwrap_err();
        }
        acquiring.await.unwrap().release().await.unwrap();
    };
    tokio::join!(join_all((0..150).map(request)), job).0.into_iter().max().unwrap()
}
