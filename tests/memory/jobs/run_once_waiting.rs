//! `run_once` while another holder works.

use std::cell::Cell;
use std::future::pending;
use std::time::Duration;

use futures_util::future::join_all;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{ms, secs};
use tokio::time::{Instant, sleep, timeout};
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::{AcquireError, LockError, LockSettings, Locker};

const HOUR: Duration = secs(3600);

/// Work that takes `time`, and fails until it has used up its `failures`.
#[derive(Default)]
struct Job {
    time: Duration,
    failures: u32,
    runs: Cell<u32>,
}

impl Job {
    async fn call(&self, locker: &Locker, at_least: Duration) -> Result<bool, ()> {
        let work = async |_held| {
            self.runs.set(self.runs.get() + 1);
            sleep(self.time).await;
            if self.runs.get() > self.failures { Ok(()) } else { Err(()) }
        };
        locker.run_once_scoped(&key("k"), at_least, work).await.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_calls_take_over_after_each_failure_and_none_repeats_the_success() {
    // The period outlasts the work by much, by less than a poll, or not at all.
    for (time, at_least) in
        [(secs(10), HOUR), (ms(9990), secs(10)), (secs(600), secs(1)), (ms(20), ms(0)), (ms(1), ms(0))]
    {
        for failures in 0..3 {
            let (store, job) = (ScriptedStore::new(), Job { time, failures, ..Job::default() });
            let [a, b, c] = [(); 3].map(|()| locker(store.clone(), LockSettings::builder()));
            let call = async |locker| {
                let result = job.call(locker, at_least).await;
                assert!(result.is_err() || job.runs.get() > failures, "done before a success");
                result
            };
            let results = join_all([&a, &a, &b, &b, &c].map(call)).await;
            let count = |expected| results.iter().filter(|result| **result == expected).count() as u32;
            assert_eq!(
                (job.runs.get(), count(Err(())), count(Ok(true))),
                (failures + 1, failures, 1),
                "{time:?} {at_least:?}: {results:?}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn earlier_success_whose_period_has_ended_does_not_count_for_a_call_that_waits_for_a_failure() {
    let locker = locker(ScriptedStore::new(), quick());
    let slow = Job { time: secs(2), ..Job::default() };
    for _ in 0..2 {
        assert_eq!(slow.call(&locker, secs(1)).await, Ok(true));
    }
    let job = Job { time: secs(2), failures: 1, ..Job::default() };
    let results = join_all([(); 2].map(|()| job.call(&locker, secs(1)))).await;
    assert_eq!(results, [Err(()), Ok(true)]);
}

#[tokio::test(start_paused = true)]
async fn waiting_call_does_not_repeat_a_slow_run_if_a_command_at_its_end_fails() {
    for act in [Act::Hang, Act::LoseReply, Act::Fail(StoreErrorKind::Connect)] {
        let (store, job) = (ScriptedStore::new(), Job { time: secs(5), ..Job::default() });
        let [a, b] = [(); 2].map(|()| locker(store.clone(), quick()));
        let fault = async {
            sleep(secs(4)).await;
            store.next(Op::Acquire, [act]);
        };
        let (results, ()) = tokio::join!(join_all([&a, &b].map(|locker| job.call(locker, secs(1)))), fault);
        assert_eq!(results, [Ok(true), Ok(false)], "{act:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_call_survives_an_outage_shorter_than_the_ttl_and_fails_in_a_longer_one() {
    for (outage, survives) in [(secs(20), true), (secs(40), false)] {
        let store = ScriptedStore::new();
        let holder = locker(store.clone(), quick()).acquire_unsupervised(&key("k")).await.unwrap();
        let fault = async {
            sleep(secs(1)).await;
            let set = |act| [Op::Acquire, Op::Holder].map(|op| store.always(op, act));
            set(Act::Fail(StoreErrorKind::Connect));
            sleep(outage).await;
            set(Act::Do);
            holder.release().await.unwrap();
        };
        let (waiting, k) = (locker(store.clone(), LockSettings::builder()), key("k"));
        let (result, ()) = tokio::join!(waiting.run_once(&k, HOUR, async |_| Ok::<_, ()>(())), fault);
        assert_eq!(result.ok(), survives.then_some(Ok(true)));
    }
}

#[tokio::test(start_paused = true)]
async fn takeover_retries_its_read_of_the_done_key_for_a_ttl_unless_that_cannot_help() {
    use StoreErrorKind::{Connect, NoPermission};
    let never = HOUR;
    for (kind, fails_for, drain_at, expected, ends_at) in [
        (Connect, secs(20), never, "Ok(Ok(true))", 20),
        (Connect, never, never, "Err(Acquire(Store(", 30),
        (NoPermission, never, never, "Err(Acquire(Store(", 0),
        (Connect, never, secs(10), "Err(Acquire(ShuttingDown))", 10),
    ] {
        let (store, k, started) = (ScriptedStore::new(), key("k"), Instant::now());
        let holder = locker(store.clone(), quick()).acquire_unsupervised(&k).await.unwrap();
        let waiting = locker(store.clone(), LockSettings::builder());
        let faults = async {
            sleep(ms(100)).await;
            store.always(Op::Holder, Act::Fail(kind));
            holder.release().await.unwrap();
            let repair = async {
                sleep(fails_for).await;
                store.always(Op::Holder, Act::Do);
            };
            let drain = async {
                sleep(drain_at).await;
                waiting.drain(secs(60)).await
            };
            tokio::join!(repair, drain)
        };
        let result = tokio::select! {
            result = waiting.run_once(&k, HOUR, async |_| Ok::<_, ()>(())) => format!("{result:?}"),
            _ = faults => panic!("the call never ended"),
        };
        assert!(result.starts_with(expected), "{result}");
        assert_eq!(started.elapsed().as_secs(), ends_at, "{result}");
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_call_sends_no_more_commands_than_a_standby_leader() {
    for new_store in [ScriptedStore::new, ScriptedStore::with_watch] {
        let commands = async |is_leader| {
            let (store, k) = (new_store(), key("k"));
            let _holder =
                locker(store.clone(), LockSettings::builder()).acquire_unsupervised(&k).await.unwrap();
            let (locker, work) =
                (locker(store.clone(), LockSettings::builder()), pending::<Result<(), String>>);
            if is_leader {
                timeout(secs(600), locker.run_as_leader(&k, |_| pending::<Result<_, String>>()))
                    .await
                    .unwrap_err();
            } else {
                timeout(secs(600), locker.run_once(&k, HOUR, |_| work())).await.unwrap_err();
            }
            store.commands()
        };
        let (waiting, standby) = (commands(false).await, commands(true).await);
        assert!(waiting <= standby, "{waiting} and {standby}");
    }
}

#[tokio::test(start_paused = true)]
async fn drain_ends_a_waiting_call_with_an_error() {
    let (store, k, started) = (ScriptedStore::new(), key("k"), Instant::now());
    let _holder = locker(store.clone(), quick()).acquire_unsupervised(&k).await.unwrap();
    let locker = locker(store, quick());
    let drain = async {
        sleep(secs(10)).await;
        locker.drain(secs(60)).await
    };
    let (result, _) = tokio::join!(locker.run_once(&k, HOUR, async |_| Ok::<_, ()>(())), drain);
    assert!(matches!(result, Err(LockError::Acquire(AcquireError::ShuttingDown))), "{result:?}");
    assert_eq!(started.elapsed(), secs(10));
}

#[tokio::test(start_paused = true)]
async fn call_under_a_lock_on_its_own_key_fails_instead_of_waiting_for_itself() {
    let (locker, k) = (locker(ScriptedStore::new(), quick()), key("k"));
    let inner = async |_| locker.run_once_scoped(&k, HOUR, async |_| Ok::<_, ()>(())).await.map(drop);
    let result = timeout(secs(1), locker.run_once_scoped(&k, HOUR, inner)).await.unwrap();
    assert!(matches!(result, Ok(Err(LockError::Acquire(AcquireError::Contended(_))))), "{result:?}");
}
