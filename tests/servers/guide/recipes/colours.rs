//! "Blue/green deployments" in `reference/deployment.md`.

use std::cell::RefCell;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use test_support::doubles::recorded::Recorded;
use test_support::eventually::{eventually, secs, within};
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::sync::watch;
use tower::BoxError;
use tower_redis_lock::telemetry::names::{JOB_DEADLINE, LEADER};
use tower_redis_lock::{Leadership, Locker, RedisStore, Schedule, lock_key};

use super::{End, MINUTE, Work};

test_support::recipe!("reference/deployment.md", "fn run_jobs");

tokio::task_local! {
    static COLOUR: &'static str;
}

thread_local! {
    /// The colours whose leader is running.
    static LEADERS: RefCell<Vec<&'static str>> = RefCell::default();
    /// A daily tick that was due a minute before the test, and is therefore run immediately.
    static DAILY: Schedule = {
        let due = (SystemTime::now() - MINUTE).duration_since(UNIX_EPOCH).unwrap().as_secs();
        Schedule::every(secs(86_400)).unwrap().offset(secs(due % 86_400))
    };
}

fn start_jobs(jobs: &Locker) -> Result<(), BoxError> {
    let colour = COLOUR.get();
    let lead = move |leader: Leadership| async move {
        LEADERS.with_borrow_mut(|leaders| leaders.push(colour));
        leader.shutting_down().await;
        LEADERS.with_borrow_mut(|leaders| leaders.retain(|leader| *leader != colour));
        Ok::<_, BoxError>(leader.stand_by())
    };
    tokio::spawn(jobs.with_name("outbox").run_as_leader(&lock_key!("outbox")?, lead));
    tokio::spawn(jobs.run_on_schedule("bills", DAILY.with(Schedule::clone), |_run| Work::run()));
    Ok(())
}

struct Colour {
    server: Locker,
    is_active: watch::Sender<bool>,
    jobs: Running<Result<(), BoxError>>,
}

impl Colour {
    fn start(name: &'static str, redis: &RedisServer, is_active: bool) -> Self {
        let (is_active, receiver) = watch::channel(is_active);
        let (server, url) = (tolerant_locker(&redis.url(), "shop:prod:"), redis.url());
        let own = server.clone();
        let jobs = Running::start(COLOUR.scope(name, async move { run_jobs(&own, &url, receiver).await }));
        Self { server, is_active, jobs }
    }
}

/// Gives up before a leader's lock could expire: 30 s after its last renewal, at most 10 s ago.
async fn until_only_leader(colour: &str) {
    eventually(colour, secs(19), async || LEADERS.with_borrow(|leaders| *leaders == [colour])).await;
}

#[tokio::test]
async fn switch_and_rollback_hand_over_the_leader_finish_the_run_once_and_keep_the_routes_working() {
    let redis = RedisServer::start().await;
    let (blue, green) = (Colour::start("blue", &redis, true), Colour::start("green", &redis, false));
    until_only_leader("blue").await;
    Work::until_started(1).await;

    green.is_active.send_replace(true);
    blue.is_active.send_replace(false);
    until_only_leader("green").await;
    assert_eq!((Work::started(), Work::unfinished()), (1, 1));
    Work::end(End::Success);
    blue.server.with_lock(&lock_key!("order", 42).unwrap(), async |_| ()).await.unwrap();

    blue.is_active.send_replace(true);
    green.is_active.send_replace(false);
    until_only_leader("blue").await;
    for colour in [blue, green] {
        colour.server.drain(secs(20)).await;
        within("the jobs to end", secs(60), colour.jobs.end()).await.unwrap();
    }
    assert_eq!((Work::started(), Work::unfinished()), (1, 0));
    assert_eq!(redis.get("shop:prod:outbox").await, None);
}

#[tokio::test]
async fn run_that_fails_in_the_drain_starts_over_in_the_other_colour() {
    let redis = RedisServer::start().await;
    let (blue, green) = (Colour::start("blue", &redis, true), Colour::start("green", &redis, false));
    Work::until_started(1).await;
    blue.is_active.send_replace(false);
    green.is_active.send_replace(true);
    until_only_leader("green").await;
    Work::end(End::Error);
    Work::until_started(2).await;
}

#[tokio::test]
async fn exit_waits_for_the_run_of_an_active_colour_even_if_its_switch_was_dropped() {
    let redis = RedisServer::start().await;
    let Colour { server, is_active, jobs } = Colour::start("blue", &redis, true);
    drop(is_active);
    until_only_leader("blue").await;
    Work::until_started(1).await;
    server.drain(secs(20)).await;
    eventually("the leader to return", secs(60), async || LEADERS.with_borrow(Vec::is_empty)).await;
    assert!(!jobs.has_ended());
    Work::end(End::Success);
    within("the jobs to end", secs(60), jobs.end()).await.unwrap();
}

#[tokio::test]
async fn idle_colour_keeps_no_connection_and_reports_no_leader_but_its_last_deadline() {
    let (redis, recorded) = (RedisServer::start().await, Recorded::start());
    let gauges = || (recorded.sum(LEADER, &[]), recorded.sum(JOB_DEADLINE, &[]).is_finite());
    let blue = Colour::start("blue", &redis, false);
    let clients = async || redis.command::<String>(&["CLIENT", "LIST"]).await.lines().count();
    Work::end(End::Success);
    for _ in 0..3 {
        blue.is_active.send_replace(true);
        until_only_leader("blue").await;
        eventually("the gauges of an active colour", secs(60), async || gauges() == (1.0, true)).await;
        blue.is_active.send_replace(false);
        eventually("only the test's connection", secs(60), async || clients().await == 1).await;
        eventually("the gauges of an idle colour", secs(60), async || gauges() == (0.0, true)).await;
    }
}
