//! Calls with several keys, beside a hand-written script that acquires all of them or none.
//!
//! Redis is 1 ms away. Each instance is a locker or a client with its own connections. Both give up
//! after 1 s, and the script is repeated about every 50 ms until then.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use redis::Script;
use tokio::time::sleep;
use tower_redis_lock::{HeldLocks, LockKey, Locker, RedisStore};
use uuid::Uuid;

use crate::contenders::peers::{Handwritten, TTL_MS, poll_pause};
use crate::harness::plan::Plan;
use crate::harness::report::{Report, ratio, short};
use crate::harness::rounds::{Contender, interleave, warm_up};
use crate::servers::network;
use crate::servers::server::Server;

const INSTANCES: usize = 4;
const ONE_WAY: Duration = Duration::from_micros(500);
const MAX_WAIT: Duration = Duration::from_secs(1);

/// Each call locks `keys` keys: random ones out of `among`, or else keys that were never used.
#[derive(Clone, Copy)]
struct Load {
    keys: usize,
    among: Option<u64>,
}

const LOADS: [Load; 6] = [
    Load { keys: 2, among: None },
    Load { keys: 10, among: None },
    Load { keys: 100, among: None },
    Load { keys: 2, among: Some(1000) },
    Load { keys: 2, among: Some(8) },
    Load { keys: 5, among: Some(50) },
];

impl Load {
    fn name(self) -> String {
        self.among.map_or(format!("{} free", self.keys), |among| format!("{} of {among}", self.keys))
    }

    fn tasks(self) -> usize {
        if self.among.is_some() { 32 } else { 1 }
    }

    async fn work(self) {
        if self.among.is_some() {
            sleep(Duration::from_millis(5)).await;
        }
    }

    fn next_keys(self) -> Vec<String> {
        static UNUSED: AtomicU64 = AtomicU64::new(1000);
        let mut numbers = Vec::with_capacity(self.keys);
        while numbers.len() < self.keys {
            match self.among.map(|among| fastrand::u64(..among)) {
                Some(number) if numbers.contains(&number) => {}
                Some(number) => numbers.push(number),
                None => numbers.push(UNUSED.fetch_add(1, Ordering::Relaxed)),
            }
        }
        numbers.iter().map(|number| format!("account:{number}")).collect()
    }
}

trait Instance: Clone + Send + Sync + 'static {
    /// Runs the work of `load` under its next keys. Returns `false` if the call was refused.
    fn call(&self, load: Load) -> impl Future<Output = bool> + Send;
}

impl Instance for Locker {
    async fn call(&self, load: Load) -> bool {
        let key = |name: &String| LockKey::without_escaping(name).expect("valid");
        let keys: Vec<_> = load.next_keys().iter().map(key).collect();
        self.with_locks(&keys, |_| load.work()).await.is_ok()
    }
}

static ACQUIRE_ALL: LazyLock<Script> = LazyLock::new(|| {
    Script::new(
        "for _, key in ipairs(KEYS) do if redis.call('EXISTS', key) == 1 then return 0 end end
         for _, key in ipairs(KEYS) do redis.call('SET', key, ARGV[1], 'PX', ARGV[2]) end
         return 1",
    )
});
static RELEASE_ALL: LazyLock<Script> = LazyLock::new(|| {
    Script::new(
        "for _, key in ipairs(KEYS) do if redis.call('GET', key) == ARGV[1] then redis.call('DEL', key) end end
         return 1",
    )
});

impl Instance for Handwritten {
    async fn call(&self, load: Load) -> bool {
        let (keys, token, began) = (load.next_keys(), Uuid::new_v4().to_string(), Instant::now());
        while !self.invoke(ACQUIRE_ALL.key(&keys).arg(&token).arg(TTL_MS)).await {
            if began.elapsed() >= MAX_WAIT {
                return false;
            }
            sleep(poll_pause()).await;
        }
        load.work().await;
        self.invoke(RELEASE_ALL.key(&keys).arg(&token)).await
    }
}

struct Sample {
    per_second: f64,
    refused: usize,
}

