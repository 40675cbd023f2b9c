//! A cluster slot is migrating, and one of its two nodes answers late.

use std::collections::HashMap;

use fastrand::Rng;
use futures_util::future::join_all;
use test_support::cluster::Cluster;
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::eventually::{eventually, ms, secs};
use test_support::instances::{instance_on_this_thread, take_turn};
use test_support::lockers::{builder_on, ttl_and_wait};
use test_support::proxy::{Connection, Proxy};
use tokio::time::timeout;
use tower_redis_lock::{AcquireError, LockSettings, RedisStore};

use crate::scenarios::refusals::{Faults, check};

const SOURCE: usize = 0;
const IMPORTING: usize = 1;

struct Migration {
    cluster: Cluster,
    proxies: Vec<Proxy>,
    slow: usize,
}

impl Migration {
    async fn with_slow_node(slow: usize) -> Self {
        let cluster = Cluster::without_replicas().await;
        let proxies = join_all(cluster.nodes.iter().map(|node| Proxy::to(node.addr()))).await;
        cluster.start_moving_keys().await;
        Self { cluster, proxies, slow }
    }

    async fn check_no_lock_stays(&self) {
        for node in &self.cluster.nodes {
            let is_empty = async || node.command::<Vec<String>>(&["KEYS", "{b}*"]).await.is_empty();
            eventually("no lock to stay", secs(60), is_empty).await;
        }
    }
}

impl Faults for Migration {
    type Store = RedisStore;

    fn store(&self) -> RedisStore {
        let nodes = self.cluster.nodes.iter().zip(&self.proxies);
        let ports: HashMap<_, _> =
            nodes.map(|(node, proxy)| (node.addr().port(), proxy.addr().port())).collect();
        let url = format!("redis-cluster://{}", self.proxies[SOURCE].addr());
        RedisStore::builder(&url)
            .map_address(move |host, port| (host.to_owned(), ports[&port]))
            .build()
            .unwrap()
    }

    async fn change(&self, random: &mut Rng) -> String {
        let delay = ms(random.choice([0, 150, 150, 150, 700]).unwrap());
        self.proxies[self.slow].delay_replies(delay);
        let closes = random.u8(..16) == 0;
        if closes {
            self.proxies[self.slow].close_all();
        }
        format!("replies take {delay:?}, connections are closed: {closes}")
    }

    /// The node stays slow, which must not keep a token from being removed.
    async fn end(&self) {
        self.proxies[self.slow].delay_replies(ms(150));
    }
}

/// With the default timeouts, a starved machine gets only store errors, and no refusal to check.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn every_busy_result_has_a_reason_and_no_token_stays_while_a_slot_migrates() {
    let migration = Migration::with_slow_node(IMPORTING).await;
    let refusals = join_all((0..8).map(|seed| check(seed, 6, &migration))).await;
    assert!(refusals.iter().sum::<usize>() > 0);
    migration.check_no_lock_stays().await;
}

async fn check_locks_work(slow: usize) {
    let migration = Migration::with_slow_node(slow).await;
    let settings = ttl_and_wait(secs(600), secs(60));
    let locker = builder_on(migration.store(), "{b}", settings).build().unwrap();
    let early = locker.acquire_unsupervised(&key("early")).await.unwrap();
    migration.proxies[slow].delay_replies(ms(150));
    early.release().await.unwrap();
    let keys = [key("free"), key("twice"), key("twice"), key("limited").at_most(2.try_into().unwrap())];
    join_all(
        keys.iter().map(async |key| locker.acquire_unsupervised(key).await.unwrap().release().await.unwrap()),
    )
    .await;
    let cancelled =
        async |after| drop(timeout(ms(after), locker.acquire_unsupervised(&key(&format!("c{after}")))).await);
    join_all([1, 50, 120, 400].map(cancelled)).await;
    migration.check_no_lock_stays().await;
}

#[tokio::test]
async fn locks_are_acquired_and_released_while_the_importing_node_answers_150_ms_late() {
    check_locks_work(IMPORTING).await;
}

#[tokio::test]
async fn locks_are_acquired_and_released_while_the_migrating_node_answers_150_ms_late() {
    check_locks_work(SOURCE).await;
}

#[tokio::test]
async fn release_that_is_resent_on_a_new_connection_succeeds_while_its_slot_migrates() {
    let migration = Migration::with_slow_node(IMPORTING).await;
    let locker = builder_on(migration.store(), "{b}", ttl_and_wait(secs(600), secs(60))).build().unwrap();
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    migration.proxies[IMPORTING].hold_back("EVAL", Connection::Closes);
    guard.release().await.unwrap();
    migration.check_no_lock_stays().await;
}

/// An inconclusive timeout would be retried for three more command timeouts.
#[tokio::test]
async fn call_fails_after_one_attempt_if_the_importing_node_hangs() {
    let (mut migration, recorded) = (Migration::with_slow_node(IMPORTING).await, Recorded::start());
    let settings = LockSettings::builder().max_wait(secs(0)).command_timeout(secs(3));
    let locker = builder_on(migration.store(), "{b}", settings).build().unwrap();
    locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.unwrap();
    // Lets the last query for the slot map become too old to show that the cluster works.
    tokio::time::sleep(secs(1)).await;
    migration.cluster.nodes[IMPORTING].pause().await;
    let result = locker.acquire_unsupervised(&key("k")).await;
    assert!(matches!(&result, Err(AcquireError::Store(error)) if !error.is_outage()), "{result:?}");
    assert_eq!(recorded.sum("tower_lock_store_errors_total", &[("operation", "acquire")]), 1.0);
}

#[tokio::test]
async fn tryagain_as_the_first_reply_of_a_connection_is_no_sign_of_a_restart() {
    let (cluster, logged) = (Cluster::without_replicas().await, Logged::start());
    // The source has one of the semaphore's two places, so it refuses a script for both.
    cluster.nodes[SOURCE].rival_takes("p:{b}").await;
    cluster.start_moving_keys().await;
    let locker = instance_on_this_thread(&format!("redis-cluster://{}", cluster.nodes[SOURCE].addr()));
    take_turn(&locker, &key("{b}").at_most(2.try_into().unwrap())).await;
    let errors: String = cluster.nodes[SOURCE].command(&["INFO", "errorstats"]).await;
    assert!(errors.contains("TRYAGAIN"), "{errors}");
    assert_eq!(logged.lines_with("may have been replaced"), [""; 0]);
}
