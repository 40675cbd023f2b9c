//! "Answer with 202" in `guide/jobs.md`.

use std::cell::RefCell;

use axum::extract::{Path, State};
use axum::{Router, http::StatusCode, routing::post};
use test_support::eventually::{eventually, eventually_some, secs};
use test_support::lockers::{redis_locker, tolerant, tolerant_locker};
use test_support::raw_http::RawRequest;
use test_support::redis_server::RedisServer;
use tower::BoxError;
use tower_redis_lock::{Locker, Rejection, lock_key};

use super::{End, Server, Work, other_process};

test_support::recipe!("guide/jobs.md", "fn export(");

thread_local! {
    /// The address of the Redis that stands for the database.
    static DATABASE: RefCell<String> = RefCell::default();
}

/// Only the first two pages wait for the test.
async fn export_page(_id: u64, page: u32) -> Result<(), BoxError> {
    if page < 2 {
        Work::run().await?;
    }
    Ok(())
}

fn database() -> redis::Connection {
    DATABASE.with_borrow(|url| redis::Client::open(url.as_str())).unwrap().get_connection().unwrap()
}

async fn store_outcome(id: u64, outcome: &str) -> Result<(), BoxError> {
    Ok(redis::Cmd::set(format!("outcome:{id}"), outcome).exec(&mut database())?)
}

async fn read_outcome(id: u64) -> String {
    redis::Cmd::get(format!("outcome:{id}")).query(&mut database()).unwrap()
}

const KEY: &str = "shop:export:7";

async fn serve(locker: &Locker, database: String) -> Server {
    DATABASE.set(database);
    Server::start(Router::new().route("/{id}", post(start).get(status)).with_state(locker.clone())).await
}

async fn begin(server: &Server) {
    let before = Work::started();
    assert_eq!(server.retry("/7").await.status, 202);
    Work::until_started(before + 1).await;
}

async fn outcome(server: &Server) -> String {
    eventually_some("the outcome", secs(20), async || {
        let answer = server.http.get("/7").await;
        (answer.status == 200 && answer.text() != "busy").then(|| answer.text().to_owned())
    })
    .await
}

#[tokio::test]
async fn status_shows_a_success_a_failure_a_panic_a_redis_restart_and_a_shutdown() {
    let (mut redis, database) = (RedisServer::start().await, RedisServer::start().await);
    let locker = tolerant_locker(&redis.url(), "shop:");
    let server = serve(&locker, database.url()).await;
    let request = RawRequest::send(server.address, "POST", "/7").await;
    Work::until_started(1).await;
    request.reset();
    assert_eq!(server.http.post("/07").await.status, 409);
    assert_eq!(server.http.get("/7").await.text(), "busy");
    Work::end(End::Success);
    Work::end(End::Success);
    assert_eq!(outcome(&server).await, "done");

    for (end, stored) in [(End::Panic, "interrupted"), (End::Error, "failed")] {
        begin(&server).await;
        Work::end(end);
        assert_eq!(outcome(&server).await, stored);
    }

    begin(&server).await;
    redis.restart().await;
    eventually("the cut", secs(60), async || Work::unfinished() == 0).await;
    assert_eq!(outcome(&server).await, "interrupted");

    begin(&server).await;
    let (report, ()) = tokio::join!(biased; locker.drain(secs(20)), async { Work::end(End::Success) });
    assert_eq!((report.stopped(), outcome(&server).await), (0, "failed".to_owned()));
}

#[tokio::test]
async fn export_that_was_killed_or_reached_max_hold_is_busy_until_its_lock_expires_and_then_interrupted() {
    if let Some(url) = other_process::url() {
        begin(&serve(&tolerant_locker(&url, "shop:"), url).await).await;
        return std::future::pending().await;
    }
    let redis = RedisServer::start().await;
    let server = serve(&redis_locker(&redis.url(), "shop:", tolerant().max_hold(secs(3))), redis.url()).await;
    let check = async || {
        assert_eq!(server.http.get("/7").await.text(), "busy");
        assert_eq!(server.http.post("/7").await.status, 409);
        let () = redis.command(&["PEXPIRE", KEY, "1"]).await;
        assert_eq!(outcome(&server).await, "interrupted");
    };
    other_process::holding(&redis, "outcome:7").await.kill();
    check().await;
    store_outcome(7, "done").await.unwrap();
    begin(&server).await;
    eventually("the cut", secs(60), async || Work::unfinished() == 0).await;
    check().await;
}
