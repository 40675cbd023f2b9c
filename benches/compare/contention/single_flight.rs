//! Callers that wait for one fill of a cache: how long after the fill the last one has its value.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use redis::AsyncCommands;
use redis::aio::MultiplexedConnection;
use tokio::task::JoinSet;
use tokio::time::sleep;
use uuid::Uuid;

use crate::contenders::peers::{Handwritten, Ours, Peer};
use crate::harness::plan::Plan;
use crate::harness::report::{Report, ratio, short};
use crate::harness::rounds::{Contender, interleave, quantile, warm_up};
use crate::servers::server::Server;

const INSTANCES: usize = 3;
const WAITING: usize = 200;
const FILL: Duration = Duration::from_millis(300);
/// The mean pause of the hand-written loop.
const POLL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy)]
enum Way {
    SingleFlight,
    /// Look up, lock, look up again, fill.
    WithLock,
    /// Look up, try `SET NX`, pause, and start again.
    Polling,
}

/// The connections of one instance.
#[derive(Clone)]
struct Instance {
    ours: Ours,
    handwritten: Handwritten,
    cache: MultiplexedConnection,
}

impl Instance {
    async fn get(&self, way: Way, name: &str, filled: &OnceLock<Instant>) -> redis::RedisResult<u64> {
        let look_up = || async { self.cache.clone().get::<_, Option<u64>>(name).await };
        let fill = || async {
            sleep(FILL).await;
            filled.set(Instant::now()).expect("one fill");
            self.cache.clone().set_ex(name, 1, 10).await.map(|()| 1)
        };
        let fill_if_missing = || async {
            match look_up().await? {
                Some(value) => Ok(value),
                None => fill().await,
            }
        };
        let (locker, key) = (&self.ours.0, self.ours.key(name));
        if let Way::SingleFlight = way {
            return locker.single_flight_scoped(&key, look_up, |_| fill()).await.expect("not refused");
        }
        loop {
            if let Some(value) = look_up().await? {
                return Ok(value);
            }
            if let Way::WithLock = way {
                return locker.with_lock_scoped(&key, |_| fill_if_missing()).await.expect("not refused");
            }
            let key = self.handwritten.key(name);
            if let Some(token) = self.handwritten.try_acquire(&key).await {
                let value = fill_if_missing().await;
                self.handwritten.release(&key, &token).await;
                return value;
            }
            sleep(POLL.mul_f64(0.5 + fastrand::f64())).await;
        }
    }
}

/// Milliseconds from the computed value until the last caller has it.
async fn last_caller(instances: &[Instance], way: Way) -> f64 {
    let (name, filled) = (format!("cache:{}", Uuid::new_v4()), Arc::new(OnceLock::new()));
    let mut callers = JoinSet::new();
    for instance in instances.iter().cycle().take(1 + WAITING) {
        let (instance, name, filled) = (instance.clone(), name.clone(), Arc::clone(&filled));
        callers.spawn(async move { instance.get(way, &name, &filled).await.expect("the cache works") });
    }
    callers.join_all().await;
    filled.get().expect("a fill").elapsed().as_secs_f64() * 1e3
}

pub(crate) async fn measure(server: &Server, plan: &Plan, report: &mut Report) {
    let mut instances = Vec::new();
    for _ in 0..INSTANCES {
        let (ours, handwritten) = (Ours::new(server).await, Handwritten::without_delay(&server.url()).await);
        instances.push(Instance { ours, handwritten, cache: server.connection().await });
    }
    let mut contenders = [
        Contender::new("`single_flight`", || last_caller(&instances, Way::SingleFlight)),
        Contender::new("`with_lock`", || last_caller(&instances, Way::WithLock)),
        Contender::new("hand-written, polls every 50 ms", || last_caller(&instances, Way::Polling)),
    ];
    warm_up(&contenders).await;
    interleave(&mut contenders, plan.rounds(9)).await;
    let [.., handwritten] = &contenders;
    let rows = contenders.each_ref().map(|contender| {
        let [median, worst] = [0.5, 1.0].map(|share| short(quantile(contender.samples.clone(), share)));
        vec![contender.name.to_owned(), median, worst, ratio(&contender.samples, &handwritten.samples)]
    });
    let head = ["", "last of 200 callers after the fill, ms", "worst round, ms", "ratio to hand-written"];
    report.table("single_flight", head.map(str::to_owned).into(), rows.into());
}
