//! What counts as an outage if callers give up early, or if their attempts fail out of order.

use futures_util::FutureExt;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker};
use test_support::eventually::{ms, secs};
use tokio::time::{advance, sleep, timeout};
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::telemetry::names::STORE_UP;
use tower_redis_lock::{AcquireError, LockSettings, Locker};

fn all_commands(store: &ScriptedStore, act: Act) {
    for op in [Op::Acquire, Op::Release, Op::CleanUp] {
        store.always(op, act);
    }
}

async fn sees_outage(locker: &Locker, name: &str, patience: u64) -> bool {
    let result = timeout(ms(patience), locker.acquire_unsupervised(&key(name))).await;
    matches!(result, Ok(Err(AcquireError::Store(error))) if error.is_outage())
}

#[tokio::test(start_paused = true)]
async fn hung_store_is_detected_as_down_within_3_s_even_if_its_only_caller_was_cancelled() {
    for patience in [1, 100, 300, 490] {
        let (store, recorded) = (ScriptedStore::new(), Recorded::start());
        all_commands(&store, Act::Hang);
        let locker = locker(store.clone(), LockSettings::builder());
        assert!(!sees_outage(&locker, "k", patience).await);
        sleep(secs(3) - ms(patience)).await;
        assert!(sees_outage(&locker, "k", patience).await, "{patience} ms");
        assert_eq!(recorded.sum(STORE_UP, &[]), 0.0);
        all_commands(&store, Act::Do);
        sleep(secs(2)).await;
        assert!(!sees_outage(&locker, "k", patience).await);
        assert_eq!(recorded.sum(STORE_UP, &[]), 1.0);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_store_is_not_marked_down_by_cancelled_callers_contention_or_process_pauses() {
    for seed in 0..20 {
        let (store, mut random) = (ScriptedStore::new(), fastrand::Rng::with_seed(seed));
        store.rival_takes(&key("0"));
        all_commands(&store, Act::Distant(ms(random.u64(1..240))));
        let locker = locker(store.clone(), LockSettings::builder());
        for _ in 0..50 {
            assert!(
                !sees_outage(&locker, &random.u8(..4).to_string(), random.u64(1..300)).await,
                "seed {seed}"
            );
            if random.u8(..8) == 0 {
                // The commands in flight time out during the pause.
                store.next(Op::CleanUp, [Act::Hang]);
                store.next(Op::Release, [Act::Hang]);
                sleep(ms(random.u64(..900))).await;
                let _ = advance(ms(random.u64(500..5000))).now_or_never();
                sleep(ms(1)).await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn first_call_sees_the_outage_although_the_attempt_of_a_later_call_fails_before_its_own() {
    for later_by in [1, 200, 300, 450] {
        let store = ScriptedStore::new();
        all_commands(&store, Act::Fail(StoreErrorKind::Connect));
        store.next(Op::Acquire, [Act::Hang]);
        let locker = locker(store, LockSettings::builder());
        let later = sleep(ms(later_by)).then(|()| sees_outage(&locker, "b", 9000));
        assert_eq!(tokio::join!(sees_outage(&locker, "a", 9000), later), (true, true), "{later_by} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn call_that_was_already_waiting_for_a_local_holder_when_the_store_failed_sees_no_outage() {
    for fails_after in [1, 200, 900] {
        let store = ScriptedStore::new();
        let locker = locker(store.clone(), LockSettings::builder());
        let holder = locker.acquire_unsupervised(&key("k")).await.unwrap();
        let fail = async {
            sleep(ms(fails_after)).await;
            all_commands(&store, Act::Fail(StoreErrorKind::Connect));
            store.always(Op::HandOver, Act::Fail(StoreErrorKind::Connect));
            drop(holder);
        };
        assert!(!tokio::join!(sees_outage(&locker, "k", 9000), fail).0, "{fails_after} ms");
    }
}
