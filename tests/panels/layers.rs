//! Requests through a `LockLayer`.

use std::convert::Infallible;
use std::num::NonZeroU8;
use std::time::Duration;

use axum::routing::any;
use http::{Method, StatusCode};
use test_support::doubles::key;
use test_support::eventually::{ms, secs};
use tokio::time::sleep;
use tower_redis_lock::{KeyError, Keys, LockLayer, OnDisconnect, OnStoreError};

use crate::clients::Seen::*;
use crate::clients::{give_up_after, handler, post};
use crate::simulation::Service;

const EIGHT: NonZeroU8 = NonZeroU8::new(8).unwrap();

#[test]
fn refusing_10_percent_of_single_key_requests_fires_the_requests_refused_alert() {
    let service = Service::of(async |turn| {
        let key = turn.busy_keys(1, 10).remove(0);
        let layer =
            LockLayer::new(turn.locker, move |_: &http::request::Parts| Ok::<_, KeyError>(key.clone()));
        post(handler(Duration::ZERO).layer(layer)).await
    });
    service.clients_saw(10, Busy).requests().latency().assert_with_alerts(&["RequestsRefused"]);
}

#[test]
fn refusing_10_percent_of_four_key_requests_fires_the_requests_refused_alert() {
    let service = Service::of(async |turn| turn.post(turn.busy_keys(4, 10)).await);
    service.clients_saw(10, Busy).requests().latency().assert_with_alerts(&["RequestsRefused"]);
}

#[test]
fn failing_2_percent_of_four_key_requests_fires_the_error_budget_alert() {
    // The alert needs more than ten failures.
    let service =
        Service::default().process("a", 0..35, async |turn| turn.post(turn.unreachable_keys(4, 50)).await);
    service.clients_saw(2, Unavailable).requests().assert_with_alerts(&["ErrorBudgetBurn"]);
}

#[test]
fn dashboard_latency_of_a_four_key_request_is_the_sum_of_its_four_waits() {
    let service = Service::of(async |turn| {
        let keys = turn.keys(4);
        let rivals: Vec<_> = keys.iter().map(|key| turn.store.rival_takes(key)).collect();
        let release_one_by_one = async {
            for (key, rival) in keys.iter().zip(&rivals) {
                sleep(ms(180)).await;
                turn.store.free_as(key, rival);
            }
        };
        tokio::join!(turn.post(keys.clone()), release_one_by_one).0
    });
    service.clients_saw(100, Served).requests().latency().assert_with_alerts(&["LatencyBudgetBurn"]);
}

#[test]
fn dashboard_counts_requests_refused_by_a_full_semaphore_as_busy() {
    let service = Service::of(async |turn| {
        let keys = turn.keys(1);
        if turn.is_one_in(10) {
            for place in keys[0].clone().at_most(EIGHT).places() {
                turn.store.rival_takes(&place);
            }
        }
        post(handler(Duration::ZERO).layer(turn.layer(keys).at_most(EIGHT))).await
    });
    service.clients_saw(10, Busy).requests().latency().assert_with_alerts(&["RequestsRefused"]);
}

#[test]
fn one_refused_request_for_a_whole_semaphore_among_100_requests_fires_no_alert() {
    let service = Service::of(async |turn| {
        let tenant = turn.keys(1).remove(0).at_most(EIGHT);
        if !turn.is_one_in(100) {
            return turn.post(vec![tenant]).await;
        }
        for place in tenant.places() {
            turn.store.rival_takes(&place);
        }
        turn.post(tenant.places()).await
    });
    service.clients_saw(1, Busy).requests().latency().assert_with_alerts(&[]);
}

#[test]
fn dashboard_counts_requests_refused_by_a_full_wait_queue_as_busy() {
    let service = Service::of(async |turn| {
        let settings = turn.locker.settings().to_builder().max_waiters(1).max_wait(secs(20));
        let key = key(&format!("order:{}", turn.number / 10));
        if turn.number.is_multiple_of(10) {
            turn.store.rival_takes(&key);
        }
        post(handler(Duration::ZERO).layer(turn.layer(vec![key]).settings(settings.build().unwrap()))).await
    });
    service.clients_saw(100, Busy).requests().assert_with_alerts(&["RequestsRefused"]);
}

#[test]
fn dashboard_counts_clients_that_disconnect_while_waiting_as_busy() {
    let service = Service::of(async |turn| give_up_after(ms(300), turn.post(turn.busy_keys(4, 10))).await);
    service.clients_saw(10, GaveUp).requests().latency().assert_with_alerts(&["RequestsRefused"]);
}

#[test]
fn dashboard_counts_fail_open_requests_during_an_outage_as_unlocked_instead_of_failed() {
    let service = Service::of(async |turn| {
        turn.fail_half_of_the_time();
        let layer = turn.layer(turn.keys(4)).on_store_error(OnStoreError::Proceed);
        post(handler(Duration::ZERO).layer(layer)).await
    });
    service.clients_saw(50, FailedOpen).requests().assert_with_alerts(&["Bypassed", "ErrorBudgetBurn"]);
}

