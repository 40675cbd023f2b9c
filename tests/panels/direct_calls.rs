//! Calls of `Locker` in a handler, which answers 409 if the lock is busy and 503 after other errors.

use test_support::doubles::UnlessBusy;
use test_support::eventually::ms;
use test_support::guards::Guards;
use tower_redis_lock::LockKey;

use crate::clients::Seen::{self, *};
use crate::clients::give_up_after;
use crate::simulation::{Service, Turn};

pub(crate) async fn with_lock(turn: &Turn, keys: Vec<LockKey>) -> Seen {
    let result = turn.locker.with_lock(&keys[0], async |_| Served).await;
    result.unwrap_or_else(|error| Seen::refused(error.is_busy()))
}

async fn no_wait(turn: &Turn, keys: Vec<LockKey>) -> Seen {
    let result = turn.locker.no_wait().with_lock(&keys[0], async |_| Served).await.unless_busy();
    result.map_or(Unavailable, |ran| ran.unwrap_or(Skipped))
}

/// Uses the three methods that return one guard, in turn.
async fn acquire(turn: &Turn, keys: Vec<LockKey>) -> Seen {
    let result = match turn.number % 3 {
        0 => turn.locker.acquire_unsupervised(&keys[0]).await,
        1 => turn.locker.guard_within(&keys[0], ms(300)).await,
        _ => turn.locker.try_guard(&keys[0]).await,
    };
    result.map_or_else(|error| Seen::refused(error.is_busy()), |_guard| Served)
}

async fn acquire_all(turn: &Turn, keys: Vec<LockKey>) -> Seen {
    let result = turn.locker.keep_all(&keys).await;
    result.map_or_else(|error| Seen::refused(error.is_busy()), |_guards| Served)
}

#[test]
fn dashboard_counts_with_lock_on_a_held_key_as_busy() {
    let service = Service::of(async |turn| with_lock(&turn, turn.busy_keys(1, 10)).await);
    service.clients_saw(10, Busy).requests().latency().assert_with_alerts(&["RequestsRefused"]);
}

#[test]
fn dashboard_counts_with_lock_during_an_outage_as_failed() {
    let service = Service::of(async |turn| {
        turn.fail_half_of_the_time();
        with_lock(&turn, turn.keys(1)).await
    });
    service.clients_saw(50, Unavailable).requests().assert_with_alerts(&["ErrorBudgetBurn"]);
}

/// The description of the tile *Lock busy* states this limit.
#[test]
fn dashboard_counts_no_wait_on_a_held_key_as_skipped() {
    let service = Service::of(async |turn| no_wait(&turn, turn.busy_keys(1, 10)).await);
    service
        .clients_saw(10, Skipped)
        .requests()
        .latency()
        .outcome("Requests by outcome", "skipped", 2.0 / 60.0)
        .assert_with_alerts(&[]);
}

#[test]
fn dashboard_counts_no_wait_during_an_outage_as_failed() {
    let service = Service::of(async |turn| {
        turn.fail_half_of_the_time();
        no_wait(&turn, turn.keys(1)).await
    });
    service.clients_saw(50, Unavailable).requests().assert_with_alerts(&["ErrorBudgetBurn"]);
}

#[test]
fn dashboard_counts_acquire_on_a_held_key_as_busy() {
    let service = Service::of(async |turn| acquire(&turn, turn.busy_keys(1, 10)).await);
    service.clients_saw(10, Busy).requests().latency().assert_with_alerts(&["RequestsRefused"]);
}

#[test]
fn dashboard_counts_acquire_during_an_outage_as_failed() {
    let service = Service::of(async |turn| {
        turn.fail_half_of_the_time();
        acquire(&turn, turn.keys(1)).await
    });
    service.clients_saw(50, Unavailable).requests().assert_with_alerts(&["ErrorBudgetBurn"]);
}

#[test]
fn dashboard_counts_acquire_all_on_a_held_key_as_busy() {
    let service = Service::of(async |turn| acquire_all(&turn, turn.busy_keys(4, 10)).await);
    service.clients_saw(10, Busy).requests().latency().assert_with_alerts(&["RequestsRefused"]);
}

#[test]
fn dashboard_counts_acquire_all_during_an_outage_as_failed() {
    let service = Service::of(async |turn| {
        turn.fail_half_of_the_time();
        acquire_all(&turn, turn.keys(4)).await
    });
    service.clients_saw(50, Unavailable).requests().assert_with_alerts(&["ErrorBudgetBurn"]);
}

#[test]
fn dashboard_counts_a_cancelled_acquire_all_as_busy() {
    let service =
        Service::of(async |turn| give_up_after(ms(300), acquire_all(&turn, turn.busy_keys(4, 10))).await);
    service.clients_saw(10, GaveUp).requests().latency().assert_with_alerts(&["RequestsRefused"]);
}

#[test]
fn dashboard_sums_failures_of_a_layer_and_of_direct_calls_with_the_same_lock_name() {
    let service = Service::of(async |turn| {
        turn.fail_half_of_the_time();
        if turn.is_one_in(2) { turn.post(turn.keys(4)).await } else { with_lock(&turn, turn.keys(1)).await }
    });
    service.clients_saw(50, Unavailable).requests().assert_with_alerts(&["ErrorBudgetBurn"]);
}
