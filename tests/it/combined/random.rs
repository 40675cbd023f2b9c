//! All features at once on three lockers, with cancellations and broken connections.
//!
//! No lock is lost in these runs, so exclusion holds without exception.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::routing::get;
use fastrand::Rng;
use http::Request;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tower::ServiceExt;
use tower_redis_lock::store::{LockStore, StoreErrorKind};
use tower_redis_lock::telemetry::names::{HELD, LEADER, LOST, RELEASES, WAITING};
use tower_redis_lock::{
    HeldLock, HeldLocks, LockKey, LockLayer, LockSettings, Locker, OnDisconnect, RedisStore, ReleaseMode,
};

use crate::doubles::recorded::Recorded;
use crate::doubles::scripted_store::{Act, Op, ScriptedStore};
use crate::doubles::{key, prefixed_locker_builder};
use crate::support::eventually::{eventually, ms, secs};
use crate::support::proxy::Proxy;
use crate::support::redis_server::RedisServer;
use crate::support::running::{Running, ends};

/// The work that runs on each place.
#[derive(Clone, Default)]
struct Inside {
    places: Arc<Mutex<HashMap<LockKey, usize>>>,
    overlaps: Arc<AtomicUsize>,
    runs: Arc<AtomicUsize>,
}

struct Visit(Inside, Vec<LockKey>);

impl Inside {
    async fn work(self, locks: Vec<HeldLock>, time: Duration) {
        let mut places: Vec<_> = locks.iter().map(|lock| lock.key().clone()).collect();
        places.sort();
        places.dedup();
        for place in &places {
            let others =
                *self.places.lock().entry(place.clone()).and_modify(|count| *count += 1).or_insert(1) - 1;
            self.overlaps.fetch_add(others, Ordering::Relaxed);
        }
        self.runs.fetch_add(1, Ordering::Relaxed);
        let _visit = Visit(self, places);
        sleep(time).await;
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        self.1.iter().for_each(|place| *self.0.places.lock().get_mut(place).unwrap() -= 1);
    }
}

fn any_key(random: &mut Rng) -> LockKey {
    let key = key(["a", "b"][random.usize(..2)]);
    match random.u8(..6) {
        limit @ 1..=3 => key.at_most(limit.try_into().unwrap()),
        4 => key.at_most(2.try_into().unwrap()).places().remove(1),
        _ => key,
    }
}

async fn any_call(locker: &Locker, inside: &Inside, mut random: Rng) {
    let settings = locker.settings().to_builder().max_wait(ms([0, 5, 60][random.usize(..3)]));
    let locker = locker.with_settings(settings.max_waiters([0, 2, 100][random.usize(..3)]).build().unwrap());
    let (key, time) = (any_key(&mut random), ms(random.u64(..8)));
    let work = |held| inside.clone().work(vec![held], time);
    let job = async |held| {
        work(held).await;
        Ok::<_, ()>(())
    };
    match random.u8(..10) {
        0 => drop(locker.with_lock(&key, work).await),
        1 => drop(locker.run_once(&key, ms(10), job).await),
        2 => drop(locker.single_flight(&key, async || Ok(None), job).await),
        3 => drop(timeout(ms(50), locker.run_as_leader(&key, |leader| work(leader.held().clone()))).await),
        4 => {
            if let Ok(guards) = locker.acquire_all(&[key, any_key(&mut random)]).await {
                inside.clone().work(guards.held().to_vec(), time).await;
            }
        }
        _ => {
            let mut keys = vec![key];
            keys.extend(random.bool().then(|| any_key(&mut random)));
            let layer = LockLayer::from_fn(locker.clone(), async move || keys)
                .release([ReleaseMode::BeforeResponse, ReleaseMode::Background][random.usize(..2)])
                .on_disconnect([OnDisconnect::Stop, OnDisconnect::RunToEnd][random.usize(..2)]);
            let inside = inside.clone();
            let handler = move |locks: HeldLocks| inside.work(locks.to_vec(), time);
            let app = Router::new().route("/", get(handler).route_layer(layer));
            app.oneshot(Request::new(Body::empty())).await.unwrap();
        }
    }
}

/// Runs 9 clients for `span`, and calls `fault` about every 20 ms. Returns when all locks are released.
async fn check<S: LockStore>(
    seed: u64,
    span: Duration,
    store: impl Fn() -> S,
    mut fault: impl FnMut(&mut Rng),
) {
    let (recorded, inside, end) = (Recorded::start(), Inside::default(), Instant::now() + span);
    let lockers =
        [(); 3].map(|()| prefixed_locker_builder(store(), "p:", LockSettings::builder()).build().unwrap());
    let mut random = Rng::with_seed(seed);
    let clients = lockers.iter().cycle().take(9).map(|locker| {
        let (locker, inside, mut random) = (locker.clone(), inside.clone(), random.fork());
        Running::start(async move {
            while Instant::now() < end {
                let limit = if random.u8(..3) == 0 { ms(random.u64(..12)) } else { secs(60) };
                let _cancelled = timeout(limit, any_call(&locker, &inside, random.fork())).await;
                sleep(ms(random.u64(..20))).await;
            }
        })
    });
    let clients = clients.collect();
    while Instant::now() < end {
        sleep(ms(random.u64(..40))).await;
        fault(&mut random);
    }
    ends(clients).await;
    for locker in &lockers {
        // Well before the ttl.
        assert_eq!(locker.shutdown(secs(15)).await.unfinished(), 0, "seed {seed}");
        assert!(locker.inspect().held().is_empty() && locker.inspect().waiting().is_empty(), "seed {seed}");
    }
    assert_eq!(inside.overlaps.load(Ordering::Relaxed), 0, "seed {seed}");
    assert!(inside.runs.load(Ordering::Relaxed) > 10, "seed {seed}");
    assert_eq!([HELD, WAITING, LEADER, LOST].map(|name| recorded.sum(name, &[])), [0.0; 4], "seed {seed}");
    assert_eq!(recorded.sum(RELEASES, &[]), recorded.acquisitions("acquired"), "seed {seed}");
}

#[tokio::test(start_paused = true)]
async fn all_features_on_a_failing_store_exclude_each_other_and_leave_nothing() {
    for seed in 0..12 {
        let store = ScriptedStore::distant(ms(seed % 3));
        let fault = |random: &mut Rng| {
            let op = [Op::Acquire, Op::Release, Op::HandOver, Op::CleanUp][random.usize(..4)];
            let act = match random.u8(..24) {
                0 => Act::LoseReply,
                1 => Act::Hang,
                2..8 => Act::Fail(StoreErrorKind::Connect),
                8..16 => Act::LateReply(ms(20)),
                _ => Act::Slow(ms(20)),
            };
            store.next(op, [act]);
        };
        check(seed, secs(3), || store.clone(), fault).await;
        sleep(ms(20)).await;
        assert!(store.memory().is_empty(), "seed {seed}");
    }
}

#[tokio::test]
async fn all_features_on_broken_connections_exclude_each_other_and_leave_nothing() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let fault = |random: &mut Rng| match random.u8(..8) {
        0 => proxy.close_all(),
        delay => proxy.delay_replies(ms(u64::from(delay % 3))),
    };
    check(1, secs(4), || RedisStore::new(&proxy.url()).unwrap(), fault).await;
    eventually("no key", secs(5), async || redis.keys("*").await.is_empty()).await;
}
