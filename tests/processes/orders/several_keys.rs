//! Transfers that lock two orders, alongside shipments that lock one.

use http::StatusCode;
use test_support::environment::load_factor;
use test_support::eventually::secs;
use test_support::history::check_exclusive;
use test_support::orders_process::{Orders, RunningOrders, ship_path};
use test_support::redis_server::RedisServer;
use test_support::running::{Running, ends};
use test_support::settled::check_no_orphans;

const ORDERS: usize = 4;

fn transfer_path(from: usize, to: usize, work_ms: u64) -> String {
    format!("/transfers?from={from}&to={to}&work_ms={work_ms}")
}

/// `LOAD_FACTOR=20` makes 10 000 transfers.
#[tokio::test]
async fn transfers_and_shipments_of_the_same_orders_never_overlap() {
    let redis = RedisServer::start().await;
    let instance = async || Orders::on(&redis).max_wait("30s").start().await;
    let instances: [RunningOrders; 2] = [instance().await, instance().await];
    let transfers = 500 * load_factor() as usize;
    let client = |number: usize| {
        let http = instances[number % 2].http.clone();
        Running::start(async move {
            let mut held = Vec::new();
            for turn in 0..transfers / 32 + 1 {
                let orders = [fastrand::usize(..ORDERS), fastrand::usize(..ORDERS)];
                if turn % 8 == 0 {
                    held.push(http.post(&ship_path(&orders[0].to_string(), 1)).await.shipped());
                }
                let answer = http.post(&transfer_path(orders[0], orders[1], 1)).await;
                assert_eq!(answer.status, StatusCode::OK, "{answer:?}");
                held.extend(answer.holdings());
            }
            held
        })
    };
    let start = std::time::Instant::now();
    let held: Vec<_> = ends((0..32).map(client).collect()).await.into_iter().flatten().collect();
    eprintln!("transfers: {transfers} in {:?}", start.elapsed());
    check_exclusive(&held);
    check_no_orphans(&redis, secs(30)).await;
}
