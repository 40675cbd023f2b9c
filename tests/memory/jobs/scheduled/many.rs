//! Many jobs of one name with the same tick: the limit on their commands, and `max_concurrent`.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use test_support::doubles::key;

use super::overloaded_store::OverloadedStore;
use super::*;

const TICK: Duration = secs(2 * 3600);

fn shortly_before_the_tick() -> Service {
    Service::at(TICK - secs(10))
}

/// The jobs of one instance, whose keys are `t0`, `t1` and so on.
struct Tenants {
    locker: Locker,
    runs: Arc<Runs>,
    jobs: Vec<Running<()>>,
}

#[derive(Default)]
struct Runs {
    done: Mutex<Vec<usize>>,
    running: AtomicUsize,
    peak: AtomicUsize,
}

impl Tenants {
    fn start(locker: Locker, count: usize, schedule: &Schedule, work: Duration) -> Self {
        Self::start_with(locker, count, schedule, move || sleep(work))
    }

    fn start_with(
        locker: Locker,
        count: usize,
        schedule: &Schedule,
        work: impl Fn() -> tokio::time::Sleep + Copy + Send + 'static,
    ) -> Self {
        let runs = Arc::<Runs>::default();
        let job = |tenant| {
            let runs = Arc::clone(&runs);
            Running::start(locker.run_on_schedule_for(
                &key(&format!("t{tenant}")),
                schedule.clone(),
                move |_| {
                    let (runs, work) = (Arc::clone(&runs), work());
                    async move {
                        runs.peak.fetch_max(runs.running.fetch_add(1, SeqCst) + 1, SeqCst);
                        work.await;
                        runs.running.fetch_sub(1, SeqCst);
                        runs.done.lock().push(tenant);
                        Ok::<_, BoxError>(())
                    }
                },
            ))
        };
        Self { jobs: (0..count).map(job).collect(), locker, runs }
    }

    fn done(&self) -> Vec<usize> {
        self.runs.done.lock().clone()
    }
}

#[track_caller]
fn check_each_ran_once(instances: &[Tenants]) {
    let mut done: Vec<_> = instances.iter().flat_map(Tenants::done).collect();
    done.sort_unstable();
    assert_eq!(done.len(), instances[0].jobs.len());
    assert!(done.iter().copied().eq(0..done.len()), "{done:?}");
}

/// Sends a request every 100 ms until `end`. Each has to succeed quickly.
async fn check_requests_until(service: &Service, locker: &Locker, end: Duration) {
    while service.now() < end {
        let sent = Instant::now();
        locker.with_lock(&key("order"), async |_| ()).await.unwrap();
        assert!(sent.elapsed() < ms(500), "{:?} at {:?}", sent.elapsed(), service.now());
        sleep(ms(100)).await;
    }
}

/// Three lockers on a store that executes 1,000 commands a second.
fn slow_lockers(service: &Service) -> (OverloadedStore, [Locker; 3]) {
    let store = OverloadedStore::new(service.memory.clone(), ms(1));
    let builder = || locker_builder(store.clone(), LockSettings::builder()).clock(service.clock.clone());
    (store.clone(), [(); 3].map(|()| builder().build().unwrap()))
}