/// Counts only the calls that end within `span`, because fewer tasks compete afterwards.
async fn run(instances: &[impl Instance], load: Load, span: Duration) -> Sample {
    let end = Instant::now() + span;
    let tasks = (0..load.tasks()).map(|task| {
        let instance = instances[task % instances.len()].clone();
        tokio::spawn(async move {
            let (mut served, mut refused) = (0, 0_usize);
            while Instant::now() < end {
                if instance.call(load).await {
                    served += usize::from(Instant::now() < end);
                } else {
                    refused += 1;
                }
            }
            (served, refused)
        })
    });
    let counts: Vec<_> = join_all(tasks).await.into_iter().map(|task| task.expect("a task ends")).collect();
    Sample {
        per_second: counts.iter().map(|(served, _)| served).sum::<usize>() as f64 / span.as_secs_f64(),
        refused: counts.iter().map(|(_, refused)| refused).sum(),
    }
}

pub(crate) async fn measure(server: &Server, plan: &Plan, report: &mut Report) {
    let url =
        format!("redis://127.0.0.1:{}", network::listen(&format!("127.0.0.1:{}", server.port()), ONE_WAY));
    let locker = |()| Locker::new(RedisStore::new(&url).expect("a valid URL"), "ours:").expect("a locker");
    let ours = [(); INSTANCES].map(locker);
    let scripts = join_all((0..INSTANCES).map(|_| Handwritten::without_delay(&url))).await;
    let mut rows = Vec::new();
    for load in LOADS {
        // A busy row has to outlast `MAX_WAIT`, or no call could be refused.
        let span = plan.span(Duration::from_millis(if load.among.is_some() { 2000 } else { 500 }));
        let mut contenders = [
            Contender::new("ours", || run(&ours, load, span)),
            Contender::new("script", || run(&scripts, load, span)),
        ];
        warm_up(&contenders).await;
        interleave(&mut contenders, plan.rounds(5)).await;
        let [ours, script] =
            contenders.each_ref().map(|contender| contender.each(|sample| sample.per_second));
        let mut row = vec![load.name()];
        row.extend(contenders.iter().map(|contender| short(contender.median(|sample| sample.per_second))));
        row.push(ratio(&ours, &script));
        for contender in &contenders {
            row.push(contender.samples.iter().map(|sample| sample.refused).sum::<usize>().to_string());
        }
        rows.push(row);
    }
    let head = [
        "keys",
        "ours, calls per second",
        "script, calls per second",
        "ratio",
        "ours, refused",
        "script, refused",
    ];
    report.table("several_keys", head.map(str::to_owned).into(), rows);
    refused(server, &ours, &scripts[0], report).await;
}

/// What a call sends until it is refused, if another instance holds all of its 100 keys.
async fn refused(
    server: &Server,
    [ours, other, ..]: &[Locker; INSTANCES],
    script: &Handwritten,
    report: &mut Report,
) {
    let load = Load { keys: 100, among: Some(100) };
    let kilobytes = async |call: BoxFuture<'_, bool>| {
        let before = server.received().await;
        assert!(!call.await, "the call is refused");
        sleep(Duration::from_millis(200)).await; // for the cleanups
        (server.received().await - before) / 1e3
    };
    let names = load.next_keys();
    let keys: Vec<_> = names.iter().map(|name| LockKey::without_escaping(name).expect("valid")).collect();
    // The holder would add its watches and renewals to the count, so it leaves its keys to a cooldown.
    let cooldown = async |held: HeldLocks| held.iter().for_each(|lock| lock.hold_at_least(MAX_WAIT * 5));
    other.with_locks(&keys, cooldown).await.expect("free keys");
    assert!(script.invoke(ACQUIRE_ALL.key(&names).arg("other").arg(5000)).await);
    let sent = [kilobytes(ours.call(load).boxed()).await, kilobytes(script.call(load).boxed()).await];
    let row = vec!["100 held".to_owned(), short(sent[0]), short(sent[1]), short(sent[0] / sent[1])];
    let head = ["keys", "ours, kB for a refused call", "script, kB for a refused call", "ratio"];
    report.table("several_keys refused", head.map(str::to_owned).into(), vec![row]);
}
