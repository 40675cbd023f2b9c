//! How long a job waits that takes all places of a limit, alongside clients that take one each.
//!
//! The clients run on two instances, and wait for up to 1 s. A job holds all places for 10 ms. With
//! two jobs, the table shows the longer wait.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tower_redis_lock::{LockKey, Locker, RedisStore, lock_key};

use crate::harness::plan::Plan;
use crate::harness::report::{Report, short};
use crate::harness::rounds::{median, quantile};
use crate::servers::server::Server;

/// Places, clients, the mean time of their work in ms, and jobs that start together.
const LOADS: [(u8, usize, u64, usize); 4] =
    [(64, 16, 200, 1), (32, 64, 100, 1), (32, 16, 100, 2), (100, 16, 100, 1)];

pub(crate) async fn measure(server: &Server, plan: &Plan, report: &mut Report) {
    let mut rows = Vec::new();
    for (places, clients, work, jobs) in LOADS {
        let key = lock_key!("all-places", places, clients).unwrap().at_most(places.try_into().unwrap());
        let lockers =
            [(); 2].map(|()| Locker::new(RedisStore::new(&server.url()).unwrap(), "ours:").unwrap());
        let (refused, mut running) = (Arc::new(AtomicUsize::new(0)), JoinSet::new());
        for number in 0..clients {
            running.spawn(client(
                lockers[number % 2].clone(),
                key.clone(),
                number,
                work,
                Arc::clone(&refused),
            ));
        }
        let mut waits = Vec::new();
        for _ in 0..plan.rounds(5) {
            sleep(Duration::from_millis(600)).await;
            let waited = join_all(lockers[..jobs].iter().map(|locker| job(locker, &key))).await;
            waits.push(quantile(waited, 1.0));
        }
        running.shutdown().await;
        let (usual, worst) = (median(waits.clone()), quantile(waits, 1.0));
        let load = [places.into(), clients, work as usize, jobs].map(|number| number.to_string());
        let results = [
            short(usual),
            short(worst),
            short(usual / work as f64),
            refused.load(Ordering::Relaxed).to_string(),
        ];
        rows.push(load.into_iter().chain(results).collect());
    }
    let head = [
        "places",
        "clients",
        "hold time, ms",
        "jobs",
        "wait, ms",
        "worst, ms",
        "ratio to hold time",
        "clients refused",
    ];
    report.table("all_places", head.map(str::to_owned).into(), rows);
}

/// Takes turns of 0.75 to 1.25 times `work` ms.
async fn client(locker: Locker, key: LockKey, number: usize, work: u64, refused: Arc<AtomicUsize>) {
    for turn in number as u64.. {
        let work = Duration::from_millis(work * (75 + turn * 37 % 51) / 100);
        if locker.with_lock(&key, |_| sleep(work)).await.is_err() {
            refused.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Returns how long the job has waited, in ms.
async fn job(locker: &Locker, key: &LockKey) -> f64 {
    let patient = locker.settings().to_builder().max_wait(Duration::from_secs(6)).build().unwrap();
    let began = Instant::now();
    let guards = locker.with_settings(patient).acquire_all(&key.places()).await.expect("all places");
    let waited = began.elapsed();
    sleep(Duration::from_millis(10)).await;
    guards.release().await.expect("released");
    waited.as_secs_f64() * 1e3
}