#[test]
fn dashboard_counts_a_request_that_loses_one_of_four_locks_as_one_failure() {
    let service = Service::of(async |turn| {
        let keys = turn.keys(4);
        let delete = async {
            if turn.is_one_in(10) {
                sleep(ms(100)).await;
                turn.store.delete(&keys[0]);
            }
        };
        tokio::join!(post(handler(secs(3)).layer(turn.layer(keys.clone()))), delete).0
    });
    service.clients_saw(10, Lost).requests().assert_with_alerts(&["Lost"]);
}

#[test]
fn dashboard_shows_the_share_of_requests_whose_http_method_bypasses_the_lock() {
    let service = Service::of(async |turn| {
        let locked = if turn.is_one_in(4) { Method::PUT } else { Method::POST };
        post(handler(Duration::ZERO).layer(turn.layer(turn.keys(4)).methods([locked]))).await
    });
    service.clients_saw(25, Unlocked).requests().latency().assert_with_alerts(&[]);
}

#[test]
fn alert_fires_if_all_requests_of_a_six_key_route_start_to_bypass_the_lock() {
    let service = Service::default().process("a", 0..24, async |turn| {
        let locked = if turn.minute() < 12 { Method::POST } else { Method::PUT };
        post(handler(Duration::ZERO).layer(turn.layer(turn.keys(6)).methods([locked]))).await
    });
    service
        .clients_saw(100, Unlocked)
        .panel("Requests that ran unlocked, now", "", 1.0)
        .assert_with_alerts(&["NotLocking"]);
}

#[test]
fn backup_of_unlocked_reads_colours_no_tile_and_the_runbooks_line_excludes_it_from_the_alert() {
    let service = Service::default().process("a", 0..24, async |turn| {
        let is_read = turn.minute() >= 12 || turn.is_one_in(4);
        let key = turn.keys(1).remove(0);
        let keys =
            move || std::future::ready(if is_read { Keys::unlocked() } else { Keys::new(key.clone()) });
        post(handler(Duration::ZERO).layer(LockLayer::from_fn(turn.locker, keys).name("notes"))).await
    });
    let alerts = include_str!("../../dashboards/tower-lock.alerts.yml");
    let alert = alerts.split_once("alert: TowerLockNotLocking").unwrap().1;
    let expression = alert.split_once("expr: |\n").unwrap().1.split_once("for: ").unwrap().0;
    let other_lines = expression.split_once('\n').unwrap().1;
    let runbook = include_str!("../../dashboards/RUNBOOK.md");
    let first_line = runbook.lines().find(|line| line.contains(r#"lock!="notes""#)).unwrap();
    let alerts_without =
        |lock| format!("count({}\n{other_lines}) or vector(0)", first_line.replace("notes", lock));
    service
        .clients_saw(100, Unlocked)
        .colour_of_unlocked_tile()
        .near("alerts if this lock is excluded", &alerts_without("notes"), 0.0)
        .near("alerts if another lock is excluded", &alerts_without("carts"), 1.0)
        .assert_with_alerts(&["NotLocking"]);
}

#[test]
fn dashboard_counts_a_request_through_nested_layers_with_the_same_key_once() {
    let service = Service::of(async |turn| {
        let layer = turn.layer(turn.busy_keys(1, 10));
        post(handler(Duration::ZERO).layer::<_, Infallible>(layer.clone()).layer(layer)).await
    });
    service.clients_saw(10, Busy).requests().latency().assert_with_alerts(&["RequestsRefused"]);
}

/// The description of the tile *Requests* states this limit.
#[test]
fn dashboard_counts_a_request_through_nested_layers_with_different_keys_once_per_lock_name() {
    let service = Service::of(async |turn| {
        let inner = turn.layer(turn.busy_keys(2, 10));
        let outer = turn.layer(vec![key(&format!("cart:{}", turn.number))]).name("carts");
        post(handler(Duration::ZERO).layer::<_, Infallible>(inner).layer(outer)).await
    });
    service
        .clients_saw(10, Busy)
        .panel("Requests, now", "", 40.0 / 60.0)
        .select("orders")
        .requests()
        .latency()
        .assert_with_alerts(&["RequestsRefused"]);
}

#[test]
fn dashboard_shows_successes_and_failures_of_handlers_that_continue_after_a_disconnect() {
    let service = Service::of(async |turn| {
        let status = if turn.is_one_in(10) { StatusCode::BAD_GATEWAY } else { StatusCode::OK };
        let slow = any(async move || {
            sleep(ms(200)).await;
            status
        });
        let layer = turn.layer(turn.keys(2)).on_disconnect(OnDisconnect::RunToEnd);
        give_up_after(ms(100), post(slow.layer(layer))).await
    });
    service
        .clients_saw(100, GaveUp)
        .outcome("Handlers that outlived their client", "succeeded", 90.0)
        .outcome("Handlers that outlived their client", "failed", 10.0)
        .panel("Lock busy (409, 429), now", "", 0.0)
        .assert_with_alerts(&[]);
}
