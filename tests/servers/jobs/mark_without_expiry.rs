//! A migration tool has copied the keys of a running job without their TTL.

use std::convert::Infallible;
use std::future::pending;

use test_support::doubles::logged::Logged;
use test_support::eventually::{eventually, secs, within};
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::sync::mpsc::unbounded_channel;
use tower_redis_lock::{LockKey, Schedule};

#[tokio::test]
async fn mark_without_an_expiry_is_logged_and_its_job_runs_once_it_is_deleted() {
    let (old, new, logged) = (RedisServer::start().await, RedisServer::start().await, Logged::start());
    let (sender, mut starts) = unbounded_channel();
    let start_on = |redis: &RedisServer| {
        let (sender, schedule) = (sender.clone(), Schedule::every(secs(5)).unwrap());
        Running::start(tolerant_locker(&redis.url(), "p:").run_on_schedule("bills", schedule, move |_| {
            sender.send(()).unwrap();
            pending::<Result<(), Infallible>>()
        }))
    };
    let _first = start_on(&old);
    within("the first run", secs(60), starts.recv()).await;
    for (key, _) in old.keys("p:job::bills:*").await {
        let () = new.command(&["SET", &key, &old.get(&key).await.unwrap()]).await;
    }
    let (mark, _) = new.keys("p:job::bills:[0-9]*").await.remove(0);

    let _second = start_on(&new);
    let warnings = || logged.lines_with("lock key has no expiry");
    eventually("the warning", secs(30), async || !warnings().is_empty()).await;
    let shown = tolerant_locker(&new.url(), "p:")
        .shown_key(&LockKey::without_escaping(&mark[2..]).unwrap())
        .to_string();
    assert!(warnings()[0].contains(&shown), "{shown} is not in {:?}", warnings());

    let _: i64 = new.command(&["DEL", &mark]).await;
    within("the next run", secs(60), starts.recv()).await;
}
