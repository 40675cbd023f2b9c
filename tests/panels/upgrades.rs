//! Instances that do not export `tower_lock_calls_total`. Their metrics count keys, so only requests
//! with one key can be compared. `tests/dashboards/rules/upgrades.yml` has the cases that last for hours.

use crate::clients::Seen::{self, *};
use crate::simulation::Version::{Current, Old};
use crate::simulation::{Service, Turn};

async fn healthy(turn: Turn) -> Seen {
    turn.post(turn.keys(1)).await
}

async fn one_in_ten_fails(turn: Turn) -> Seen {
    turn.post(turn.unreachable_keys(1, 10)).await
}

async fn one_in_a_hundred_fails(turn: Turn) -> Seen {
    turn.post(turn.unreachable_keys(1, 100)).await
}

#[test]
fn dashboard_shows_refused_requests_of_an_instance_on_an_older_version() {
    let service =
        Service::default().process("a", Old, 0..13, async |turn| turn.post(turn.busy_keys(1, 10)).await);
    service.clients_saw(10, Busy).requests().assert_with_alerts(&["RequestsRefused"]);
}

#[test]
fn dashboard_sums_requests_of_instances_on_old_and_new_versions() {
    let service = Service::default().process("a", Old, 0..13, one_in_ten_fails).process(
        "b",
        Current,
        0..13,
        async |turn| turn.post(turn.busy_keys(4, 10)).await,
    );
    service.clients_saw(5, Busy).requests().assert_with_alerts(&["RequestsRefused", "ErrorBudgetBurn"]);
}

#[test]
fn long_range_panels_still_count_errors_of_an_instance_replaced_by_a_newer_version() {
    let service = Service::default().process("a", Old, 0..10, one_in_a_hundred_fails).process(
        "b",
        Current,
        10..17,
        healthy,
    );
    service.clients_saw(100, Served).requests().assert_with_alerts(&[]);
}

#[test]
fn long_range_panels_still_count_errors_from_before_an_in_place_upgrade() {
    let service = Service::default().process("a", Old, 0..10, one_in_a_hundred_fails).process(
        "a",
        Current,
        10..17,
        healthy,
    );
    service.clients_saw(100, Served).requests().assert_with_alerts(&[]);
}

#[test]
fn outage_after_a_version_rollback_fires_the_error_budget_alert() {
    let service =
        Service::default().process("a", Current, 0..6, healthy).process("a", Old, 6..17, one_in_ten_fails);
    service.clients_saw(10, Unavailable).requests().assert_with_alerts(&["ErrorBudgetBurn"]);
}
