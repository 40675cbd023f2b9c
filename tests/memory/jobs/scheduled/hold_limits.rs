//! The `max_hold` and the TTL of a scheduled run.

use tower_redis_lock::{HeldLock, LockSettingsBuilder};

use super::*;
use crate::jobs::skip;

/// Starts a job whose runs take `time`. Returns the lock of each run.
fn start(
    service: &Service,
    settings: LockSettingsBuilder,
    schedule: Schedule,
    time: Duration,
) -> (Running<()>, Arc<Mutex<Vec<HeldLock>>>) {
    let locker = locker_builder(ScriptedStore::over(service.memory.clone()), settings)
        .clock(service.clock.clone())
        .build()
        .unwrap();
    let locks = Arc::<Mutex<Vec<_>>>::default();
    let shared = Arc::clone(&locks);
    let job = locker.run_on_schedule("bills", schedule, move |run: Run| {
        shared.lock().push(run.held().watch());
        async move {
            sleep(time).await;
            Ok::<_, BoxError>(())
        }
    });
    (Running::start(job), locks)
}

#[tokio::test(start_paused = true)]
async fn run_just_below_its_limit_succeeds_and_a_longer_one_is_stopped_with_a_log_line_that_names_max_hold() {
    // A long TTL saves renewals.
    let default = || LockSettings::builder().ttl(HOUR);
    let once = Schedule::from_fn(|after| Some(at(Duration::ZERO)).filter(|tick| *tick > after));
    for (settings, schedule, late, limit) in [
        (default(), every(10 * MINUTE), secs(0), HOUR),
        (default(), every(DAY), secs(0), DAY),
        (default(), every(DAY), 50 * MINUTE, DAY - 50 * MINUTE),
        (default(), every(90 * MINUTE), 50 * MINUTE, HOUR),
        (default(), every(35 * DAY), secs(0), 7 * DAY),
        (default(), once, secs(0), HOUR),
        (default().max_hold(HOUR), every(DAY), secs(0), HOUR),
        (default().max_hold(DAY), every(HOUR), secs(0), DAY),
    ] {
        for (time, is_stopped) in [(limit - secs(1), false), (limit + secs(1), true)] {
            let service = Service::at(late);
            let (_job, locks) = start(&service, settings.clone(), schedule.clone(), time);
            skip(limit + ms(500)).await;
            assert_eq!(locks.lock()[0].lost_reason().is_some(), is_stopped, "{limit:?}");
            service.check_logged(if is_stopped { &["job failed", "max_hold"] } else { &["job succeeded"] });
        }
    }
}

#[tokio::test(start_paused = true)]
async fn max_hold_of_none_lets_a_run_outlast_the_next_tick() {
    let service = Service::at(secs(0));
    let _job = start(&service, LockSettings::builder().ttl(HOUR).max_hold(None), every(HOUR), 3 * HOUR);
    skip(3 * HOUR + secs(1)).await;
    service.check_logged(&["job succeeded"]);
}

#[tokio::test(start_paused = true)]
async fn next_tick_runs_after_a_run_that_hangs_with_default_settings() {
    let service = Service::at(secs(0));
    let _instances = [(); 2].map(|()| service.start(&every(70 * MINUTE), hangs));
    service.until(72 * MINUTE).await;
    assert_eq!(service.ticks(), [secs(0), 70 * MINUTE]);
}

#[tokio::test(start_paused = true)]
async fn ttl_is_capped_only_if_it_is_the_default_and_a_retry_can_follow() {
    let default = LockSettings::builder;
    for (settings, schedule, ttl) in [
        (default(), every(secs(10)), secs(5)),
        (default(), every(DAY).start_within(secs(20)), secs(10)),
        (default().ttl(secs(60)), every(secs(10)), secs(60)),
        (default().ttl(secs(30)), every(secs(10)), secs(30)),
        (default(), every(secs(10)).max_tries(1), secs(30)),
        (default(), every(secs(2)), secs(30)),
        (default(), every(secs(10)).start_within(secs(1)), secs(30)),
    ] {
        let service = Service::at(secs(0));
        let _job = start(&service, settings, schedule.clone(), HOUR);
        sleep(ms(100)).await;
        let holder = service.locker().holder(&LockKey::of_job("bills")).await.unwrap().unwrap();
        assert_eq!(holder.remaining(), Some(ttl - ms(100)), "{schedule:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn last_try_has_the_uncapped_ttl() {
    let (service, left) = (Service::at(secs(0)), Arc::new(Mutex::new(Vec::new())));
    let shared = Arc::clone(&left);
    let work = move |run: Run| {
        shared.lock().push(run.held().remaining().as_secs() + 1);
        fails(run)
    };
    let _instances = [(); 2].map(|()| service.start(&every(secs(10)).max_tries(3), work.clone()));
    sleep(secs(9)).await;
    assert_eq!(*left.lock(), [5, 5, 30]);
}
