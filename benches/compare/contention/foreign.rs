//! Locks that another program holds: the time from their release or expiry until a waiter runs.

use std::time::{Duration, Instant};

use redis::Script;
use redis::aio::MultiplexedConnection;
use tokio::time::sleep;

use crate::contenders::peers::{COMPARE_AND_DELETE, Ours, Peer};
use crate::harness::plan::Plan;
use crate::harness::report::Report;
use crate::harness::rounds::quantile;
use crate::servers::server::Server;

async fn acquire(connection: &mut MultiplexedConnection, key: &str, ttl: u64) {
    let mut set = redis::cmd("SET");
    set.arg(key).arg("foreign").arg("NX").arg("PX").arg(ttl);
    let acquired: Option<String> = set.query_async(connection).await.expect("SET");
    acquired.expect("the lock is free");
}

/// From just before the holder's compare-and-delete is sent until the waiter has the lock, in ms.
async fn release_to_run(server: &Server, ours: &Ours) -> f64 {
    let connection = &mut server.connection().await;
    let compare_and_delete = Script::new(COMPARE_AND_DELETE);
    acquire(connection, "ours:foreign", 30_000).await;
    let waiter = wait_for(ours, "foreign");
    sleep(Duration::from_millis(fastrand::u64(60..260))).await;
    let released = Instant::now();
    let _one: i64 = compare_and_delete
        .key("ours:foreign")
        .arg("foreign")
        .invoke_async(connection)
        .await
        .expect("the script");
    let ran = waiter.await.expect("the waiter gets it");
    ran.saturating_duration_since(released).as_secs_f64() * 1e3
}

/// The time from the expiry until the waiter has the lock, in ms. The TTL counts from just before the `SET` of the
/// holder was sent.
async fn expiry_to_run(server: &Server, ours: &Ours) -> f64 {
    let connection = &mut server.connection().await;
    let ttl = fastrand::u64(150..250);
    let set = Instant::now();
    acquire(connection, "ours:expiring", ttl).await;
    let ran = wait_for(ours, "expiring").await.expect("the waiter gets it");
    ran.saturating_duration_since(set + Duration::from_millis(ttl)).as_secs_f64() * 1e3
}

/// Waits for the lock and releases it. Returns when it was acquired.
fn wait_for(ours: &Ours, key: &str) -> tokio::task::JoinHandle<Instant> {
    let (ours, key) = (ours.clone(), ours.key(key));
    tokio::spawn(async move {
        let held = ours.acquire(&key).await;
        let ran = Instant::now();
        ours.release(&key, held).await;
        ran
    })
}

pub(crate) async fn measure(server: &Server, plan: &Plan, report: &mut Report) {
    let ours = Ours::new(server).await;
    let mut releases = Vec::new();
    let mut expiries = Vec::new();
    for _ in 0..plan.samples(40) {
        releases.push(release_to_run(server, &ours).await);
    }
    for _ in 0..plan.samples(24) {
        expiries.push(expiry_to_run(server, &ours).await);
    }
    println!("\na foreign holder ({} releases, {} expiries)", releases.len(), expiries.len());
    for (name, values) in [("release to run", &releases), ("expiry to run", &expiries)] {
        let at = |share| quantile(values.clone(), share);
        println!("  {name}: median {:.2} ms, p90 {:.2} ms, worst {:.2} ms", at(0.5), at(0.9), at(1.0));
    }
    report.figure("lock of another program: release to next holder, ms", quantile(releases, 0.5));
    report.figure("lock of another program: expiry to next holder, ms", quantile(expiries, 0.5));
}
