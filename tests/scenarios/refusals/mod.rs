//! Every "busy" or skipped result has a reason, although callers are cancelled or stall, and
//! commands are delayed, lost or hang. After the faults, no token stays.
//!
//! The [`Journal`] knows only what the callers and the store did, and nothing of a locker's state.

mod journal;
mod observed;

use std::time::Duration;

use fastrand::Rng;
use test_support::doubles::UnlessBusy;
use test_support::doubles::{key, owner, prefixed_locker_builder};
use test_support::eventually::{eventually, ms, secs};
use test_support::lockers::tolerant;
use test_support::running::{Running, ends};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tower_redis_lock::store::LockStore;
use tower_redis_lock::{HeldLock, LockSettings, Locker};

use self::journal::Journal;
use self::observed::Observed;

/// The hash tag selects the slot that `Cluster::start_moving_keys` moves.
const PREFIX: &str = "{b}";
/// No token expires during a test, so only its removal can free the key.
const TTL: Duration = secs(600);
const COOLDOWN: Duration = ms(300);
/// Long enough for the background task to revoke the caller's token.
const STALL: Duration = ms(2200);

/// A store, and the faults on the way to it.
pub(crate) trait Faults {
    type Store: LockStore;

    fn store(&self) -> Self::Store;
    /// Replaces the previous faults, and describes the new ones.
    async fn change(&self, random: &mut Rng) -> String;
    async fn end(&self);
}

#[derive(Clone, Copy, Debug)]
enum Method {
    WithLock {
        max_wait: Duration,
    },
    NoWait,
    /// What `run_once` does, without its wait: the work leaves a cooldown.
    RunOnce,
}

#[derive(Clone, Copy, Debug)]
enum Caller {
    Stays,
    LeavesAfter(Duration),
    StallsAfter(Duration),
}

/// Sends `bursts` of calls for one key to two lockers. Returns how many refusals were checked.
///
/// The key is free most of the time. With a busy key, any refusal would have a reason.
pub(crate) async fn check(seed: u64, bursts: usize, faults: &impl Faults) -> usize {
    // The seed fixes the workload, but not the history: tokens stay random, and the pauses between
    // retries derive from them. Only the crate's other pauses use the generator of the thread.
    fastrand::seed(seed);
    let (mut random, journal) = (Rng::with_seed(seed), Journal::new());
    let prefix = format!("{PREFIX}{seed}:");
    let lockers = [0, 1].map(|instance| {
        let store = Observed { store: faults.store(), instance, journal: journal.clone() };
        prefixed_locker_builder(store, &prefix, LockSettings::builder().ttl(TTL)).build().unwrap()
    });
    let mut calls = Vec::new();
    for _ in 0..bursts {
        journal.note(faults.change(&mut random).await);
        for _ in 0..random.u8(1..=5) {
            let instance = usize::from(random.u8(..8) == 0);
            let call = call(lockers[instance].clone(), instance, journal.clone(), random.fork());
            calls.push(Running::start(call));
            sleep(some_time(&mut random)).await;
        }
        sleep(some_time(&mut random) * 6).await;
    }
    ends(calls).await;
    faults.end().await;
    let refusals = journal.check().unwrap_or_else(|failure| panic!("seed {seed}: {failure}"));
    let reader = lockers[0].with_settings(tolerant().build().unwrap());
    let is_free = async || matches!(reader.holder(&key("k")).await, Ok(None));
    eventually(&format!("seed {seed}: no token to stay"), secs(60), is_free).await;
    refusals
}

fn some_time(random: &mut Rng) -> Duration {
    let most = random.choice([1, 5, 50, 600]).unwrap();
    ms(random.u64(..most))
}

async fn call(locker: Locker, instance: usize, journal: Journal, mut random: Rng) {
    let method = match random.u8(..6) {
        0 => Method::NoWait,
        1 => Method::RunOnce,
        _ => Method::WithLock { max_wait: ms(random.choice([0, 200, 200, 1000, 3000]).unwrap()) },
    };
    let caller = match random.u8(..8) {
        0..2 => Caller::LeavesAfter(some_time(&mut random)),
        2 => Caller::StallsAfter(some_time(&mut random)),
        _ => Caller::Stays,
    };
    let number = journal.call_began(instance, method, caller);
    let (locker, key) = (locker.with_owner(owner(&number.to_string())), key("k"));
    let duration = some_time(&mut random);
    let (is_running, work_ends) = oneshot::channel::<()>();
    let work = |held: HeldLock| {
        let journal = journal.clone();
        async move {
            let _is_running = is_running;
            sleep(duration).await;
            if matches!(method, Method::RunOnce) {
                held.hold_at_least(COOLDOWN);
            }
            journal.work_ended(number);
        }
    };
    let mut call = Box::pin(async {
        match method {
            Method::NoWait | Method::RunOnce => {
                matches!(locker.no_wait().with_lock(&key, work).await.unless_busy(), Ok(None))
            }
            Method::WithLock { max_wait } => {
                let settings = locker.settings().to_builder().max_wait(max_wait).build().unwrap();
                locker.with_settings(settings).with_lock(&key, work).await.is_err_and(|error| error.is_busy())
            }
        }
    });
    let is_busy = match caller {
        Caller::Stays => (&mut call).await,
        Caller::LeavesAfter(time) => timeout(time, &mut call).await.unwrap_or(false),
        Caller::StallsAfter(time) => match timeout(time, &mut call).await {
            Ok(is_busy) => is_busy,
            Err(_) => {
                sleep(STALL).await;
                (&mut call).await
            }
        },
    };
    // The work of `with_lock` holds the key even after its caller has left.
    drop(call);
    let _dropped = work_ends.await;
    journal.call_ended(number, is_busy);
}
