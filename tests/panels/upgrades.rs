//! Instances that do not export `tower_lock_calls_total`. Their metrics count keys, so only requests
//! with one key can be compared. `dashboards/tests/upgrades.yml` has the cases that last for hours.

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
fn old_instance_alone_shows_its_refusals() {
    let service =
        Service::default().process("a", Old, 0..13, async |turn| turn.post(turn.busy_keys(1, 10)).await);
    service.clients_saw(10, Busy).requests().assert_with_alerts(&["RequestsRefused"]);
}

#[test]
fn requests_of_old_and_new_instances_add_up() {
    let service = Service::default().process("a", Old, 0..13, one_in_ten_fails).process(
        "b",
        Current,
        0..13,
        async |turn| turn.post(turn.busy_keys(4, 10)).await,
    );
    service.clients_saw(5, Busy).requests().assert_with_alerts(&["RequestsRefused", "ErrorBudgetBurn"]);
}

#[test]
fn long_windows_keep_the_errors_of_a_replaced_instance() {
    let service = Service::default().process("a", Old, 0..10, one_in_a_hundred_fails).process(
        "b",
        Current,
        10..17,
        healthy,
    );
    service.clients_saw(100, Served).requests().assert_with_alerts(&[]);
}

#[test]
fn long_windows_keep_the_errors_of_an_instance_upgraded_in_place() {
    let service = Service::default().process("a", Old, 0..10, one_in_a_hundred_fails).process(
        "a",
        Current,
        10..17,
        healthy,
    );
    service.clients_saw(100, Served).requests().assert_with_alerts(&[]);
}

#[test]
fn outage_after_a_rollback_pages() {
    let service =
        Service::default().process("a", Current, 0..6, healthy).process("a", Old, 6..17, one_in_ten_fails);
    service.clients_saw(10, Unavailable).requests().assert_with_alerts(&["ErrorBudgetBurn"]);
}
