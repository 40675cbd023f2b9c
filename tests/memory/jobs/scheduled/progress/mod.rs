//! The work that is due gets done, despite faults of other instances and other tenants.
//!
//! The tests compare the runs that the work itself records with the ticks of the schedule. They do
//! not rely on the metrics or on the stored records.

mod broken_instance;
mod busy_keys;
mod failing_tenants;
mod mixed_periods;
mod random;
mod store;

use std::collections::BTreeSet;
use std::ops::Range;

use test_support::doubles::key;
use test_support::environment::load_factor;

use super::overloaded_store::OverloadedStore;
use super::*;

/// How long before the first tick the instances start.
const STARTUP: Duration = secs(5);

/// Chooses the full size of a test if `LOAD_FACTOR` is above 1.
fn size<T>(usual: T, full: T) -> T {
    if load_factor() > 1 { full } else { usual }
}

/// A service with one job for each tenant. The tenants are numbered in this order: those with busy
/// keys, the other healthy ones, the recovering ones, the failing ones, the hanging ones, and the
/// frequent jobs.
#[derive(Clone, Debug)]
struct Scenario {
    healthy_instances: usize,
    /// Adds an instance on which all work fails after this time.
    broken_instance: Option<Duration>,
    /// The number of healthy tenants, including those with busy keys.
    healthy: usize,
    /// The number of keys that pass between two workers, each of which holds the key for `hold`.
    busy: usize,
    hold: Duration,
    /// The number of healthy tenants whose work fails until `recovers_after` has passed in a tick.
    recovering: usize,
    recovers_after: Duration,
    /// The number of additional healthy jobs with the same name, which are due every `short_period`.
    frequent: usize,
    short_period: Duration,
    failing: usize,
    fails_after: Duration,
    hanging: usize,
    max_hold: Option<Duration>,
    /// All work of tenants that starts in this time after the first tick fails immediately.
    database_outage: Range<Duration>,
    work: Duration,
    limit: Option<u32>,
    max_tries: Option<u32>,
    round_trip: Duration,
    /// How long the store is busy with each command.
    per_command: Duration,
    /// Must divide a day, so that the first tick is at midnight.
    period: Duration,
    window: Duration,
}

impl Default for Scenario {
    /// One instance with the schedule of the guide's recipe for tenants.
    fn default() -> Self {
        Self {
            healthy_instances: 1,
            broken_instance: None,
            healthy: 100,
            busy: 0,
            hold: secs(20),
            recovering: 0,
            recovers_after: secs(0),
            frequent: 0,
            short_period: MINUTE,
            failing: 0,
            fails_after: secs(0),
            hanging: 0,
            max_hold: None,
            database_outage: secs(0)..secs(0),
            work: secs(2),
            limit: Some(10),
            max_tries: None,
            round_trip: ms(1),
            per_command: secs(0),
            period: DAY,
            window: HOUR,
        }
    }
}

impl Scenario {
    fn tenants(&self) -> usize {
        self.healthy + self.failing + self.hanging
    }

    fn period_and_window(&self, job: usize) -> (Duration, Duration) {
        if job < self.tenants() { (self.period, self.window) } else { (self.short_period, self.short_period) }
    }

    fn schedule(&self, job: usize) -> Schedule {
        let (period, window) = self.period_and_window(job);
        let mut schedule = every(period).start_within(window).not_before(at(DAY));
        if let Some(limit) = self.limit {
            schedule = schedule.max_concurrent(limit);
        }
        if let Some(tries) = self.max_tries {
            schedule = schedule.max_tries(tries);
        }
        schedule
    }

    /// Returns how long a try takes if it starts `time` after the first tick, and its result.
    fn outcome(
        &self,
        instance: usize,
        tenant: usize,
        time: Duration,
    ) -> (Duration, Result<(), &'static str>) {
        let is_recovering = (self.healthy - self.recovering..self.healthy).contains(&tenant)
            && time.as_millis() % self.period.as_millis() < self.recovers_after.as_millis();
        match self.broken_instance {
            Some(after) if instance == self.healthy_instances => (after, Err("wrong secret")),
            _ if tenant >= self.tenants() => (self.work, Ok(())),
            _ if is_recovering => (secs(0), Err("the data has not arrived")),
            _ if self.database_outage.contains(&time) => (secs(0), Err("the database is down")),
            _ if tenant < self.healthy => (self.work, Ok(())),
            _ if tenant < self.healthy + self.failing => (self.fails_after, Err("invalid data")),
            _ => (365 * DAY, Err("no answer")),
        }
    }

    fn start(self) -> Fleet {
        let clock = Clock::tokio_at(at(DAY - STARTUP));
        let store = OverloadedStore::new(MemoryStore::with_clock(clock.clone()), self.per_command)
            .with_round_trip(self.round_trip);
        let locker = |_| {
            let settings = LockSettings::builder().max_hold(self.max_hold);
            locker_builder(store.clone(), settings).clock(clock.clone()).name("reports").build().unwrap()
        };
        let instances = self.healthy_instances + usize::from(self.broken_instance.is_some());
        let mut fleet = Fleet {
            lockers: (0..instances).map(locker).collect(),
            scenario: Arc::new(self),
            first_tick: Instant::now() + STARTUP,
            history: Arc::default(),
            tasks: Vec::new(),
            store,
        };
        for tenant in 0..fleet.scenario.tenants() + fleet.scenario.frequent {
            for instance in 0..instances {
                fleet.start_job((instance + tenant) % instances, tenant);
            }
        }
        for tenant in 0..fleet.scenario.busy {
            fleet.start_worker(tenant);
            fleet.start_worker(tenant);
        }
        fleet
    }
}