#[tokio::test(start_paused = true)]
async fn hundreds_of_simultaneous_jobs_on_a_slow_store_run_once_and_delay_no_request() {
    for work in [secs(0), secs(9)] {
        let service = shortly_before_the_tick();
        let (end, (_, lockers)) = (Instant::now() + secs(10) + work, slow_lockers(&service));
        let schedule = nightly().max_tries(1);
        let instances =
            lockers.map(|locker| Tenants::start_with(locker, 400, &schedule, move || sleep_until(end)));
        let locker = &instances[0].locker;
        let (started, mut start) = tokio::sync::mpsc::unbounded_channel();
        let work = move |_| std::future::ready(started.send(()));
        let _single =
            Running::start(locker.run_on_schedule("single", every(DAY).offset(TICK + secs(1)), work));
        check_requests_until(&service, locker, TICK + secs(2)).await;
        start.try_recv().expect("a job of another name does not wait for the tenants");
        check_requests_until(&service, locker, TICK + secs(30)).await;
        check_each_ran_once(&instances);
        assert_eq!(service.logged.lines_with("ERROR"), [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn jobs_due_during_an_outage_run_afterwards_without_delaying_requests() {
    let service = shortly_before_the_tick();
    let (store, lockers) = slow_lockers(&service);
    let instances = lockers.map(|locker| Tenants::start(locker, 300, &nightly(), secs(0)));
    service.until(TICK - secs(1)).await;
    store.refuse_for(secs(4));
    service.until(TICK + secs(4)).await;
    check_requests_until(&service, &instances[0].locker, TICK + secs(30)).await;
    check_each_ran_once(&instances);
}

#[tokio::test(start_paused = true)]
async fn dead_cluster_node_does_not_hold_up_the_jobs_on_other_nodes() {
    for schedule in [nightly(), nightly().max_concurrent(2)] {
        let service = Service::at(TICK);
        let store = OverloadedStore::new(service.memory.clone(), Duration::ZERO).with_dead_keys("dead");
        let locker =
            locker_builder(store, LockSettings::builder()).clock(service.clock.clone()).build().unwrap();
        let dead = |n| {
            Running::start(locker.run_on_schedule_for(&key(&format!("dead{n}")), schedule.clone(), fails))
        };
        let _dead: Vec<_> = (0..250).map(dead).collect();
        let healthy = [Tenants::start(locker, 250, &schedule, secs(0))];
        service.until(TICK + secs(3)).await;
        check_each_ran_once(&healthy);
    }
}

#[tokio::test(start_paused = true)]
async fn jobs_that_are_no_longer_polled_do_not_stop_the_others() {
    let service = Service::at(TICK);
    let (_, [locker, ..]) = slow_lockers(&service);
    let job = |n| Box::pin(locker.run_on_schedule_for(&key(&format!("blocked{n}")), nightly(), succeeds));
    let mut blocked: Vec<_> = (0..300).map(job).collect();
    for job in &mut blocked {
        assert!(futures_util::FutureExt::now_or_never(job).is_none());
    }
    let others = [Tenants::start(locker, 100, &nightly(), secs(0))];
    service.until(TICK + secs(5)).await;
    check_each_ran_once(&others);
}

#[tokio::test(start_paused = true)]
async fn rolling_deployment_runs_each_job_once_and_respects_max_concurrent() {
    for seed in 0..4 {
        let (service, mut random) = (shortly_before_the_tick(), fastrand::Rng::with_seed(seed));
        let start = || {
            let store = ScriptedStore::over(service.memory.clone());
            for op in [Op::Acquire, Op::HandOver, Op::Holder] {
                store.always(op, Act::Distant(ms(seed * 10)));
            }
            let locker = service.locker_on(&store, service.clock.clone());
            Tenants::start(locker, 100, &nightly().max_tries(1).max_concurrent(3), secs(2))
        };
        let mut instances = vec![start(), start(), start()];
        service.until(TICK).await;
        for old in 0..3 {
            sleep(ms(random.u64(..4000))).await;
            assert_eq!(instances[old].locker.drain(secs(5)).await.unfinished(), 0);
            sleep(secs(1)).await;
            assert!(instances[old].jobs.iter().all(Running::has_ended));
            instances.push(start());
        }
        service.until(TICK + MINUTE).await;
        check_each_ran_once(&instances);
        assert_eq!(instances.iter().map(|instance| instance.runs.peak.load(SeqCst)).max(), Some(3));
    }
}

#[tokio::test(start_paused = true)]
async fn too_low_max_concurrent_logs_missed_ticks_and_skips_different_tenants_each_night() {
    let service = shortly_before_the_tick();
    let schedule = nightly().start_within(secs(10)).max_concurrent(20);
    let tenants = [Tenants::start(service.locker(), 60, &schedule, secs(11))];
    service.until(TICK + secs(1)).await;
    assert_eq!(tenants[0].locker.inspect().held().len(), 2 * 20, "waiting jobs hold no lock");
    service.until(TICK + HOUR).await;
    assert_eq!((service.missed(), service.check_logged(&["missed a tick", "max_concurrent"])), (40.0, 40));
    service.until(3 * DAY).await;
    check_each_ran_once(&tenants);
}

#[tokio::test(start_paused = true)]
async fn instance_at_max_concurrent_does_not_count_ticks_run_elsewhere_as_missed() {
    let (service, schedule) = (shortly_before_the_tick(), nightly().start_within(MINUTE).max_concurrent(1));
    let instances = [2 * MINUTE, secs(1)].map(|work| Tenants::start(service.locker(), 20, &schedule, work));
    service.until(TICK + HOUR).await;
    check_each_ran_once(&instances);
    assert_eq!(service.missed(), 0.0);
}

#[tokio::test(start_paused = true)]
async fn jobs_waiting_for_a_held_key_do_not_count_toward_max_concurrent() {
    let service = shortly_before_the_tick();
    let (rival, mut guards) = (service.locker(), Vec::new());
    for tenant in 0..40 {
        guards.push(rival.acquire_unsupervised(&key(&format!("t{tenant}"))).await.unwrap());
    }
    let tenants = [Tenants::start(service.locker(), 50, &nightly().max_concurrent(1), secs(1))];
    service.until(TICK + secs(15)).await;
    assert_eq!(BTreeSet::from_iter(tenants[0].done()), (40..50).collect());
    drop(guards);
    service.until(TICK + 2 * MINUTE).await;
    check_each_ran_once(&tenants);
    assert_eq!(tenants[0].runs.peak.load(SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn aborted_or_panicking_job_frees_its_permit_and_max_concurrent_zero_acts_as_one() {
    let (service, schedule) = (Service::at(TICK), nightly().max_concurrent(0));
    let locker = service.locker();
    let hanging = Running::start(locker.run_on_schedule_for(&key("hangs"), schedule.clone(), hangs));
    sleep(secs(1)).await;
    let panics = async |_| -> Result<(), BoxError> { std::panic::resume_unwind(Box::new("broken")) };
    let _panicking = Running::start(locker.run_on_schedule_for(&key("panics"), schedule.clone(), panics));
    let tenants = [Tenants::start(locker, 10, &schedule, secs(1))];
    sleep(MINUTE).await;
    assert_eq!(tenants[0].done(), [0; 0]);
    drop(hanging);
    sleep(MINUTE).await;
    check_each_ran_once(&tenants);
    service.check_logged(&["ERROR", "max_concurrent is 0"]);
}

#[tokio::test(start_paused = true)]
async fn each_tenant_job_that_exhausts_max_tries_is_logged() {
    let service = shortly_before_the_tick();
    let locker = service.locker();
    let job =
        |n| Running::start(locker.run_on_schedule_for(&key(&format!("t{n}")), nightly().max_tries(2), fails));
    let _jobs: Vec<_> = (0..100).map(job).collect();
    service.until(TICK + 2 * HOUR).await;
    let lines = ["retried after a backoff", "will not be retried", "missed a tick"];
    assert_eq!(lines.map(|text| service.check_logged(&[text])), [5, 100, 100]);
}

#[tokio::test(start_paused = true)]
async fn job_success_recorded_four_minutes_in_the_future_logs_one_warning() {
    let (service, schedule) = (Service::at(secs(1)), every(secs(10)));
    let _right = service.start(&schedule, succeeds);
    sleep(secs(1)).await;
    let wrong =
        service.start_with(Clock::tokio_at(at(4 * MINUTE)), &LockKey::of_job("bills"), &schedule, succeeds);
    sleep(secs(5)).await;
    drop(wrong);
    service.until(5 * MINUTE).await;
    assert_eq!(service.check_logged(&["WARN", "tick in the future", "tick=2027-01-07T00:04:00Z"]), 1);
}

#[tokio::test(start_paused = true)]
async fn store_outage_is_logged_even_if_the_process_only_runs_jobs_with_max_concurrent() {
    let service = shortly_before_the_tick();
    let (store, [locker, ..]) = slow_lockers(&service);
    let tenants = [Tenants::start(locker, 11, &nightly().max_concurrent(10), secs(1))];
    store.refuse_for(secs(15));
    service.until(TICK + MINUTE).await;
    service.check_logged(&["ERROR", "lock store failed"]);
    check_each_ran_once(&tenants);
}

#[tokio::test(start_paused = true)]
async fn outage_does_not_make_a_busy_instance_count_jobs_finished_elsewhere_as_missed() {
    let (service, schedule) = (shortly_before_the_tick(), nightly().start_within(MINUTE).max_concurrent(1));
    let (store, [slow, fast, _]) = slow_lockers(&service);
    let slow = Tenants::start(slow, 20, &schedule, secs(50));
    let instances = [slow, Tenants::start(fast, 20, &schedule, secs(1))];
    service.until(TICK + secs(45)).await;
    store.refuse_for(secs(16));
    service.until(TICK + HOUR).await;
    check_each_ran_once(&instances);
    // The other instance cannot see the end of the long run in time.
    assert!(service.missed() <= 1.0, "{}", service.logged.text());
}
