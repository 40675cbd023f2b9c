//! A retry after its tick's window leaves the next tick its punctual start.

use tower_redis_lock::{LockSettingsBuilder, OnLost};

use super::*;
use crate::jobs::skip;

/// A failure delays the instance's next run by up to 2 s.
const PUNCTUAL: Duration = secs(3);

/// One run as its work saw it. The times are arguments of [`at`].
#[derive(Clone, Copy, Debug)]
struct Seen {
    tick: Duration,
    start: Duration,
    has_finished: bool,
}

type Runs = Arc<Mutex<Vec<Seen>>>;

/// Starts an instance whose runs take `time(tick)`.
fn start(
    service: &Service,
    runs: &Runs,
    (settings, schedule): (&LockSettingsBuilder, &Schedule),
    time: impl Fn(Duration) -> Duration + Send + 'static,
) -> Running<()> {
    let builder = locker_builder(service.memory.clone(), settings.clone());
    let locker = builder.clock(service.clock.clone()).build().unwrap();
    let (runs, began) = (Arc::clone(runs), service.began);
    Running::start(locker.run_on_schedule("bills", schedule.clone(), move |run: Run| {
        let tick = run.due().duration_since(at(Duration::ZERO)).unwrap();
        let (runs, time) = (Arc::clone(&runs), time(tick));
        async move {
            let index = runs.lock().len();
            runs.lock().push(Seen { tick, start: began.1 + began.0.elapsed(), has_finished: false });
            sleep(time).await;
            runs.lock()[index].has_finished = true;
            Ok::<_, BoxError>(())
        }
    }))
}

/// Starts the run of `tick`, and stops its instance a minute later.
async fn after_stopped_run(tick: Duration, job: (&LockSettingsBuilder, &Schedule)) -> (Service, Runs) {
    let service = Service::at(tick);
    let first = start(&service, &Runs::default(), job, |_| DAY);
    sleep(MINUTE).await;
    drop(first);
    (service, Runs::default())
}

#[track_caller]
fn check_punctual(runs: &Runs, tick: Duration) {
    let runs = runs.lock();
    let first = runs.iter().find(|run| run.tick == tick);
    let is_punctual = first.is_some_and(|run| run.start < tick + PUNCTUAL && run.has_finished);
    assert!(is_punctual, "{tick:?}: {runs:#?}");
}