fn key_of(tenant: usize) -> LockKey {
    key(&format!("t{tenant}"))
}

#[derive(Default)]
struct History {
    /// Each tenant and number of a tick whose work succeeded.
    successes: BTreeSet<(usize, u32)>,
    /// The tenants for which a run or a worker is active.
    active: BTreeSet<usize>,
    overlaps: usize,
    repeats: usize,
}

/// Marks a tenant as active until the work ends or is cancelled.
struct Active(Arc<Mutex<History>>, usize);

impl Active {
    fn new(history: &Arc<Mutex<History>>, tenant: usize) -> Self {
        let is_alone = history.lock().active.insert(tenant);
        history.lock().overlaps += usize::from(!is_alone);
        Self(Arc::clone(history), tenant)
    }
}

impl Drop for Active {
    fn drop(&mut self) {
        self.0.lock().active.remove(&self.1);
    }
}

/// The running instances of a [`Scenario`].
struct Fleet {
    scenario: Arc<Scenario>,
    store: OverloadedStore,
    lockers: Vec<Locker>,
    first_tick: Instant,
    history: Arc<Mutex<History>>,
    tasks: Vec<Running<()>>,
}

impl Fleet {
    fn start_job(&mut self, instance: usize, tenant: usize) {
        let (scenario, history, first_tick) = (self.scenario.clone(), self.history.clone(), self.first_tick);
        let work = move |run: Run| {
            let (period, _) = scenario.period_and_window(tenant);
            let tick = run.due().duration_since(at(DAY)).unwrap().div_duration_f64(period) as u32;
            let (duration, result) = scenario.outcome(instance, tenant, first_tick.elapsed());
            let history = history.clone();
            async move {
                let _active = Active::new(&history, tenant);
                let is_repeat = history.lock().successes.contains(&(tenant, tick));
                history.lock().repeats += usize::from(is_repeat);
                sleep(duration).await;
                if result.is_ok() {
                    history.lock().successes.insert((tenant, tick));
                }
                result
            }
        };
        let job =
            self.lockers[instance].run_on_schedule_for(&key_of(tenant), self.scenario.schedule(tenant), work);
        self.tasks.push(Running::start(job));
    }

    /// The workers of a key share a healthy instance, because the store in memory has no wait queue
    /// that would order the waiters of several instances.
    fn start_worker(&mut self, tenant: usize) {
        let settings = LockSettings::builder().max_wait(DAY).build().unwrap();
        let locker = self.lockers[tenant % self.scenario.healthy_instances]
            .with_name("workers")
            .with_settings(settings);
        let (history, hold) = (self.history.clone(), self.scenario.hold);
        self.tasks.push(Running::start(async move {
            loop {
                let work = |_| async {
                    let _active = Active::new(&history, tenant);
                    sleep(hold).await;
                };
                locker.with_lock_scoped(&key_of(tenant), work).await.unwrap();
            }
        }));
    }

    /// Sleeps until `time` after the first tick.
    async fn until(&self, time: Duration) {
        sleep_until(self.first_tick + time).await;
    }

    /// Waits until all healthy tenants have succeeded in `tick`, or until none can succeed any
    /// more. Returns the healthy tenants without a success.
    async fn lost_in(&self, tick: u32) -> Vec<usize> {
        let Scenario { period, window, work, healthy, .. } = *self.scenario;
        self.until(period * tick).await;
        let mut lost: Vec<_> = (0..healthy).collect();
        loop {
            lost.retain(|tenant| !self.history.lock().successes.contains(&(*tenant, tick)));
            if lost.is_empty() || self.first_tick.elapsed() > period * tick + window + work {
                return lost;
            }
            sleep(secs(1)).await;
        }
    }

    /// Returns how many runs the frequent jobs have lost in their first `ticks`.
    async fn frequent_runs_lost_in(&self, ticks: u32) -> usize {
        let Scenario { frequent, short_period, work, .. } = *self.scenario;
        self.until(short_period * ticks + work).await;
        let is_counted = |(job, tick): &&(usize, u32)| *job >= self.scenario.tenants() && *tick < ticks;
        frequent * ticks as usize - self.history.lock().successes.iter().filter(is_counted).count()
    }

    /// In how many ticks each healthy tenant has succeeded.
    fn successes(&self) -> Vec<usize> {
        let successes = &self.history.lock().successes;
        (0..self.scenario.healthy)
            .map(|tenant| successes.range((tenant, 0)..(tenant + 1, 0)).count())
            .collect()
    }

    fn never_succeeded(&self) -> usize {
        self.successes().iter().filter(|count| **count == 0).count()
    }

    fn overlaps_and_repeats(&self) -> (usize, usize) {
        let history = self.history.lock();
        (history.overlaps, history.repeats)
    }

    async fn check_none_lost_in(&self, ticks: Range<u32>) {
        for tick in ticks {
            assert_eq!(self.lost_in(tick).await.len(), 0, "runs lost in tick {tick} of {:?}", self.scenario);
        }
        assert_eq!(self.overlaps_and_repeats(), (0, 0), "{:?}", self.scenario);
    }
}
