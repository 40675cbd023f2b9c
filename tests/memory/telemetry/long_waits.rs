//! The log line of a call that has waited for 10 s.

use std::convert::Infallible;
use std::future::pending;
use std::num::NonZeroU8;

use futures_util::FutureExt;
use test_support::doubles::logged::Logged;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, owner, prefixed_locker_builder};
use test_support::eventually::{ms, secs};
use test_support::running::Running;
use test_support::service::{by_path, done, post, send};
use tokio::time::{sleep, timeout};
use tower::{Layer, service_fn};
use tower_redis_lock::telemetry::KeyDisplay;
use tower_redis_lock::{LockLayer, LockSettings, Locker, Schedule};

const LINE: &str = "still waiting for a lock";

fn instance(store: &ScriptedStore, name: &str) -> Locker {
    let settings = LockSettings::builder().max_wait(secs(3600)).max_hold(secs(7200));
    let builder = prefixed_locker_builder(store.clone(), "p:", settings);
    builder.owner(owner(name)).show_keys(KeyDisplay::Plain).build().unwrap()
}

/// Starts a caller of this kind, which wants the key `/k`.
fn start(kind: &'static str, locker: &Locker) -> Running<()> {
    let (locker, k) = (locker.clone(), key("/k"));
    let succeed = async |_| Ok::<_, Infallible>(());
    Running::start(async move {
        match kind {
            "layer" => {
                let service = LockLayer::new(locker, by_path).layer(service_fn(async |_| done()));
                send(&service, post("/k")).map(drop).boxed().await;
            }
            "with_lock" => locker.with_lock(&k, async |_| {}).await.unwrap(),
            "with_locks" => locker.with_locks(&[key("/a"), k, key("/z")], async |_| {}).await.unwrap(),
            "semaphore" => locker.with_lock(&k.at_most(NonZeroU8::MIN), async |_| {}).await.unwrap(),
            "guard" => drop(locker.acquire_unsupervised(&k).await.unwrap()),
            "run_once" => assert!(locker.run_once(&k, secs(60), succeed).await.unwrap().unwrap()),
            "fill" => locker.single_flight(&k, async || Ok(None), succeed).await.unwrap().unwrap(),
            _ => unreachable!("{kind}"),
        }
    })
}

#[tokio::test(start_paused = true)]
async fn call_logs_its_key_and_the_holder_after_10_s_and_then_each_minute() {
    for kind in ["layer", "with_lock", "with_locks", "semaphore", "guard", "run_once", "fill"] {
        for is_holder_local in [false, true] {
            let (store, logged) = (ScriptedStore::with_watch(), Logged::start());
            let holder = instance(&store, "pod-1");
            let guard = holder.acquire_unsupervised(&key("/k")).await.unwrap();
            let call = start(kind, &if is_holder_local { holder } else { instance(&store, "pod-2") });
            for (pause, expected) in [(9_900, 0), (1_500, 1), (58_500, 1), (1_500, 2), (60_000, 3)] {
                sleep(ms(pause)).await;
                assert_eq!(logged.lines_with(LINE).len(), expected, "{kind}: {}", logged.text());
            }
            for line in logged.lines_with(LINE) {
                assert!(["INFO", "/k", "pod-1", "wait="].iter().all(|part| line.contains(part)), "{line}");
            }
            drop(guard);
            call.end().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn call_with_several_busy_keys_logs_once_and_many_calls_are_throttled() {
    let (store, logged) = (ScriptedStore::with_watch(), Logged::start());
    let (holder, locker) = (instance(&store, "pod-1"), instance(&store, "pod-2"));
    let mut guards = Vec::new();
    for name in ["/a", "/k", "/z"] {
        guards.push(holder.acquire_unsupervised(&key(name)).await.unwrap());
    }
    let call = start("with_locks", &locker);
    for (guard, seconds) in guards.into_iter().zip([6, 6, 20]) {
        sleep(secs(seconds)).await;
        drop(guard);
    }
    call.end().await;
    let lines = logged.lines_with(LINE);
    assert!(matches!(&lines[..], [line] if line.contains("/k")), "{lines:?}");

    sleep(secs(60)).await;
    let _guard = holder.acquire_unsupervised(&key("/k")).await.unwrap();
    let _calls: Vec<_> = (0..50).map(|_| start("with_lock", &locker)).collect();
    sleep(secs(20)).await;
    let lines = logged.lines_with(LINE);
    assert!(lines.len() == 1 + 5 && lines.iter().all(|line| line.contains("pod-1")), "{lines:?}");
}

#[tokio::test(start_paused = true)]
async fn standby_leader_and_scheduled_job_log_no_long_wait() {
    let (store, logged) = (ScriptedStore::with_watch(), Logged::start());
    let (holder, locker) = (instance(&store, "pod-1"), instance(&store, "pod-2"));
    let _guard = holder.acquire_unsupervised(&key("/k")).await.unwrap();
    let leader = locker.run_as_leader(&key("/k"), |_| pending::<Result<_, Infallible>>());
    let _leader = Running::start(leader);
    let hourly = Schedule::every(secs(3600)).unwrap();
    let job = locker.run_on_schedule_for(&key("/k"), hourly, |_| pending::<Result<(), Infallible>>());
    let _job = Running::start(job);
    let has_queued_for_long = async {
        while locker.inspect().waiting().iter().all(|waiting| waiting.waited_for() < secs(12)) {
            sleep(secs(1)).await;
        }
    };
    timeout(secs(4000), has_queued_for_long).await.unwrap();
    assert_eq!(logged.lines_with(LINE), [""; 0]);
}
