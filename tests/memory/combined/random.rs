//! All features together on three lockers, with cancellations, losses, drains and broken
//! connections.
//!
//! No token may be removed under running work or after cut work, unless the test has deleted it. And
//! no other token may stay for more than 2 s after the last fault. A failure shows the seed and the
//! events of the call.

use std::time::Duration;

use fastrand::Rng;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::eventually::{ms, secs};
use tokio::time::sleep;
use tower_redis_lock::store::{MemoryStore, StoreErrorKind};

use crate::scenarios::random::ledger::{FAULT, Ledger, call_of};
use crate::scenarios::random::{Network, check};

/// The lock with which the crate probes a failing store expires within this time.
const PROBE_TTL: Duration = ms(1100);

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

#[tokio::test(start_paused = true)]
async fn random_workload_on_a_failing_store_keeps_locks_exclusive_and_leaks_none() {
    for seed in 0..12 {
        let store = ScriptedStore::distant(ms(seed % 3));
        for locker in check(seed, secs(3), &store).await {
            // A shutdown waits only about 5 s for an attempt on a closed connection, so `check` has
            // already waited for the tokens of such attempts to be removed.
            assert_eq!(locker.drain(secs(35)).await.unfinished(), 0, "seed {seed}");
        }
        // A short `at_least` leaves the success of `run_once` under a second key, which is no lock.
        let mut left = store.held_keys();
        left.retain(|key| !key.as_bytes().ends_with(b":done"));
        assert!(left.is_empty(), "seed {seed}: {left:?} are left");
    }
}
