//! Services with several instances, and instances that are replaced or restarted.

use crate::clients::Seen::{self, *};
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
fn dashboard_sums_requests_of_two_instances() {
    let service =
        Service::default()
            .process("a", 0..15, one_in_ten_fails)
            .process("b", 0..15, async |turn| turn.post(turn.busy_keys(4, 10)).await);
    service.clients_saw(5, Busy).requests().assert_with_alerts(&["RequestsRefused", "ErrorBudgetBurn"]);
}

#[test]
fn long_range_panels_still_count_errors_of_a_replaced_instance() {
    let service =
        Service::default().process("a", 0..10, one_in_a_hundred_fails).process("b", 10..17, healthy);
    service.clients_saw(100, Served).requests().assert_with_alerts(&[]);
}

#[test]
fn long_range_panels_still_count_errors_from_before_a_restart() {
    let service =
        Service::default().process("a", 0..10, one_in_a_hundred_fails).process("a", 10..17, healthy);
    service.clients_saw(100, Served).requests().assert_with_alerts(&[]);
}

#[test]
fn outage_after_a_restart_fires_the_error_budget_alert() {
    let service = Service::default().process("a", 0..6, healthy).process("a", 6..17, one_in_ten_fails);
    service.clients_saw(10, Unavailable).requests().assert_with_alerts(&["ErrorBudgetBurn"]);
}
