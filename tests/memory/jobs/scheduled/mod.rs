//! Jobs on a schedule, in paused time. `tests/processes/examples/worker.rs` has those with processes
//! and Redis.

mod crashes;
mod hold_limits;
mod keys;
mod late_retries;
mod many;
mod next_tick;
mod offsets;
mod overloaded_store;
mod progress;
mod random;
mod record;
mod telemetry;
mod ticks;
mod tries;
mod window;

use std::future::poll_fn;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;
use test_support::doubles::locker_builder;
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::eventually::{ms, secs};
use test_support::running::Running;
use tokio::time::{Instant, sleep, sleep_until};
use tower::BoxError;
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::telemetry::names::{JOB_DEADLINE, JOB_MISSED_TICKS};
use tower_redis_lock::{Clock, LockKey, LockSettings, Locker, MemoryStore, Run, Schedule};

const MINUTE: Duration = secs(60);
const HOUR: Duration = secs(3600);
const DAY: Duration = secs(24 * 3600);

/// A time on or after Thursday, 7 January 2027, counted from midnight UTC. Weekly ticks are due then too.
fn at(time: Duration) -> SystemTime {
    UNIX_EPOCH + DAY * 20_825 + time
}

fn every(period: Duration) -> Schedule {
    Schedule::every(period).unwrap()
}

/// 02:00 each day.
fn nightly() -> Schedule {
    every(DAY).offset(2 * HOUR)
}

async fn succeeds(_: Run) -> Result<(), BoxError> {
    sleep(ms(200)).await;
    Ok(())
}

async fn fails(_: Run) -> Result<(), BoxError> {
    Err("the disk is full".into())
}

async fn hangs(_: Run) -> Result<(), BoxError> {
    std::future::pending().await
}

/// One start of the work. The times are arguments of [`at`].
#[derive(Clone, Copy, Debug)]
struct Start {
    tick: Duration,
    time: Duration,
    instance: usize,
}

/// The instances of a service with the job `bills`, and what they have done.
struct Service {
    memory: MemoryStore,
    clock: Clock,
    /// When the test began, by tokio's clock and as an argument of [`at`].
    began: (Instant, Duration),
    starts: Arc<Mutex<Vec<Start>>>,
    instances: Mutex<usize>,
    logged: Logged,
    recorded: Recorded,
}

struct Instance {
    number: usize,
    /// Only this instance uses this handle, so its faults concern no other one.
    store: ScriptedStore,
    locker: Locker,
    job: Running<()>,
    blocked_until: Arc<Mutex<Instant>>,
}

impl Service {
    fn at(time: Duration) -> Self {
        let (logged, recorded, clock) = (Logged::start(), Recorded::start(), Clock::tokio_at(at(time)));
        let (memory, began) = (MemoryStore::with_clock(clock.clone()), (Instant::now(), time));
        Self { memory, clock, began, starts: Arc::default(), instances: Mutex::new(0), logged, recorded }
    }

    fn now(&self) -> Duration {
        self.began.1 + self.began.0.elapsed()
    }

    async fn until(&self, time: Duration) {
        sleep(time - self.now()).await;
    }

    fn locker(&self) -> Locker {
        self.locker_on(&ScriptedStore::over(self.memory.clone()), self.clock.clone())
    }

    fn locker_on(&self, store: &ScriptedStore, clock: Clock) -> Locker {
        locker_builder(store.clone(), LockSettings::builder()).clock(clock).name("bills").build().unwrap()
    }

    fn start<F>(&self, schedule: &Schedule, work: impl Fn(Run) -> F + Send + 'static) -> Instance
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        self.start_with(self.clock.clone(), &LockKey::of_job("bills"), schedule, work)
    }

    fn start_with<F>(
        &self,
        clock: Clock,
        key: &LockKey,
        schedule: &Schedule,
        work: impl Fn(Run) -> F + Send + 'static,
    ) -> Instance
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        let (store, number) = (ScriptedStore::over(self.memory.clone()), *self.instances.lock());
        *self.instances.lock() += 1;
        let (locker, starts, began) = (self.locker_on(&store, clock), Arc::clone(&self.starts), self.began);
        let mut job = Box::pin(locker.run_on_schedule_for(key, schedule.clone(), move |run: Run| {
            let tick = run.due().duration_since(at(Duration::ZERO)).unwrap();
            starts.lock().push(Start { tick, time: began.1 + began.0.elapsed(), instance: number });
            work(run)
        }));
        let blocked_until = Arc::new(Mutex::new(Instant::now()));
        let (until, mut block) = (Arc::clone(&blocked_until), Box::pin(sleep(Duration::ZERO)));
        let job = Running::start(poll_fn(move |cx| {
            if Instant::now() < *until.lock() {
                block.set(sleep_until(*until.lock()));
                std::task::ready!(block.as_mut().poll(cx));
            }
            job.as_mut().poll(cx)
        }));
        Instance { number, store, locker, job, blocked_until }
    }

    fn starts(&self) -> Vec<Start> {
        self.starts.lock().clone()
    }

    fn ticks(&self) -> Vec<Duration> {
        self.starts().iter().map(|start| start.tick).collect()
    }

    fn missed(&self) -> f64 {
        self.recorded.sum(JOB_MISSED_TICKS, &[])
    }

    /// The value of a gauge that is a time, as an argument of [`at`].
    fn time_in(&self, gauge: &str) -> Duration {
        let time = UNIX_EPOCH + Duration::from_secs_f64(self.recorded.sum(gauge, &[]));
        time.duration_since(at(Duration::ZERO)).unwrap()
    }

    fn has_no_deadline(&self) -> bool {
        self.recorded.text().contains(&format!("{JOB_DEADLINE}{{lock=\"bills\"}} inf"))
    }

    /// Asserts that a line of the log contains all these texts, and returns how many lines do.
    #[track_caller]
    fn check_logged(&self, texts: &[&str]) -> usize {
        let log = self.logged.text();
        let lines = log.lines().filter(|line| texts.iter().all(|text| line.contains(text))).count();
        assert!(lines > 0, "{texts:?} is not in:\n{log}");
        lines
    }
}

impl Instance {
    /// Sets what happens to all later commands of this instance.
    fn store_does(&self, act: Act) {
        for op in [Op::Acquire, Op::Renew, Op::Release, Op::HandOver, Op::CleanUp, Op::Holder] {
            self.store.always(op, act);
        }
    }

    /// As `kill -9`: the job ends, and no more commands reach the store.
    fn kill(self) {
        self.store_does(Act::Fail(StoreErrorKind::NoPermission));
    }

    /// As code that blocks the job's runtime: the job is not polled, but the background task runs.
    fn block_for(&self, time: Duration) {
        *self.blocked_until.lock() = Instant::now() + time;
    }
}
