//! All features at once on three lockers, with cancellations, losses, drains and broken connections.
//!
//! No token may be removed under running work, unless the test has deleted it. And no token may stay
//! for more than 2 s after the last fault. A failure shows the seed and the events of the call.

mod calls;
mod ledger;

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tower_redis_lock::store::{LockStore, MemoryStore, StoreErrorKind};
use tower_redis_lock::telemetry::names::{HELD, LEADER, LOST, RELEASES, WAITING};
use tower_redis_lock::{LockSettings, Locker, RedisStore};

use self::calls::Call;
use self::ledger::{FAULT, Ledger, call_of};
use crate::doubles::prefixed_locker_builder;
use crate::doubles::recorded::Recorded;
use crate::doubles::scripted_store::{Act, Op, ScriptedStore};
use crate::support::eventually::{eventually, ms, secs};
use crate::support::proxy::{Connection, Proxy};
use crate::support::redis_server::RedisServer;
use crate::support::running::{Running, ends};

/// The last commands that were held back arrive this long after the last call.
const LATE: Duration = ms(1500);
/// The lock with which the crate probes a failing store expires within this time.
const PROBE_TTL: Duration = ms(1100);

/// A store, and the faults on the way to it.
trait Network {
    type Store: LockStore;
    type Direct: LockStore + Clone;
    /// How long a token may stay after the last fault.
    const FREE_WITHIN: Duration;

    fn store(&self) -> Self::Store;
    /// The same locks, without faults.
    fn direct(&self) -> Self::Direct;
    /// Returns a description of the fault.
    fn inject_fault(&self, random: &mut Rng) -> String;
    async fn deliver_late_commands(&self, ledger: &Ledger<Self::Direct>);
    fn end_faults(&self);
}

impl Network for ScriptedStore {
    type Store = Self;
    type Direct = MemoryStore;
    const FREE_WITHIN: Duration = secs(2);

    fn store(&self) -> Self {
        self.clone()
    }

    fn direct(&self) -> MemoryStore {
        self.memory().clone()
    }

    fn inject_fault(&self, random: &mut Rng) -> String {
        let op = [Op::Acquire, Op::Release, Op::HandOver, Op::CleanUp][random.usize(..4)];
        let act = match random.u8(..24) {
            0 => Act::LoseReply,
            1 => Act::Hang,
            2..5 if op == Op::Acquire => Act::HoldBack,
            2..8 => Act::Fail(StoreErrorKind::Connect),
            8..16 => Act::LateReply(ms(20)),
            _ => Act::Slow(ms(20)),
        };
        self.next(op, [act]);
        format!("{act:?} for the next {op:?}")
    }

    async fn deliver_late_commands(&self, ledger: &Ledger<MemoryStore>) {
        while let Some(token) = self.deliver_held_back() {
            if token.label().is_some() {
                ledger.note(&call_of(&token), "its attempt arrives on a closed connection");
            } else {
                // The probe of an outage belongs to no call, and leaves its own key to expire.
                ledger.note(FAULT, "an attempt of the probe arrives on a closed connection");
                sleep(PROBE_TTL).await;
            }
        }
    }

    fn end_faults(&self) {
        self.forget_next();
    }
}

struct ProxiedRedis {
    redis: RedisServer,
    proxy: Proxy,
}

impl Network for ProxiedRedis {
    type Store = RedisStore;
    type Direct = RedisStore;
    /// With room for a busy machine. The ttl is 30 s.
    const FREE_WITHIN: Duration = secs(5);

    fn store(&self) -> RedisStore {
        RedisStore::new(&self.proxy.url()).unwrap()
    }

    fn direct(&self) -> RedisStore {
        RedisStore::new(&self.redis.url()).unwrap()
    }

    fn inject_fault(&self, random: &mut Rng) -> String {
        match random.u8(..16) {
            0..2 => {
                self.proxy.close_all();
                "all connections are closed".to_owned()
            }
            2 => {
                let word = ["SET", "p:a", "p:b"][random.usize(..3)];
                self.proxy.hold_back(word, Connection::Closes);
                format!("the next command with {word} is held back")
            }
            number => {
                let delay = ms(u64::from(number % 3));
                self.proxy.delay_replies(delay);
                format!("replies take {delay:?}")
            }
        }
    }

    async fn deliver_late_commands(&self, ledger: &Ledger<RedisStore>) {
        for command in self.proxy.deliver_held_back().await {
            // A token is followed by a colon and its label.
            let label = command.iter().find_map(|word| word.find("call-").map(|start| &word[start..]));
            ledger.note(
                label.unwrap_or(FAULT),
                format_args!("its {} arrives on a closed connection", command[0]),
            );
        }
    }

