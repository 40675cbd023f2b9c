//! All features together on three lockers, with cancellations, losses, drains and broken
//! connections.
//!
//! No token may be removed under running work or after cut work, unless the test has deleted it. And
//! no other token may stay for more than 2 s after the last fault. A failure shows the seed and the
//! events of the call.

pub(crate) mod calls;
pub(crate) mod ledger;

use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use parking_lot::Mutex;
use test_support::doubles::prefixed_locker_builder;
use test_support::doubles::recorded::Recorded;
use test_support::eventually::{eventually, ms, secs};
use test_support::running::{Running, ends};
use tokio::time::{Instant, sleep};
use tower_redis_lock::store::LockStore;
use tower_redis_lock::telemetry::names::{HELD, LEADER, LOST, RELEASES, WAITING};
use tower_redis_lock::{LockSettings, Locker};

use self::calls::Call;
use self::ledger::{FAULT, Ledger};

/// The last commands that were held back arrive this long after the last call.
pub(crate) const LATE: Duration = ms(1500);

/// A store, and the faults on the way to it.
pub(crate) trait Network {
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

/// Runs 9 clients for `span`, with a fault about every 20 ms. Returns all lockers of the run.
pub(crate) async fn check<N: Network>(seed: u64, span: Duration, network: &N) -> Vec<Locker> {
    // The seed fixes the workload, but not the history: tokens stay random, and the pauses between
    // retries derive from them. Only the crate's other pauses use the generator of the thread.
    fastrand::seed(seed);
    let (recorded, ledger) = (Recorded::start(), Ledger::new(network.direct(), seed));
    let new_locker =
        || prefixed_locker_builder(network.store(), "p:", LockSettings::builder()).build().unwrap();
    let lockers = Arc::new(Mutex::new([(); 3].map(|()| new_locker())));
    let (mut random, end) = (Rng::with_seed(seed), Instant::now() + span);
    // A busy machine gets more time, so that enough calls have run their work.
    let goes_on = move |ledger: &Ledger<N::Direct>| {
        Instant::now() < if ledger.runs() > 10 { end } else { end + secs(300) }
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
