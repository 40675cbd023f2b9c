//! "A chat" in `guide/streams.md`. Each instance is a process of its own.

#![allow(clippy::print_stdout, reason = "an instance reports to its test")]

use std::net::SocketAddr;
use std::process::Command;
use std::{env, num::NonZeroU8, pin::pin, time::Duration};

use axum::extract::{Path, State};
use axum::response::{IntoResponse, Sse, sse::Event};
use axum::{Extension, Router, http::Method, routing::post};
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt, TryFutureExt};
use rustix::process::Signal;
use test_support::eventually::{eventually, secs};
use test_support::http::{HttpClient, Version};
use test_support::lockers::{redis_locker, ttl_and_wait};
use test_support::process::Process;
use test_support::raw_http::RawRequest;
use test_support::redis_server::{RedisServer, connect};
use test_support::running::Running;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::{sync::mpsc::UnboundedSender, time::sleep};
use tower::BoxError;
use tower_redis_lock::{HeldLocks, LockLayer, Locker, lock_key};

test_support::recipe!("guide/streams.md", "fn chat_routes");

/// Only an instance has this variable. Its Redis stores the locks, and stands for the database.
const URL: &str = "CHAT_REDIS_URL";

#[derive(Clone)]
struct User {
    id: u64,
}

/// Sends two tokens. For an empty question, it then thinks forever.
fn ask_model(question: String) -> BoxStream<'static, Result<String, BoxError>> {
    let tokens = stream::iter(["one", "two"].map(|token| Ok(token.to_owned())));
    if question.is_empty() { tokens.chain(stream::pending()).boxed() } else { tokens.boxed() }
}

async fn append(chat: u64, token: &str) -> Result<(), BoxError> {
    let mut database = connect(env::var(URL)?).await?;
    Ok(redis::Cmd::append(format!("unfinished:{chat}"), token).exec_async(&mut database).await?)
}

async fn settle(chat: u64) -> Result<(), BoxError> {
    const SETTLE: &str = "local text = redis.call('GET', KEYS[1]) \
        if text then redis.call('RPUSH', KEYS[2], text) redis.call('DEL', KEYS[1]) end";
    let mut script = redis::cmd("EVAL");
    script.arg(SETTLE).arg(2).arg(format!("unfinished:{chat}")).arg(format!("charged:{chat}"));
    Ok(script.exec_async(&mut connect(env::var(URL)?).await?).await?)
}

/// In an instance, serves until SIGTERM and returns `None`. In the test's own process, starts Redis.
async fn redis_unless_instance() -> Option<RedisServer> {
    let Ok(url) = env::var(URL) else { return Some(RedisServer::start().await) };
    // A key that was left to expire outlasts the test, and the wait is enough for a busy machine.
    let locker = redis_locker(&url, "p:", ttl_and_wait(secs(600), secs(5)));
    let app = chat_routes(locker.clone()).layer(Extension(User { id: 1 }));
    let mut terminate = signal(SignalKind::terminate()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    println!("listening on {}", listener.local_addr().unwrap());
    let server = |stop| axum::serve(listener, app).with_graceful_shutdown(stop);
    assert_eq!(locker.serve_until(terminate.recv(), SHUTDOWN_TIMEOUT, server).await.unwrap().stopped(), 0);
    None
}

struct Instance {
    process: Process,
    address: SocketAddr,
}

impl Instance {
    async fn start(redis: &RedisServer) -> Self {
        let mut command = Command::new(env::current_exe().unwrap());
        command
            .args(["--nocapture", "--exact", std::thread::current().name().unwrap()])
            .env(URL, redis.url());
        let process = Process::start(&mut command, "it is this test program");
        let address = process.stdout.until("listening on").await.rsplit(' ').next().unwrap().parse().unwrap();
        Self { process, address }
    }

    /// Returns when the model has begun to think forever.
    async fn begin(&self, chat: u64) -> RawRequest {
        let mut request = RawRequest::send(self.address, "POST", &format!("/chats/{chat}/messages")).await;
        request.read_until("data: two").await;
        request
    }

    /// The status, and whether the answer is complete.
    async fn ask(&self, chat: u64) -> (u16, bool) {
        let path = format!("/chats/{chat}/messages");
        let answer = HttpClient::new(self.address, Version::H1).post_json(&path, "", "why?").await;
        (answer.status.as_u16(), answer.text().ends_with("data: [DONE]\n\n"))
    }
}

async fn charges(redis: &RedisServer, chat: u64) -> Vec<String> {
    redis.command(&["LRANGE", &format!("charged:{chat}"), "0", "-1"]).await
}

#[tokio::test]
async fn chat_has_one_answer_at_a_time_and_a_user_has_two() {
    let Some(redis) = redis_unless_instance().await else { return };
    let (first, second) = tokio::join!(Instance::start(&redis), Instance::start(&redis));
    let _running = [first.begin(1).await, second.begin(2).await];
    assert_eq!(tokio::join!(second.ask(1), first.ask(3)), ((409, false), (429, false)));
}

#[tokio::test]
async fn message_after_stop_is_served_by_another_instance_and_each_answer_is_charged_once() {
    let Some(redis) = redis_unless_instance().await else { return };
    let (first, second) = tokio::join!(Instance::start(&redis), Instance::start(&redis));
    for stop in [RawRequest::hang_up, RawRequest::reset].repeat(2) {
        stop(first.begin(1).await);
        assert_eq!(second.ask(1).await, (200, true));
        assert_eq!((redis.get("p:chat:1").await, redis.get("p:answers:1").await), (None, None));
    }
    assert_eq!(charges(&redis, 1).await, ["onetwo"; 8]);
}

#[tokio::test]
async fn answer_that_outlasts_a_deployment_is_charged_fails_and_frees_its_chat() {
    let Some(redis) = redis_unless_instance().await else { return };
    let mut old = Instance::start(&redis).await;
    let http = HttpClient::new(old.address, Version::H1).with_bound(secs(120));
    let request = Running::start(async move { http.send(Method::POST, "/chats/1/messages").await });
    eventually("the tokens", secs(60), async || {
        redis.get("unfinished:1").await.is_some_and(|it| it == "onetwo")
    })
    .await;
    old.process.signal(Signal::TERM);
    assert!(request.end().await.is_err());
    assert!(old.process.wait_exit(secs(60)).await.success());
    assert_eq!((charges(&redis, 1).await, redis.keys("p:*").await), (vec!["onetwo".to_owned()], vec![]));
}

#[tokio::test]
async fn next_holder_settles_an_answer_that_a_crash_or_a_lost_lock_has_left_unfinished() {
    let Some(redis) = redis_unless_instance().await else { return };
    let (mut first, second) = tokio::join!(Instance::start(&redis), Instance::start(&redis));
    let request = first.begin(1).await;
    let () = redis.command(&["DEL", "p:chat:1", "p:answers:1"]).await;
    assert!(!request.until_closed().await.contains("[DONE]"));
    let _request = first.begin(2).await;
    first.process.kill();
    let () = redis.command(&["DEL", "p:chat:2"]).await; // instead of its expiry
    for chat in [1, 2] {
        assert_eq!(charges(&redis, chat).await, [""; 0]);
        assert_eq!(second.ask(chat).await, (200, true));
        assert_eq!(charges(&redis, chat).await, ["onetwo"; 2]);
    }
}