#[tokio::test(start_paused = true)]
async fn each_night_finishes_although_the_service_is_up_only_from_five_minutes_before_the_tick() {
    let default = LockSettings::builder;
    for settings in [default(), default().max_hold(6 * HOUR), default().max_hold(None)] {
        let job = (&settings, &nightly());
        let (service, runs) = after_stopped_run(2 * HOUR, job).await;
        for night in 1..=3 {
            service.until(night * DAY + 2 * HOUR - 5 * MINUTE).await;
            let _instance = start(&service, &runs, job, |_| 90 * MINUTE);
            service.until(night * DAY + 4 * HOUR).await;
            check_punctual(&runs, night * DAY + 2 * HOUR);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn retry_that_hangs_is_cut_so_that_its_lock_has_expired_by_the_next_tick() {
    let default = LockSettings::builder;
    let uneven = Schedule::from_fn(|after| [0, 5, 6].map(|h| at(h * HOUR)).into_iter().find(|t| *t > after));
    // A long TTL saves renewals.
    for (settings, schedule, retry, next) in [
        (default(), every(2 * HOUR), 61 * MINUTE, 2 * HOUR),
        (default().max_hold(None), every(70 * MINUTE), 65 * MINUTE, 70 * MINUTE),
        (default().ttl(10 * MINUTE), every(DAY), 13 * HOUR, DAY),
        (default().ttl(10 * MINUTE).max_hold(6 * HOUR), every(DAY), 2 * HOUR, DAY),
        (default().ttl(10 * MINUTE), uneven, 2 * HOUR, 5 * HOUR),
    ] {
        for instances in [1, 2] {
            let job = (&settings, &schedule);
            let (service, runs) = after_stopped_run(Duration::ZERO, job).await;
            service.until(retry).await;
            let time = |tick: Duration| if tick.is_zero() { 9 * DAY } else { MINUTE };
            let _instances: Vec<_> = (0..instances).map(|_| start(&service, &runs, job, time)).collect();
            service.until(next - ms(1)).await;
            assert!(runs.lock()[0].start < retry + PUNCTUAL, "{runs:?}");
            let holder = service.locker().holder(&LockKey::of_job("bills")).await.unwrap();
            assert!(holder.is_none(), "{holder:?} {runs:?}");
            skip(2 * MINUTE).await;
            check_punctual(&runs, next);
            assert_eq!(service.check_logged(&["job retry stopped"]), 1);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn step_that_a_retry_leaves_behind_is_cut_before_the_next_tick() {
    let job = (&LockSettings::builder(), &every(2 * HOUR));
    let (service, _) = after_stopped_run(Duration::ZERO, job).await;
    service.until(2 * HOUR - 4 * MINUTE).await;
    let builder = locker_builder(service.memory.clone(), LockSettings::builder());
    let locker = builder.clock(service.clock.clone()).build().unwrap();
    let step = locker.with_settings(LockSettings::builder().max_hold(2 * HOUR).build().unwrap());
    let _instance = Running::start(locker.run_on_schedule("bills", job.1.clone(), move |_| {
        let step = step.clone();
        async move {
            let key = LockKey::new("step").unwrap();
            tokio::time::timeout(secs(30), step.with_lock(&key, |_| sleep(DAY))).await.map(drop)
        }
    }));
    let is_busy = async || service.locker().holder(&LockKey::of_job("bills")).await.unwrap().is_some();
    service.until(2 * HOUR - MINUTE).await;
    assert!(is_busy().await);
    service.until(2 * HOUR - ms(1)).await;
    assert!(!is_busy().await);
}

#[tokio::test(start_paused = true)]
async fn short_retry_runs_until_one_ttl_before_the_next_tick_and_does_not_start_after_that() {
    for (before, retries) in [(11 * HOUR, true), (MINUTE, true), (secs(29), false)] {
        let job = (&LockSettings::builder(), &nightly());
        let (service, runs) = after_stopped_run(2 * HOUR, job).await;
        service.until(DAY + 2 * HOUR - before).await;
        let _instance = start(&service, &runs, job, |_| secs(20));
        service.until(DAY + 2 * HOUR + MINUTE).await;
        let of_tick = |run: &&Seen| run.tick == 2 * HOUR;
        assert_eq!(runs.lock().iter().find(of_tick).map(|run| run.has_finished), retries.then_some(true));
        check_punctual(&runs, DAY + 2 * HOUR);
    }
}

#[tokio::test(start_paused = true)]
async fn retry_within_its_window_or_of_the_last_tick_is_not_cut() {
    let settings = LockSettings::builder().ttl(10 * MINUTE).max_hold(None);
    let once = Schedule::from_fn(|after| Some(at(Duration::ZERO)).filter(|tick| *tick > after));
    for (schedule, retry) in [(every(2 * HOUR), 50 * MINUTE), (once, 7 * DAY - HOUR)] {
        let job = (&settings, &schedule);
        let (service, runs) = after_stopped_run(Duration::ZERO, job).await;
        service.until(retry).await;
        let _instance = start(&service, &runs, job, |_| 3 * HOUR);
        sleep(3 * HOUR + MINUTE).await;
        assert!(runs.lock()[0].has_finished, "{schedule:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn next_tick_does_not_overlap_with_a_retry_that_ignores_its_loss() {
    let job = (&LockSettings::builder().on_lost(OnLost::Notify).max_hold(None), &every(2 * HOUR));
    let (service, runs) = after_stopped_run(Duration::ZERO, job).await;
    service.until(110 * MINUTE).await;
    let _instances = [(); 2].map(|()| start(&service, &runs, job, |_| 20 * MINUTE));
    service.until(3 * HOUR).await;
    let minutes: Vec<_> = runs.lock().iter().map(|run| run.start.as_secs() / 60).collect();
    assert_eq!(minutes, [110, 130]);
}
