//! Jobs with keys, and other users of those keys.

use std::num::NonZeroU8;

use test_support::doubles::key;
use tower_redis_lock::lock_key;
use tower_redis_lock::telemetry::names::JOB_LAST_SUCCESS;

use super::*;

fn tenant(number: u32) -> LockKey {
    lock_key!("report", number).unwrap()
}

#[tokio::test(start_paused = true)]
async fn each_key_runs_once_and_all_share_the_series_of_one_job() {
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
async fn gauges_show_the_key_that_is_furthest_behind_until_its_job_is_dropped() {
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
async fn second_live_job_with_one_key_is_an_error_and_a_replaced_one_is_not() {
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
async fn run_by_hand_is_skipped_during_a_run_and_possible_in_the_pause_after_a_failure() {
    let service = Service::at(2 * HOUR);
    let _instance = service.start(&nightly(), async |run| {
        sleep(secs(10)).await;
        fails(run).await
    });
    let (locker, key) = (service.locker(), LockKey::of_job("bills"));
    sleep(secs(1)).await;
    assert_eq!(locker.try_with_lock(&key, async |_| ()).await.unwrap(), None);
    sleep(MINUTE).await;
    assert_eq!(locker.try_with_lock(&key, |_| sleep(6 * MINUTE)).await.unwrap(), Some(()));
    assert_eq!(service.ticks().len(), 1, "no run begins beside the run by hand");
    sleep(secs(1)).await;
    assert_eq!(service.ticks().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn requests_that_never_leave_the_key_free_delay_a_tick_only_by_their_turns() {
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
async fn runs_of_a_key_with_a_limit_do_not_overlap() {
    let service = Service::at(Duration::ZERO);
    let limited = tenant(1).at_most(NonZeroU8::new(3).unwrap());
    let _instances =
        [(); 3].map(|()| service.start_with(service.clock.clone(), &limited, &every(secs(1)), hangs));
    sleep(secs(10)).await;
    assert_eq!(service.ticks().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn job_with_a_name_and_job_with_that_text_as_its_key_both_run() {
    let service = Service::at(2 * HOUR);
    let _named = service.start(&nightly(), succeeds);
    let _keyed = service.start_with(service.clock.clone(), &key("bills"), &nightly(), succeeds);
    sleep(secs(1)).await;
    assert_eq!(service.ticks().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn instance_leaves_the_queue_when_another_one_has_got_the_key() {
    let service = Service::at(2 * HOUR - secs(1));
    let instances = [(); 2].map(|()| service.start(&nightly(), hangs));
    service.locker().with_lock(&LockKey::of_job("bills"), |_| sleep(secs(5))).await.unwrap();
    sleep(secs(10)).await;
    assert_eq!(service.ticks().len(), 1);
    assert!(instances.iter().all(|instance| instance.locker.inspect().waiting().is_empty()));
}
