//! "Moving to another Redis" in `reference/operations.md`. Each locker is an instance.

use std::future::{pending, ready};
use std::time::{SystemTime, UNIX_EPOCH};

use test_support::eventually::{eventually, secs, within};
use test_support::lockers::{redis_locker, ttl_and_wait};
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::sync::mpsc::unbounded_channel;
use tower_redis_lock::{AcquireError, Leadership, Run, Schedule, lock_key};

use super::advice::locker;
use super::persistence::path_of;

/// The old and the new server.
async fn servers() -> (RedisServer, RedisServer) {
    let start = || RedisServer::start_from_file("repl-diskless-sync-delay 0\n", &[]);
    (start().await, start().await)
}

async fn until_info_shows(redis: &RedisServer, text: &str) {
    let is_shown = async || {
        let info = redis.try_command::<String>(&["INFO", "replication"]).await;
        info.is_ok_and(|info| info.contains(text))
    };
    eventually(text, secs(60), is_shown).await;
}

async fn replicate_and_fail_over(old: &RedisServer, new: &RedisServer) {
    new.command::<()>(&["REPLICAOF", "127.0.0.1", &old.addr().port().to_string()]).await;
    until_info_shows(old, "state=online").await;
    // Valkey reports `online` before the replica has loaded the data, and would abort the failover.
    until_info_shows(new, "master_link_status:up").await;
    old.command::<()>(&["FAILOVER", "TO", "127.0.0.1", &new.addr().port().to_string()]).await;
    until_info_shows(new, "role:master").await;
}

pub(super) fn this_second() -> SystemTime {
    UNIX_EPOCH + secs(UNIX_EPOCH.elapsed().unwrap().as_secs())
}

pub(super) fn due_at<const N: usize>(ticks: [SystemTime; N]) -> Schedule {
    let tomorrow = ticks[0] + secs(86_400);
    Schedule::from_fn(move |after| ticks.into_iter().chain([tomorrow]).find(|tick| *tick > after))
}

/// Starts an instance, and shuts it down after its first run. Returns the tick of that run.
pub(super) async fn first_tick_run_on(redis: &RedisServer, schedule: Schedule) -> SystemTime {
    let locker = locker(&redis.url());
    let (sender, mut ticks) = unbounded_channel();
    let work = move |run: Run| ready(sender.send(run.due()));
    let _job = Running::start(locker.run_on_schedule("bills", schedule, work));
    let tick = within("a run", secs(60), ticks.recv()).await.unwrap();
    assert_eq!(locker.drain(secs(60)).await.unfinished(), 0);
    tick
}

#[tokio::test]
async fn changing_only_the_url_gives_two_holders_and_repeats_a_tick() {
    let (old, new) = servers().await;
    let (key, tick) = (lock_key!("order", 42).unwrap(), this_second());
    let first = locker(&old.url()).acquire_unsupervised(&key).await.unwrap();
    let second = locker(&new.url()).acquire_unsupervised(&key).await.unwrap();
    assert!(first.held().is_held() && second.held().is_held());
    for redis in [&old, &new] {
        assert_eq!(first_tick_run_on(redis, due_at([tick])).await, tick);
    }
}

#[tokio::test]
async fn after_failover_held_locks_and_finished_ticks_remain_and_only_new_instances_acquire() {
    let (old, new) = servers().await;
    let (old_instance, new_instance) = (locker(&old.url()), locker(&new.url()));
    let (held, free) = (lock_key!("order", 1).unwrap(), lock_key!("order", 2).unwrap());
    let _guard = old_instance.acquire_unsupervised(&held).await.unwrap();
    let finished = first_tick_run_on(&old, due_at([this_second()])).await;

    replicate_and_fail_over(&old, &new).await;

    assert!(new_instance.acquire_unsupervised(&held).await.unwrap_err().is_busy());
    let refusal = old_instance.acquire_unsupervised(&free).await.unwrap_err();
    assert!(matches!(refusal, AcquireError::Store(_)), "{refusal}");
    new_instance.acquire_unsupervised(&free).await.unwrap().release().await.unwrap();
    let next = this_second() + secs(3);
    assert_eq!(first_tick_run_on(&new, due_at([finished, next])).await, next);
}

