//! A message that advises a deletion or a change to a proxy names the manual's condition for it.

use std::convert::Infallible;
use std::future::ready;

use test_support::doubles::logged::Logged;
use test_support::eventually::{eventually, secs};
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use test_support::twemproxy::Twemproxy;
use tokio::sync::mpsc::unbounded_channel;
use tower_redis_lock::{Leadership, RedisStore, lock_key};

use super::advice::locker;
use super::moving::{due_at, this_second};

async fn first_line_with(logged: &Logged, event: &str) -> String {
    eventually(event, secs(60), async || !logged.lines_with(event).is_empty()).await;
    logged.lines_with(event).remove(0)
}

#[tokio::test]
async fn clone_that_outlives_its_leader_gets_an_error_and_a_log_line_that_say_why() {
    let (redis, logged) = (RedisServer::start().await, Logged::start());
    let (sender, mut terms) = unbounded_channel();
    let lead =
        move |leader: Leadership| ready(sender.send(leader.held().clone()).map(|()| leader.stand_by()));
    let _leader = Running::start(locker(&redis.url()).run_as_leader(&lock_key!("outbox").unwrap(), lead));
    let held = terms.recv().await.unwrap();
    eventually("the end of the term", secs(60), async || !held.is_held()).await;

    let error = held.fencing_token().await.unwrap_err().to_string();
    assert!(error.contains("lock was released before: "), "{error}");
    held.hold_at_least(std::time::Duration::from_secs(1));
    for message in [error, first_line_with(&logged, "lock released before its work has ended: ").await] {
        assert!(message.contains("a leader") && message.contains("does not keep its lock"), "{message}");
    }
}

#[tokio::test]
async fn log_lines_about_another_programs_key_say_that_it_may_hold_data() {
    let (redis, logged) = (RedisServer::start().await, Logged::start());
    redis.command::<()>(&["SET", "p:order:42", r#"{"total":90}"#]).await;
    redis.command::<()>(&["HSET", "p:job::bills:record", "total", "90"]).await;
    let locker = locker(&redis.url());
    assert!(locker.acquire_unsupervised(&lock_key!("order", 42).unwrap()).await.unwrap_err().is_busy());
    let work = |_run| ready(Ok::<_, Infallible>(()));
    let _job = Running::start(locker.run_on_schedule("bills", due_at([this_second()]), work));

    for event in ["lock key has no expiry: ", "job's record cannot be read: "] {
        let line = first_line_with(&logged, event).await;
        assert!(line.contains("program's data"), "{line}");
    }
}

#[tokio::test]
async fn limits_finding_asks_for_hash_tags_only_in_a_pool_for_the_locks() {
    let proxy = Twemproxy::start(false).await;
    let diagnosis = RedisStore::new(&proxy.url).unwrap().diagnose("p:").await;
    let finding = diagnosis.findings().iter().find(|finding| finding.topic() == "limits").unwrap();
    let advice = finding.advice().unwrap();
    assert!(advice.contains("pool or listener") && advice.contains("other clients' keys"), "{advice}");
}