    fn end_faults(&self) {
        self.proxy.hold_back_nothing();
    }
}

/// Runs 9 clients for `span`, with a fault about every 20 ms. Returns all lockers of the run.
async fn check<N: Network>(seed: u64, span: Duration, network: &N) -> Vec<Locker> {
    // The crate takes its random pauses from the generator of the thread.
    fastrand::seed(seed);
    let (recorded, ledger) = (Recorded::start(), Ledger::new(network.direct(), seed));
    let new_locker =
        || prefixed_locker_builder(network.store(), "p:", LockSettings::builder()).build().unwrap();
    let lockers = Arc::new(Mutex::new([(); 3].map(|()| new_locker())));
    let (mut random, end) = (Rng::with_seed(seed), Instant::now() + span);
    // A busy machine gets more time, so that enough calls have run their work.
    let goes_on = move |ledger: &Ledger<N::Direct>| {
        Instant::now() < if ledger.runs() > 10 { end } else { end + secs(30) }
    };
    let clients = (0..9).map(|client| {
        let (lockers, ledger, mut random) = (Arc::clone(&lockers), ledger.clone(), random.fork());
        Running::start(async move {
            for number in (0..).take_while(|_| goes_on(&ledger)) {
                let locker = lockers.lock()[client % 3].clone();
                Call::new(format!("call-{client}-{number}"), &locker, &ledger, random.fork()).make().await;
                sleep(ms(random.u64(..20))).await;
            }
        })
    });
    let clients = clients.collect();

    let (mut drains, mut abandoned) = (Vec::new(), Vec::new());
    while goes_on(&ledger) {
        sleep(ms(random.u64(..40))).await;
        let index = random.usize(..3);
        match random.u8(..100) {
            0..10 => ledger.delete_a_token(&mut random).await,
            10..14 => {
                // As in a rolling replacement, but the old process lives on.
                let old = std::mem::replace(&mut lockers.lock()[index], new_locker());
                let limit = ms(random.u64(..10));
                ledger.note(FAULT, format_args!("locker {index} drains for {limit:?}"));
                drains.push(Running::start(async move {
                    old.drain(limit).await;
                    old
                }));
            }
            14..17 => {
                let (name, locker) =
                    (format!("call-abandoned-{}", abandoned.len()), lockers.lock()[index].clone());
                abandoned.push(Call::new(name, &locker, &ledger, random.fork()).abandon_in_queue());
            }
            17..19 => network.deliver_late_commands(&ledger).await,
            _ => ledger.note(FAULT, network.inject_fault(&mut random)),
        }
    }
    ends(clients).await;
    network.end_faults();
    sleep(LATE).await;
    network.deliver_late_commands(&ledger).await;
    ledger.check(N::FREE_WITHIN).await;
    assert!(ledger.runs() > 10, "seed {seed}: {} runs", ledger.runs());

    drop(abandoned);
    let mut all = ends(drains).await;
    all.extend(lockers.lock().iter().cloned());
    eventually(&format!("seed {seed}: no lock to count as held or awaited"), secs(10), async || {
        [HELD, WAITING, LEADER].map(|name| recorded.sum(name, &[])) == [0.0; 3]
    })
    .await;
    for locker in &all {
        assert!(locker.inspect().held().is_empty() && locker.inspect().waiting().is_empty(), "seed {seed}");
    }
    assert_eq!(recorded.sum(RELEASES, &[]), recorded.acquisitions("acquired"), "seed {seed}");
    let by_limits: f64 =
        ["max_hold", "drained"].iter().map(|reason| recorded.sum(LOST, &[("reason", reason)])).sum();
    let others = recorded.sum(LOST, &[]) - by_limits;
    assert!(
        others <= ledger.deletions() as f64,
        "seed {seed}: {others} losses, {} deletions",
        ledger.deletions()
    );
    all
}

#[tokio::test(start_paused = true)]
async fn all_features_on_a_failing_store_exclude_each_other_and_leave_nothing() {
    for seed in 0..12 {
        let store = ScriptedStore::distant(ms(seed % 3));
        for locker in check(seed, secs(3), &store).await {
            // The clean-up of an attempt on a closed connection can last for the ttl.
            assert_eq!(locker.shutdown(secs(35)).await.unfinished(), 0, "seed {seed}");
        }
        assert!(store.memory().is_empty(), "seed {seed}");
    }
}

#[tokio::test]
async fn all_features_on_broken_connections_exclude_each_other_and_leave_nothing() {
    let redis = RedisServer::start().await;
    let network = ProxiedRedis { proxy: Proxy::to(redis.addr()).await, redis };
    let _lockers = check(1, secs(3), &network).await;
    eventually("no key", secs(5), async || network.redis.keys("*").await.is_empty()).await;
}