#[tokio::test]
async fn old_server_grants_a_held_lock_after_its_restart_unless_it_is_configured_as_a_replica() {
    let (mut old, new) = servers().await;
    replicate_and_fail_over(&old, &new).await;
    old.restart().await;
    let key = lock_key!("order", 42).unwrap();
    let _held = locker(&new.url()).acquire_unsupervised(&key).await.unwrap();
    locker(&old.url()).acquire_unsupervised(&key).await.unwrap().release().await.unwrap();

    let replicaof = format!("replicaof 127.0.0.1 {}\n", new.addr().port());
    std::fs::write(path_of(&old, "redis.conf").await, replicaof).unwrap();
    old.restart().await;
    let refusal = locker(&old.url()).acquire_unsupervised(&lock_key!("order", 1).unwrap()).await.unwrap_err();
    assert!(matches!(refusal, AcquireError::Store(_)), "{refusal}");
}

#[tokio::test]
async fn after_failover_the_new_leader_starts_only_when_the_old_one_has_lost_its_lock() {
    let (old, new) = servers().await;
    let start_candidate = |redis: &RedisServer| {
        let locker = redis_locker(&redis.url(), "p:", ttl_and_wait(secs(6), secs(1)));
        let (sender, terms) = unbounded_channel();
        let lead = move |leader: Leadership| {
            sender.send(leader.held().clone()).unwrap();
            pending::<std::io::Result<_>>()
        };
        let key = lock_key!("outbox").unwrap();
        (Running::start(locker.run_as_leader(&key, lead)), terms)
    };
    let (_old_instance, mut old_terms) = start_candidate(&old);
    eventually("the old leader", secs(60), async || !old_terms.is_empty()).await;

    replicate_and_fail_over(&old, &new).await;

    let (_new_instance, mut new_terms) = start_candidate(&new);
    within("the new leader", secs(60), new_terms.recv()).await.unwrap();
    // On a slow machine, the old instance can have led several times before the failover.
    while let Ok(term) = old_terms.try_recv() {
        assert!(!term.is_held());
    }
}

#[tokio::test]
async fn without_replication_not_before_skips_the_tick_that_a_stopped_instance_finished() {
    let (old, new) = servers().await;
    let finished = first_tick_run_on(&old, due_at([this_second() - secs(60)])).await;
    let (moved_at, next) = (this_second(), this_second() + secs(3));
    assert_eq!(first_tick_run_on(&new, due_at([finished, next]).not_before(moved_at)).await, next);
}

#[tokio::test]
async fn replication_erases_the_new_servers_data_and_makes_the_old_one_follow_it_read_only() {
    let (old, new) = servers().await;
    old.command::<()>(&["SET", "cart:1", "milk"]).await;
    new.command::<()>(&["SET", "session:1", "ada"]).await;

    replicate_and_fail_over(&old, &new).await;

    assert_eq!(new.get("session:1").await, None);
    let refusal = old.try_command::<()>(&["SET", "cart:2", "tea"]).await.unwrap_err();
    assert_eq!(refusal.code(), Some("READONLY"));
    // An operator cleans up the server that was meant for the locks alone.
    assert_eq!(new.command::<u32>(&["DEL", "cart:1"]).await, 1);
    old.until_no_key("cart:1", secs(60)).await;
}

#[tokio::test]
async fn restart_of_a_new_server_without_persistence_erases_the_old_one_too() {
    let (old, mut new) = servers().await;
    old.command::<()>(&["SET", "cart:1", "milk"]).await;
    replicate_and_fail_over(&old, &new).await;
    assert!(old.get("cart:1").await.is_some());
    new.restart().await;
    let is_empty = async || old.try_command::<u32>(&["DBSIZE"]).await.is_ok_and(|keys| keys == 0);
    eventually("the old server to copy the empty one", secs(60), is_empty).await;
}
