//! Requests for one key that arrive at given times, on several instances.
//!
//! Each instance is a locker with its own thread and connections.

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, sleep_until};
use tower_redis_lock::{LockKey, LockSettings, Locker, RedisStore};

use crate::harness::rounds::quantile;

/// How long a handler holds the key, unless a load has other times.
pub(crate) const WORK: Duration = Duration::from_millis(50);

pub(crate) struct Arrival {
    /// The time since the previous one.
    pub(crate) after: Duration,
    pub(crate) work: Duration,
}

pub(crate) struct Request {
    pub(crate) sent: Instant,
    pub(crate) waited: Duration,
    /// `None` if it was refused.
    pub(crate) ended: Option<Instant>,
}

pub(crate) async fn lockers(url: &str, count: usize, max_wait: Duration) -> Vec<Locker> {
    let mut lockers = Vec::new();
    for _ in 0..count {
        let settings = LockSettings::builder().max_wait(max_wait).build().expect("valid");
        let store = RedisStore::new(url).expect("a valid URL");
        let locker = Locker::builder(store, "ours:").settings(settings).build().expect("a locker");
        locker.check().await.expect("Redis works");
        lockers.push(locker);
    }
    lockers
}

/// Seeded Poisson arrivals that want the key for this share of the time. Each picks one of `works`.
pub(crate) fn poisson(share: f64, works: &[Duration]) -> impl Iterator<Item = Arrival> {
    let (mut times, mut choices) = (fastrand::Rng::with_seed(1), fastrand::Rng::with_seed(3));
    let mean = works.iter().sum::<Duration>() / works.len() as u32;
    std::iter::repeat_with(move || Arrival {
        after: mean.mul_f64(-(1.0 - times.f64()).ln() / share),
        work: works[choices.usize(..works.len())],
    })
}

/// Sends each request to an instance that is chosen at random, with a seed.
pub(crate) async fn send(lockers: &[Locker], arrivals: impl Iterator<Item = Arrival>) -> Vec<Request> {
    let mut choices = fastrand::Rng::with_seed(2);
    let (mut due, mut tasks) = (Instant::now(), Vec::new());
    for Arrival { after, work } in arrivals {
        due += after;
        sleep_until(due).await;
        let (locker, key) =
            (lockers[choices.usize(..lockers.len())].clone(), LockKey::new("key").expect("valid"));
        tasks.push(tokio::spawn(async move {
            let (sent, mut waited) = (Instant::now(), None);
            let handler = |_| {
                waited = Some(sent.elapsed());
                sleep(work).map(|()| Instant::now())
            };
            let ended = locker.with_lock_scoped(&key, handler).await.ok();
            Request { sent, waited: waited.unwrap_or_else(|| sent.elapsed()), ended }
        }));
    }
    join_all(tasks).await.into_iter().map(|request| request.expect("a task ends")).collect()
}

/// In ms.
pub(crate) fn p99_of_waiting(requests: &[Request]) -> f64 {
    quantile(requests.iter().map(|request| request.waited.as_secs_f64() * 1e3).collect(), 0.99)
}
