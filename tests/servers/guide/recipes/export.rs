//! "Answer with 202" in `guide/jobs.md`.

use std::cell::RefCell;

use axum::extract::{Path, State};
use axum::routing::{get, post};
use axum::{Router, http::StatusCode, response::Result};
use test_support::eventually::{eventually, eventually_some, secs};
use test_support::lockers::{redis_locker, tolerant, tolerant_locker};
use test_support::raw_http::RawRequest;
use test_support::redis_server::RedisServer;
use tower::BoxError;
use tower_redis_lock::{AcquireError, Locker, lock_key};
use uuid::Uuid;

use super::{End, Server, Work, other_process};

test_support::recipe!("guide/jobs.md", "fn export(");

thread_local! {
    /// The address of the Redis that stands for the database.
    static DATABASE: RefCell<String> = RefCell::default();
}

/// Only the first two pages wait for the test. Each page needs the database.
async fn export_page(_shop: u64, page: u32) -> Result<(), BoxError> {
    if page < 2 {
        redis::cmd("PING").exec(&mut database()?)?;
        Work::run().await?;
    }
    Ok(())
}

fn database() -> redis::RedisResult<redis::Connection> {
    DATABASE.with_borrow(|url| redis::Client::open(url.as_str()))?.get_connection()
}

async fn store_outcome(id: Uuid, outcome: &str) -> Result<(), BoxError> {
    Ok(redis::Cmd::set(format!("outcome:{id}"), outcome).exec(&mut database()?)?)
}

async fn read_outcome(id: Uuid) -> Result<Option<String>, StatusCode> {
    let read = |mut database| redis::Cmd::get(format!("outcome:{id}")).query(&mut database);
    database().and_then(read).map_err(|_| StatusCode::BAD_GATEWAY)
}

async fn serve(locker: &Locker, database: String) -> Server {
    DATABASE.set(database);
    let routes = Router::new().route("/{shop}", post(start)).route("/{shop}/{id}", get(status));
    Server::start(routes.with_state(locker.clone())).await
}

/// Returns the path of the new export's status.
async fn accepted(server: &Server) -> String {
    let answer = server.retry("/7").await;
    assert_eq!(answer.status, 202);
    format!("/7/{}", answer.text())
}

/// Like [`accepted`], and waits until the export's first page has started.
async fn begin(server: &Server) -> String {
    let before = Work::started();
    let export = accepted(server).await;
    Work::until_started(before + 1).await;
    export
}

fn end_both_pages() {
    Work::end(End::Success);
    Work::end(End::Success);
}

async fn outcome(server: &Server, export: &str) -> String {
    eventually_some("the outcome", secs(20), async || {
        let answer = server.http.get(export).await;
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
    end_both_pages();

    let export = begin(&server).await;
    assert_eq!(server.http.get(&export.replacen("/7", "/07", 1).to_uppercase()).await.text(), "busy");
    end_both_pages();
    assert_eq!(outcome(&server, &export).await, "done");

    for (end, stored) in [(End::Panic, "interrupted"), (End::Error, "failed")] {
        let export = begin(&server).await;
        Work::end(end);
        assert_eq!(outcome(&server, &export).await, stored);
    }

    let export = begin(&server).await;
    redis.restart().await;
    eventually("the cut", secs(60), async || Work::unfinished() == 0).await;
    assert_eq!(outcome(&server, &export).await, "interrupted");

    let export = begin(&server).await;
    let (report, ()) = tokio::join!(biased; locker.drain(secs(20)), async { Work::end(End::Success) });
    assert_eq!((report.stopped(), outcome(&server, &export).await), (0, "failed".to_owned()));
    assert_eq!(redis.keys("shop:*").await, []);
}

#[tokio::test]
async fn export_that_starts_in_a_database_outage_is_interrupted_whatever_earlier_and_later_exports_do() {
    let (redis, database) = (RedisServer::start().await, RedisServer::start().await);
    let server = serve(&tolerant_locker(&redis.url(), "shop:"), database.url()).await;
    let earlier = begin(&server).await;
    end_both_pages();
    assert_eq!(outcome(&server, &earlier).await, "done");

    DATABASE.set("redis://127.0.0.1:1/".to_owned());
    let failed = accepted(&server).await;
    eventually("the read to fail", secs(20), async || server.http.get(&failed).await.status == 502).await;
    DATABASE.set(database.url());
    assert_eq!(outcome(&server, &failed).await, "interrupted");

    let later = begin(&server).await;
    for (export, state) in [(&earlier, "done"), (&failed, "interrupted"), (&later, "busy")] {
        assert_eq!(server.http.get(export).await.text(), state);
    }
    end_both_pages();
    assert_eq!(outcome(&server, &later).await, "done");
    assert_eq!(outcome(&server, &failed).await, "interrupted");
}

#[tokio::test]
async fn status_in_a_redis_outage_gets_503_with_retry_after_and_does_not_say_that_work_may_be_done() {
    let server = serve(&tolerant_locker("redis://127.0.0.1:1/", "shop:"), String::new()).await;
    let answer = server.http.get(&format!("/7/{}", Uuid::nil())).await;
    assert_eq!((answer.status.as_u16(), answer.header("retry-after")), (503, Some("1")));
    assert_ne!(answer.json()["work_may_be_done"], true);
}

#[tokio::test]
async fn export_that_was_killed_or_reached_max_hold_is_busy_until_its_locks_expire_and_then_interrupted() {
    if let Some(url) = other_process::url() {
        let export = begin(&serve(&tolerant_locker(&url, "shop:"), url).await).await;
        redis::Cmd::set("accepted", export).exec(&mut database().unwrap()).unwrap();
        return std::future::pending().await;
    }
    let redis = RedisServer::start().await;
    let server = serve(&redis_locker(&redis.url(), "shop:", tolerant().max_hold(secs(3))), redis.url()).await;
    let check = async |export: String| {
        assert_eq!(server.http.get(&export).await.text(), "busy");
        assert_eq!(server.http.post("/7").await.status, 409);
        for (key, _) in redis.keys("shop:*").await {
            let () = redis.command(&["PEXPIRE", &key, "1"]).await;
        }
        assert_eq!(outcome(&server, &export).await, "interrupted");
    };
    other_process::holding(&redis, "accepted").await.kill();
    check(redis.get("accepted").await.unwrap()).await;
    let export = begin(&server).await;
    eventually("the cut", secs(60), async || Work::unfinished() == 0).await;
    check(export).await;
}
