//! The short streams in the documentation of `HeldLocks::stream` and `spawn_with_lock`.

use axum::body::Body;
use axum::extract::{Path, State};
use axum::response::{IntoResponse, Sse, sse::Event};
use axum::{Router, http::Method, routing::post};
use test_support::eventually::{eventually, secs};
use test_support::http::{HttpClient, Version};
use test_support::lockers::{patient_locker, redis_locker, ttl_and_wait};
use test_support::raw_http::RawRequest;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::sync::mpsc::UnboundedSender;
use tower::BoxError;
use tower_redis_lock::{HeldLock, HeldLocks, LockLayer, Locker, Rejection, lock_key};

use super::{End, Server, Work};

test_support::recipe!("src/lock/work/stream.rs", "fn chat");

test_support::recipe!("src/lock/locker/with_lock.rs", "fn import(");

async fn answer_and_save(_question: String, events: UnboundedSender<Event>) -> Result<(), BoxError> {
    let _ = events.send(Event::default().data("hello"));
    Work::run().await?;
    let _ = events.send(Event::default().data("[DONE]"));
    Ok(())
}

async fn import_rows(_id: u64, rows: UnboundedSender<String>) -> Result<(), BoxError> {
    let _ = rows.send("hello\n".to_owned());
    Work::run().await?;
    let _ = rows.send("done\n".to_owned());
    Ok(())
}

async fn work_without_run(lock: HeldLock) {
    tokio::spawn(async move { (Work::run().await, lock) });
}

const KEY: &str = "p:account:7";

async fn serve(locker: &Locker) -> Server {
    let locks = LockLayer::new(locker.clone(), lock_key!("account", 7).unwrap());
    let locked = Router::new().route("/chat", post(chat)).route("/task", post(work_without_run));
    Server::start(locked.route_layer(locks).route("/{id}", post(import)).with_state(locker.clone())).await
}

#[tokio::test]
async fn response_is_complete_only_if_the_task_that_feeds_it_succeeds() {
    let mut redis = RedisServer::start().await;
    // The limit takes long, so each cut alternates between the protocols.
    let cuts = ["restart of Redis", "max_hold", "drain", "panic", "error", "none"];
    let routes = [("/chat", "data: hello\n\ndata: [DONE]\n\n"), ("/7", "hello\ndone\n")];
    for (index, cut) in cuts.into_iter().enumerate() {
        for (route, (path, whole)) in routes.into_iter().enumerate() {
            let max_hold = secs(if cut == "max_hold" { 3 } else { 600 });
            let locker =
                redis_locker(&redis.url(), "p:", ttl_and_wait(secs(600), secs(30)).max_hold(max_hold));
            let (server, before) = (serve(&locker).await, Work::started());
            let http = HttpClient::new(server.address, [Version::H1, Version::H2][(index + route) % 2]);
            let request = Running::start(async move { http.send(Method::POST, path).await });
            Work::until_started(before + 1).await;
            match cut {
                "restart of Redis" => redis.restart().await,
                "drain" => assert_eq!(locker.drain(secs(0)).await.stopped(), 1),
                "panic" => Work::end(End::Panic),
                "error" => Work::end(End::Error),
                "none" => Work::end(End::Success),
                _ => {}
            }
            let text = request.end().await.ok().map(|answer| answer.text().to_owned());
            assert_eq!(text.as_deref(), (cut == "none").then_some(whole), "{path}, {cut}");
            let () = redis.command(&["DEL", KEY]).await; // instead of its expiry
        }
    }
}

#[tokio::test]
async fn chat_serves_eight_messages_whose_client_closes_at_done() {
    let redis = RedisServer::start().await;
    let server = serve(&patient_locker(&redis.url())).await;
    for _ in 0..8 {
        Work::end(End::Success);
        let mut request = RawRequest::send(server.address, "POST", "/chat").await;
        request.read_until("[DONE]").await;
        request.hang_up();
    }
}

#[tokio::test]
async fn work_ends_under_its_lock_after_a_reset_connection_and_then_frees_it() {
    let redis = RedisServer::start().await;
    let server = serve(&patient_locker(&redis.url())).await;
    for path in ["/chat", "/7"] {
        let mut request = RawRequest::send(server.address, "POST", path).await;
        request.read_until("hello").await;
        request.reset();
        assert_eq!(server.http.get("/").await.status, 404); // gives the server time to notice the reset
        assert_eq!((redis.get(KEY).await.is_some(), Work::unfinished()), (true, 1));
        Work::end(End::Success);
        redis.until_no_key(KEY, secs(60)).await;
    }
}

#[tokio::test]
async fn task_without_run_continues_after_its_lock_is_lost_or_reaches_max_hold() {
    let redis = RedisServer::start().await;
    for (tasks, max_hold) in [(1, secs(600)), (2, secs(3))] {
        let locker = redis_locker(&redis.url(), "p:", ttl_and_wait(secs(600), secs(30)).max_hold(max_hold));
        assert_eq!(serve(&locker).await.http.post("/task").await.status, 200);
        Work::until_started(tasks).await;
        if tasks == 1 {
            let () = redis.command(&["DEL", KEY]).await;
        }
        eventually("the loss", secs(60), async || locker.inspect().held().is_empty()).await;
        assert_eq!(Work::unfinished(), tasks);
    }
}
