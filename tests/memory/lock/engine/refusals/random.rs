//! The random scenario in paused time. `REFUSALS_SEED` is the first seed (default 0), and
//! `REFUSALS_SEEDS` is the number of seeds.

use std::panic::catch_unwind;

use fastrand::Rng;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::environment::{load_factor, number_from};
use test_support::eventually::{ms, secs};
use tower_redis_lock::store::StoreErrorKind;

use crate::scenarios::refusals::{Faults, check};

const OPS: [Op; 4] = [Op::Acquire, Op::Release, Op::HandOver, Op::CleanUp];
const HEALTHY: Act = Act::Distant(ms(1));

impl Faults for ScriptedStore {
    type Store = Self;

    fn store(&self) -> Self {
        self.clone()
    }

    async fn change(&self, random: &mut Rng) -> String {
        self.end().await;
        let closed = Act::Fail(StoreErrorKind::Connect);
        let acts = [Act::Hang, Act::LoseReply, closed, Act::Slow(ms(300)), Act::LateReply(ms(300)), HEALTHY];
        let act = random.choice(acts).unwrap();
        let (ops, act) = match random.u8(..8) {
            0 => (&OPS[..1], Act::HoldBack),
            // A backlog of the background task can delay a removal beyond its timeout.
            1 => (&OPS[1..], Act::Slow(secs(4))),
            2..4 => (&OPS[1..], act),
            4..6 => (&OPS[..], act),
            _ => (&OPS[random.usize(..4)..][..1], act),
        };
        for op in ops {
            self.always(*op, act);
        }
        format!("{act:?} for {ops:?}")
    }

    async fn end(&self) {
        for op in OPS {
            self.always(op, HEALTHY);
        }
        while self.deliver_held_back().is_some() {}
    }
}

#[test]
fn every_busy_result_has_a_reason_and_no_token_stays_under_random_faults() {
    let first = number_from("REFUSALS_SEED").unwrap_or(0);
    let count = number_from("REFUSALS_SEEDS").unwrap_or(50 * u64::from(load_factor()));
    let (mut refusals, mut failed) = (0, Vec::new());
    for seed in first..first + count {
        let result = catch_unwind(|| {
            // A new runtime ends the background tasks of the previous seed.
            let runtime =
                tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
            runtime.unwrap().block_on(async {
                let store = if seed % 2 == 0 { ScriptedStore::new() } else { ScriptedStore::with_watch() };
                check(seed, 20, &store).await
            })
        });
        match result {
            Ok(checked) => refusals += checked,
            Err(_) => failed.push(seed),
        }
    }
    assert!(failed.is_empty(), "{} of {count} seeds failed: {failed:?}", failed.len());
    assert!(refusals as u64 >= count, "only {refusals} refusals were checked");
}
