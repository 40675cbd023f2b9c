//! Waits and holds that last for many seconds, so that a scrape sees only their start or their end.

use std::ops::RangeInclusive;
use std::time::Duration;

use futures_util::future::join_all;
use test_support::doubles::key;
use test_support::eventually::{ms, secs};
use test_support::guards::Guards;
use tokio::time::sleep;

use crate::clients::Seen::{self, *};
use crate::promtool::{assert_empty, outside, panel_query};
use crate::simulation::{REQUESTS_PER_MINUTE, Service, Turn};

fn check_panel(service: &Service, title: &str, legend: &str, expected: RangeInclusive<f64>) {
    assert_empty(service, &[outside(title, &panel_query(title, legend, ".+"), expected)]);
}

/// Sends `requests` for one key together. Each holds the lock for `work`.
async fn click(turn: &Turn, requests: usize, work: Duration) -> Seen {
    let order = turn.keys(1).remove(0);
    let request = async |_| {
        let _guard = turn.locker.guard_within(&order, secs(120)).await.unwrap();
        sleep(work).await;
    };
    join_all((0..requests).map(request)).await;
    Served
}

#[test]
fn latency_tile_shows_a_wait_as_the_next_bucket_edge_up_to_66_s() {
    for (wait, shown) in
        [(700, 0.75), (9_000, 10.0), (10_002, 11.0), (20_002, 22.0), (25_000, 33.0), (90_000, 66.0)]
    {
        let service =
            Service::default().process("a", 0..2, async move |turn| click(&turn, 2, ms(wait)).await);
        check_panel(&service, "Time to get a lock (p99), now", "", shown * 0.98..=shown);
    }
}

#[test]
fn triple_click_shows_100_percent_contention_during_its_waits_and_67_afterwards() {
    for (minutes, shown) in [(2, 1.0..=1.0), (3, 0.66..=0.67)] {
        let service = Service::default().process("a", 0..minutes, async |turn| {
            let is_just_before_a_scrape = turn.number == 2 * REQUESTS_PER_MINUTE - 1;
            if is_just_before_a_scrape { click(&turn, 3, secs(5)).await } else { Nothing }
        });
        check_panel(&service, "Contention by lock", "{{lock}}", shown);
    }
}

#[test]
fn share_of_kept_locks_is_not_negative_if_locks_from_before_the_time_range_are_lost() {
    let mut service = Service::default().process("a", 0..3, async |turn| match turn.number {
        0..3 => {
            let order = key(&turn.number.to_string());
            let guard = turn.locker.acquire_unsupervised(&order).await.unwrap();
            sleep(secs(90)).await;
            turn.store.delete(&order);
            guard.release().await.unwrap_err();
            Lost
        }
        30 => click(&turn, 1, ms(5)).await,
        _ => Nothing,
    });
    check_panel(&service, "Kept to the end, whole range", "", 0.24..=0.26);
    // Without the first scrape, the range has three losses and one acquisition.
    for values in service.series.values_mut() {
        values.remove(&0);
    }
    check_panel(&service, "Kept to the end, whole range", "", 0.0..=0.0);
}
