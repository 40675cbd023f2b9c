//! A process that a cluster has never redirected, so that it knows its master only from the URL.

use std::time::Duration;

use test_support::cluster::{Cluster, KEYS};
use test_support::doubles::key;
use test_support::doubles::recorded::Recorded;
use test_support::eventually::ms;
use test_support::instances::{instance, take_turn};
use tokio::time::sleep;
use tower_redis_lock::Locker;
use tower_redis_lock::telemetry::names::STORE_DELAYED;

/// Returns an instance that has locked one key on the first master, the only host in its URL.
async fn seeded_instance(cluster: &Cluster) -> Locker {
    let locker = instance(&format!("redis-cluster://localhost:{}", cluster.nodes[0].addr().port()));
    take_turn(&locker, &key("{b}")).await;
    locker
}

async fn check_next_lock_is_delayed(locker: &Locker, recorded: &Recorded) {
    let before = recorded.sum(STORE_DELAYED, &[]);
    take_turn(locker, &key("{b}next")).await;
    assert!(recorded.sum(STORE_DELAYED, &[]) > before, "new work started immediately");
}

async fn check_empty_restart(idle: Duration) {
    let recorded = Recorded::start();
    let mut cluster = Cluster::without_replicas().await;
    cluster.until_aged().await;
    cluster.nodes[0].use_connection_ids(200).await;
    let locker = seeded_instance(&cluster).await;
    sleep(idle).await;
    cluster.nodes[0].restart().await;
    check_next_lock_is_delayed(&locker, &recorded).await;
}

#[tokio::test]
async fn restart_of_a_cluster_seed_node_with_another_announced_name_delays_new_locks() {
    check_empty_restart(Duration::ZERO).await;
}

#[tokio::test]
async fn restart_of_a_cluster_seed_node_delays_new_locks_of_an_idle_process() {
    check_empty_restart(ms(1500)).await;
}

#[tokio::test]
async fn restart_of_a_cluster_seed_node_delays_new_locks_even_if_another_master_is_used_first() {
    let recorded = Recorded::start();
    let mut cluster = Cluster::without_replicas().await;
    cluster.until_aged().await;
    let locker = seeded_instance(&cluster).await;
    cluster.nodes[0].restart().await;
    take_turn(&locker, &key("{c}")).await;
    check_next_lock_is_delayed(&locker, &recorded).await;
}

#[tokio::test]
async fn first_redirect_from_a_healthy_seed_node_is_not_treated_as_a_failover() {
    let recorded = Recorded::start();
    let cluster = Cluster::without_replicas().await;
    cluster.until_aged().await;
    let locker = seeded_instance(&cluster).await;
    for tag in KEYS {
        take_turn(&locker, &key(&format!("{{{tag}}}"))).await;
    }
    assert_eq!(recorded.sum(STORE_DELAYED, &[]), 0.0);
}
