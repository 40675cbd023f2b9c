//! Cache fills, jobs and leaders.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

use test_support::doubles::key;
use test_support::eventually::{ms, secs};
use tokio::task::spawn_local;
use tokio::time::sleep;
use tower_redis_lock::Schedule;

use crate::clients::Seen::{self, *};
use crate::clients::give_up_after;
use crate::direct_calls::with_lock;
use crate::simulation::{Service, Turn};

#[derive(Clone, Default)]
struct Cache(Rc<RefCell<HashSet<u32>>>);

impl Cache {
    /// Twenty consecutive requests, which arrive within 57 s, read the same entry.
    async fn read(&self, turn: &Turn, fill_time: Duration, max_wait: Duration) -> Seen {
        let entry = turn.number / 20;
        let if_found = Cell::new(Nothing);
        let look_up = || {
            // Only the first lookup can be a cache hit. A later one finds another caller's value.
            let seen = if_found.replace(Skipped);
            std::future::ready(Ok::<_, Infallible>(self.0.borrow().contains(&entry).then_some(seen)))
        };
        let fill = async |_| {
            sleep(fill_time).await;
            self.0.borrow_mut().insert(entry);
            Ok(Served)
        };
        let settings = turn.locker.settings().to_builder().max_wait(max_wait).build().unwrap();
        let locker = turn.locker.with_settings(settings);
        match locker.single_flight_scoped(&key(&format!("entry:{entry}")), look_up, fill).await {
            Ok(Ok(seen)) => seen,
            Err(error) => Seen::refused(error.is_busy()),
        }
    }
}

/// Starts a job that runs every 10 s, a leader and a standby leader, all with the lock name `name`.
fn start_background_work(turn: &Turn, name: &'static str) {
    let schedule = Schedule::every(secs(10)).unwrap();
    spawn_local(turn.locker.run_on_schedule(name, schedule, async |_| Ok::<_, Infallible>(())));
    for _ in 0..2 {
        spawn_local(
            turn.locker
                .with_name(name)
                .run_as_leader(&key("leader"), |_| std::future::pending::<std::io::Result<_>>()),
        );
    }
}

#[test]
fn dashboard_counts_callers_that_time_out_during_a_slow_cache_fill_as_busy() {
    let cache = Cache::default();
    let service = Service::of(async move |turn| cache.read(&turn, secs(59), secs(1)).await);
    service.clients_saw(95, Busy).requests().assert_with_alerts(&["RequestsRefused"]);
}

#[test]
fn dashboard_counts_callers_cancelled_during_a_slow_cache_fill_as_busy() {
    let cache = Cache::default();
    let service = Service::of(async move |turn| {
        let patience = if turn.number.is_multiple_of(20) { secs(60) } else { ms(300) };
        give_up_after(patience, cache.read(&turn, secs(59), secs(1))).await
    });
    service.clients_saw(95, GaveUp).requests().assert_with_alerts(&["RequestsRefused"]);
}

#[test]
fn dashboard_counts_a_caller_once_if_it_times_out_while_another_process_fills_the_cache() {
    let cache = Cache::default();
    let service = Service::of(async move |turn| {
        if turn.number.is_multiple_of(20) {
            turn.store.rival_takes(&key(&format!("entry:{}", turn.number / 20)));
        }
        cache.read(&turn, secs(59), secs(1)).await
    });
    service.clients_saw(100, Busy).requests().assert_with_alerts(&["RequestsRefused"]);
}

#[test]
fn dashboard_counts_callers_waiting_for_a_cache_fill_as_requests_but_not_cache_hits() {
    let cache = Cache::default();
    // One acquisition a minute is slow, so a longer run would raise `TowerLockLatencyBudgetBurn`.
    let client = async move |turn: Turn| cache.read(&turn, secs(28), secs(40)).await;
    let service = Service::default().process("a", 0..13, client);
    service.clients_saw(45, Skipped).requests().assert_with_alerts(&[]);
}

#[test]
fn dashboard_does_not_count_a_skipped_run_once_job_as_busy() {
    let service = Service::of(async |turn| {
        let key = key(&format!("report:{}", turn.number / 10));
        let ran = turn.locker.run_once(&key, secs(40), async |_| Ok::<_, Infallible>(())).await;
        if ran.unwrap().unwrap() { Served } else { Skipped }
    });
    service.clients_saw(90, Skipped).requests().latency().assert_with_alerts(&[]);
}

#[test]
fn scheduled_jobs_and_leaders_do_not_lower_the_dashboards_share_of_refused_requests() {
    let service = Service::of(async |turn| {
        if turn.number == 0 {
            start_background_work(&turn, "bills");
        }
        turn.post(turn.busy_keys(1, 10)).await
    });
    service.clients_saw(10, Busy).requests().latency().assert_with_alerts(&["RequestsRefused"]);
}

#[test]
fn failing_lock_calls_fire_the_error_budget_alert_even_if_a_leader_shares_their_lock_name() {
    // The alert needs more than ten failures.
    let service = Service::default().process("a", 0..35, async |turn| {
        if turn.number == 0 {
            start_background_work(&turn, "orders");
        }
        with_lock(&turn, turn.unreachable_keys(1, 50)).await
    });
    service.clients_saw(2, Unavailable).requests().assert_with_alerts(&["ErrorBudgetBurn"]);
}

#[test]
fn dashboard_shows_acquisitions_and_availability_but_no_requests_for_a_background_worker() {
    let service = Service::of(async |turn| {
        if turn.number == 0 {
            start_background_work(&turn, "bills");
        }
        Nothing
    });
    service
        .clients_saw(100, Nothing)
        .select("bills")
        .panel("Requests, now", "", 0.0)
        .panel("Availability, whole range", "", 1.0)
        .panel("Error budget burn rate", "1h", 0.0)
        .outcome("Acquisitions by outcome", "acquired", 0.2) // a run locks its job and its tick
        .assert_with_alerts(&[]);
}
