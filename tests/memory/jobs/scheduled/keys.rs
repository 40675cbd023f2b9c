//! Jobs with keys, and other users of those keys.

use std::num::NonZeroU8;

use test_support::doubles::UnlessBusy;
use test_support::doubles::key;
use tower_redis_lock::lock_key;
use tower_redis_lock::telemetry::names::JOB_LAST_SUCCESS;

use super::*;

fn tenant(number: u32) -> LockKey {
    lock_key!("report", number).unwrap()
}

#[tokio::test(start_paused = true)]
async fn job_with_50_keys_runs_once_per_key_and_adds_no_metric_series() {
    let service = Service::at(2 * HOUR);
    let start = |number| service.start_with(service.clock.clone(), &tenant(number), &nightly(), succeeds);
    let _first = start(0);
    sleep(secs(1)).await;
    let series = || service.recorded.text().lines().count();
    let of_one = series();
    let _others: Vec<_> = (0..50).chain(0..50).map(start).collect();
    sleep(secs(1)).await;
    assert_eq!((service.ticks().len(), series()), (50, of_one));
    assert_eq!(service.logged.lines_with("ERROR"), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn job_gauges_show_the_most_overdue_key_until_its_job_is_dropped() {
    let service = Service::at(HOUR);
    let healthy = service.start_with(service.clock.clone(), &tenant(1), &every(HOUR), succeeds);
    let first_day = async |run: Run| if run.due() < at(DAY) { Ok(()) } else { fails(run).await };
    let broken = service.start_with(service.clock.clone(), &tenant(2), &nightly(), first_day);
    service.until(DAY + 5 * HOUR + MINUTE).await;
    let gauges = || [JOB_LAST_SUCCESS, JOB_DEADLINE].map(|name| service.time_in(name));
    assert_eq!(gauges(), [2 * HOUR, DAY + 3 * HOUR]);
    service.check_logged(&["job failed", &format!("key={}", broken.locker.shown_key(&tenant(2)))]);
    drop(broken);
    sleep(ms(1)).await;
    assert_eq!(gauges(), [DAY + 5 * HOUR, DAY + 7 * HOUR]);
    drop(healthy);
    sleep(ms(1)).await;
    assert!(service.has_no_deadline(), "{}", service.recorded.text());
}

#[tokio::test(start_paused = true)]
async fn starting_a_job_twice_with_one_key_logs_an_error_but_replacing_it_does_not() {
    let service = Service::at(HOUR);
    let locker = service.locker();
    let start = |name: &'static str| {
        Running::start(locker.with_name(name).run_on_schedule("report", nightly(), succeeds))
    };
    let mut job = start("tenant-1");
    sleep(secs(1)).await;
    drop(std::mem::replace(&mut job, start("tenant-1")));
    sleep(secs(1)).await;
    assert_eq!(service.logged.lines_with("ERROR"), [""; 0]);
    let _second = Running::start(locker.run_on_schedule_for(&LockKey::of_job("report"), nightly(), succeeds));
    let _third = start("tenant-3");
    sleep(secs(1)).await;
    assert_eq!(service.check_logged(&["ERROR", "job started twice"]), 2);
}

#[tokio::test(start_paused = true)]
async fn manual_run_is_skipped_while_the_job_runs_but_allowed_between_retries() {
    let service = Service::at(2 * HOUR);
    let _instance = service.start(&nightly(), async |run| {
        sleep(secs(10)).await;
        fails(run).await
    });
    let (locker, key) = (service.locker(), LockKey::of_job("bills"));
    sleep(secs(1)).await;
    assert_eq!(locker.no_wait().with_lock(&key, async |_| ()).await.unless_busy().unwrap(), None);
    sleep(MINUTE).await;
    assert_eq!(
        locker.no_wait().with_lock(&key, |_| sleep(6 * MINUTE)).await.unless_busy().unwrap(),
        Some(())
    );
    assert_eq!(service.ticks().len(), 1, "no run begins beside the run by hand");
    sleep(secs(1)).await;
    assert_eq!(service.ticks().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn scheduled_job_still_runs_while_requests_keep_its_key_constantly_locked() {
    let service = Service::at(2 * HOUR - secs(1));
    let instance = service.start_with(service.clock.clone(), &tenant(1), &nightly(), succeeds);
    let settings = LockSettings::builder().max_wait(MINUTE).max_waiters(4).build().unwrap();
    let client = |_| {
        let locker = instance.locker.with_settings(settings.clone());
        Running::start(async move {
            loop {
                if locker.with_lock(&tenant(1), |_| sleep(ms(100))).await.is_err() {
                    sleep(ms(20)).await;
                }
            }
        })
    };
    let _clients: Vec<_> = (0..8).map(client).collect();
    sleep(secs(3)).await;
    assert_eq!(service.ticks(), [2 * HOUR]);
}

#[tokio::test(start_paused = true)]
async fn scheduled_runs_do_not_overlap_even_if_the_job_key_is_a_semaphore() {
    let service = Service::at(Duration::ZERO);
    let limited = tenant(1).at_most(NonZeroU8::new(3).unwrap());
    let _instances =
        [(); 3].map(|()| service.start_with(service.clock.clone(), &limited, &every(secs(1)), hangs));
    sleep(secs(10)).await;
    assert_eq!(service.ticks().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn named_job_and_keyed_job_with_the_same_text_do_not_collide() {
    let service = Service::at(2 * HOUR);
    let _named = service.start(&nightly(), succeeds);
    let _keyed = service.start_with(service.clock.clone(), &key("bills"), &nightly(), succeeds);
    sleep(secs(1)).await;
    assert_eq!(service.ticks().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn instance_stops_waiting_for_the_job_lock_once_another_instance_runs_the_job() {
    let service = Service::at(2 * HOUR - secs(1));
    let instances = [(); 2].map(|()| service.start(&nightly(), hangs));
    service.locker().with_lock(&LockKey::of_job("bills"), |_| sleep(secs(5))).await.unwrap();
    sleep(secs(10)).await;
    assert_eq!(service.ticks().len(), 1);
    assert!(instances.iter().all(|instance| instance.locker.inspect().waiting().is_empty()));
}
