//! How many requests are refused while clients in a loop keep one key busy.
//!
//! Each instance is a locker or a client with its own connections. All rows run at the same time, each on a
//! key of its own, so they see the same machine.

use std::time::Duration;

use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep};
use tower_redis_lock::{LockKey, Locker, RedisStore};

use crate::contenders::peers::{Handwritten, Ours, Peer, poll_pause};
use crate::harness::plan::Plan;
use crate::harness::report::{Report, short};
use crate::servers::server::Server;

const WORK: Duration = Duration::from_millis(20);
/// The default of this crate.
const MAX_WAIT: Duration = Duration::from_secs(1);
const ROUND: Duration = Duration::from_secs(8);
/// The longest pause of a quiet instance between two requests.
const QUIET: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, PartialEq)]
enum Load {
    /// A quiet instance, and another one with two clients in a loop. Only the quiet one is counted.
    Quiet,
    /// The same, and each client first locks a key of its own.
    Nested,
    /// Three instances with three clients each.
    Even,
}

enum Instance {
    Ours(Locker),
    Handwritten(Handwritten),
}

impl Instance {
    async fn new(lock: &str, url: &str) -> Self {
        let store = RedisStore::new(url).expect("a valid URL");
        let store = match lock {
            Handwritten::NAME => return Self::Handwritten(Handwritten::without_delay(url).await),
            Ours::WITHOUT_QUEUE => store.without_queue(),
            _ => store,
        };
        let locker = Locker::new(store, "ours:").expect("a locker");
        locker.check().await.expect("Redis works");
        Self::Ours(locker)
    }

    /// Returns the result of `work`, or `false` if the lock was refused.
    async fn under(&self, name: &str, work: impl Future<Output = bool>) -> bool {
        match self {
            Self::Ours(locker) => {
                let key = LockKey::without_escaping(name).expect("valid");
                locker.with_lock_scoped(&key, |_| work).await.unwrap_or(false)
            }
            Self::Handwritten(locks) => {
                let (key, end) = (locks.key(name), Instant::now() + MAX_WAIT);
                while Instant::now() < end {
                    if let Some(token) = locks.try_acquire(&key).await {
                        let result = work.await;
                        locks.release(&key, &token).await;
                        return result;
                    }
                    sleep(poll_pause()).await;
                }
                false
            }
        }
    }

    /// Sends one request after the other for `span`, and returns whether each was served.
    async fn client(&self, load: Load, key: &str, pause: Duration, span: Duration) -> Vec<bool> {
        let (own, end, mut served) =
            (format!("{key}:{}", fastrand::u64(..)), Instant::now() + span, Vec::new());
        while Instant::now() < end {
            let request = self.under(key, async {
                sleep(WORK).await;
                true
            });
            served.push(if load == Load::Nested { self.under(&own, request).await } else { request.await });
            if !pause.is_zero() {
                sleep(pause.mul_f64(fastrand::f64())).await;
            }
        }
        served
    }
}

async fn round(load: Load, instances: &[Instance], span: Duration) -> Vec<bool> {
    let key = format!("starvation:{}", fastrand::u64(..));
    let in_a_loop = |index: usize| instances[index].client(load, &key, Duration::ZERO, span);
    match load {
        Load::Even => join_all([0, 1, 2].repeat(3).into_iter().map(in_a_loop)).await.concat(),
        _ => join(instances[0].client(load, &key, QUIET, span), join_all([1, 1].map(in_a_loop))).await.0,
    }
}

pub(crate) async fn measure(server: &Server, plan: &Plan, report: &mut Report) {
    let loads = [
        (Load::Quiet, "a quiet instance, beside two clients in a loop on another"),
        (Load::Nested, "the same, under another lock"),
        (Load::Even, "three instances with three clients each"),
    ];
    let (locks, url) = ([Handwritten::NAME, Ours::WITHOUT_QUEUE, Ours::NAME], server.url());
    let rows =
        loads.iter().flat_map(|load| locks.map(|lock| (load, lock))).map(async |((load, name), lock)| {
            let (instances, mut served) =
                (join_all([(); 3].map(|()| Instance::new(lock, &url))).await, Vec::new());
            for _ in 0..plan.rounds(5) {
                served.extend(round(*load, &instances, plan.span(ROUND)).await);
            }
            let refused = served.iter().filter(|is_served| !**is_served).count();
            let percent = short(100.0 * refused as f64 / served.len() as f64);
            vec![(*name).to_owned(), lock.to_owned(), format!("{refused} of {}", served.len()), percent]
        });
    let rows = join_all(rows).await;
    report.table("starvation", ["load", "lock", "refused", "refused, %"].map(str::to_owned).into(), rows);
}
