//! Races the drop of a lock's last reference against a drain that has timed out, using the `shuttle`
//! crate.
//!
//! The locker, the lock and the background task are the real ones. The witness is the store: a thread that
//! does work first lets the background task send all that it has queued, and then reads the key.

use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use shuttle::rand::{Rng, thread_rng};
use shuttle::scheduler::{PctScheduler, RandomScheduler, Scheduler};
use shuttle::{Config, Runner, thread};
use tokio::runtime::{Builder, Runtime};
use tokio::time::sleep;

use crate::clock::Clock;
use crate::key::LockKey;
use crate::lock::{Effect, KeeperMode, Locker, Parked, Reference, Work, WorkKind};
use crate::store::MemoryStore;
use crate::sync::Mutex;

const ITERATIONS: usize = 2_000;

struct Process {
    locker: Locker,
    key: LockKey,
    runtime: Mutex<Runtime>,
}

fn chance(probability: f64) -> bool {
    thread_rng().gen_bool(probability)
}

impl Process {
    fn is_token_stored(&self) -> bool {
        self.runtime.lock().block_on(async {
            // The clock is paused, so this sleep ends when no other task can make progress.
            sleep(Duration::from_millis(1)).await;
            self.locker.holder(&self.key).await.expect("a reply").is_some()
        })
    }

    /// A task that was given a handle, and ignores a loss.
    fn task(&self, handle: Reference) {
        assert!(self.is_token_stored(), "the token was removed under a task");
        let_go(handle);
    }

    /// A response stream that is polled twice, unless its client leaves. Returns whether it was cut.
    fn stream(&self, lock: Reference, effect: Effect) -> bool {
        let scope = self.locker.scope(WorkKind::Handler, [lock.hold()]);
        let mut work = Work::declared(WorkKind::Stream, Arc::new(scope), effect, ());
        work.begin();
        let mut parked = Parked::new(work.scope().loss_signal());
        let has_ended = (0..2).all(|_| {
            parked.park();
            let poll = |()| assert!(self.is_token_stored(), "removed under a stream");
            chance(0.9) && parked.resume(&mut Context::from_waker(Waker::noop())).map(poll).is_ok()
        });
        if has_ended {
            work.end();
        }
        drop((work, parked));
        let_go(lock);
        !has_ended
    }
}

fn let_go(lock: Reference) {
    if chance(0.5) { lock.start_release() } else { drop(lock) }
}

fn race() {
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime");
    let handle = runtime.handle().clone();
    // Shuttle's threads share one thread of the system, so this applies to all of them.
    let _entered = handle.enter();
    let locker = Locker::builder(MemoryStore::new(), "p:").keeper(KeeperMode::Task).clock(Clock::tokio());
    let (locker, key) = (locker.build().expect("a locker"), LockKey::new("k").expect("valid"));
    let lock = runtime.block_on(locker.run_call(&key, locker.call_options())).expect("a free lock");
    let process = Arc::new(Process { locker, key, runtime: Mutex::new(runtime) });

    let hold = Arc::clone(lock.hold());
    let task = chance(0.5).then(|| {
        let (process, handle) = (Arc::clone(&process), Reference::of_handle(&hold));
        thread::spawn(move || process.task(handle))
    });
    let drain = thread::spawn(move || {
        for _ in 0..2 {
            if hold.delays_drain() {
                hold.stop();
            }
        }
    });
    let effect = if chance(0.5) { Effect::MayWrite } else { Effect::Harmless };
    let was_cut = process.stream(lock, effect);
    for thread in task.into_iter().chain([drain]) {
        thread.join().expect("no thread fails");
    }

    assert_eq!(process.is_token_stored(), was_cut && effect == Effect::MayWrite, "only a cut write stays");
    let report = process.runtime.lock().block_on(process.locker.drain(Duration::ZERO));
    assert_eq!((report.unfinished(), report.stopped()), (0, 0), "the lock has ended");
    assert!(!process.locker.context.engine.table.has(&process.locker.context.prefixed(&process.key)));
}

fn check(scheduler: impl Scheduler + 'static) {
    let mut config = Config::new();
    config.stack_size = 1 << 20; // a thread runs tokio's runtime
    Runner::new(scheduler, config).run(race);
}

#[test]
fn drain_removes_no_token_under_running_work_and_leaks_none_under_random_thread_schedules() {
    check(RandomScheduler::new(ITERATIONS));
}

#[test]
fn drain_removes_no_token_under_running_work_and_leaks_none_under_schedules_with_few_preemptions() {
    check(PctScheduler::new(3, ITERATIONS));
}
