//! Reports of a tenant: at most three at a time, across all instances.

use std::time::Instant;

use http::StatusCode;
use test_support::environment::load_factor;
use test_support::eventually::{eventually, secs};
use test_support::http::{Answer, Refusal};
use test_support::orders_process::{Orders, RunningOrders};
use test_support::redis_server::RedisServer;
use test_support::running::{Load, Running, ends};

const PLACES: usize = 3;

/// Start and end of each report, in µs.
fn times(answers: &[Answer]) -> Vec<(u64, u64)> {
    let time = |answer: &Answer| {
        let json = answer.json();
        (json["started_at_us"].as_u64().unwrap(), json["finished_at_us"].as_u64().unwrap())
    };
    answers.iter().filter(|answer| answer.status == StatusCode::OK).map(time).collect()
}

/// The highest number of reports that ran at a time.
fn most_at_once(times: &[(u64, u64)]) -> i64 {
    let ends = times.iter().map(|(_start, end)| (*end, -1));
    let mut changes: Vec<_> = times.iter().map(|(start, _end)| (*start, 1)).chain(ends).collect();
    changes.sort_unstable();
    let running = changes.iter().scan(0, |running, (_at, change)| {
        *running += change;
        Some(*running)
    });
    running.max().unwrap_or_default()
}

/// `LOAD_FACTOR=20` takes a minute. The benchmark `modes` measures how well the places are used.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn limit_of_three_is_reached_and_never_exceeded_by_200_clients_of_three_instances() {
    let redis = RedisServer::start().await;
    let mut instances = Vec::new();
    for _ in 0..3 {
        instances.push(Orders::on(&redis).max_wait("3s").start().await);
    }
    let start = |clients| {
        let load = |orders: &RunningOrders| {
            Load::start(&orders.http, clients, |_client, _round| {
                "/tenants/acme/report?work_ms=100".to_owned()
            })
        };
        instances.iter().map(load).collect::<Vec<_>>()
    };
    let loads = start(67);
    tokio::time::sleep(secs(3) * load_factor()).await;
    for orders in &instances {
        eventually("reports of each instance", secs(60), async || {
            let acquired = [("outcome", "acquired")];
            orders.metrics().await.sum("tower_lock_acquisitions_total", &acquired) >= PLACES as f64
        })
        .await;
    }
    let (mut all, mut of_each) = (Vec::new(), Vec::new());
    for load in loads {
        let answers: Vec<_> = load.stop().await.into_iter().map(Result::unwrap).collect();
        for answer in answers.iter().filter(|answer| answer.status != StatusCode::OK) {
            answer.refused(Refusal::LimitReached);
        }
        of_each.push(times(&answers).len());
        all.extend(times(&answers));
    }
    assert_eq!(most_at_once(&all), PLACES as i64);
    assert!(of_each.iter().all(|reports| *reports > 0), "{of_each:?}");
}

#[tokio::test]
async fn semaphore_capacity_held_by_a_killed_instance_is_available_again_after_the_ttl() {
    let redis = RedisServer::start().await;
    let instance = async || Orders::on(&redis).ttl("6s").max_wait("30s").start().await;
    let (mut killed, other) = (instance().await, instance().await);
    let report = |orders: &RunningOrders, work_ms: u64| {
        let (http, path) = (orders.http.clone(), format!("/tenants/acme/report?work_ms={work_ms}"));
        Running::start(async move { http.send(http::Method::POST, &path).await })
    };
    let _lost: Vec<_> = (0..PLACES).map(|_| report(&killed, 60_000)).collect();
    let places = async || redis.keys("orders:*report:acme*").await.len();
    eventually("all places to be held", secs(10), async || places().await == PLACES).await;
    killed.kill();
    let start = Instant::now();
    let waiting = (0..PLACES).map(|_| report(&other, 0)).collect();
    for answer in ends(waiting).await {
        assert_eq!(answer.unwrap().status, StatusCode::OK);
    }
    // Long before `max_wait`. Tests with paused time check the exact time.
    assert!(start.elapsed() < secs(25), "{:?}", start.elapsed());
}
