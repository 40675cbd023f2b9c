//! `locks` with an output that cannot be written: a pipe whose reader has left, or a full disk.

use std::fs::File;
use std::io::{PipeWriter, pipe, read_to_string};
use std::process::{Command, Stdio};

use axum::Router;
use test_support::eventually::{eventually_some, secs};
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tower_redis_lock::inspect::InspectService;

use crate::{HELD, locks};

/// As in `locks list | head` after `head` has ended.
fn closed_pipe() -> PipeWriter {
    pipe().unwrap().1
}

fn full_disk() -> File {
    File::options().write(true).open("/dev/full").unwrap()
}

/// Returns the exit code, and the error output if that is piped.
async fn run(command: &mut Command) -> (Option<i32>, String) {
    let mut child = command.spawn().unwrap();
    eventually_some("the end of locks", secs(60), async || child.try_wait().unwrap()).await;
    let errors = child.stderr.take().map(|errors| read_to_string(errors).unwrap());
    (child.wait().unwrap().code(), errors.unwrap_or_default())
}

/// A Redis in which `order:42` is held, and the address of a debug page.
async fn service() -> (RedisServer, String, impl Sized) {
    let redis = RedisServer::start().await;
    let () = redis.command(&["SET", "shop:order:42", HELD, "EX", "600"]).await;
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let page = InspectService::new(tolerant_locker(&redis.url(), "shop"));
    let app = Router::new().route_service("/debug/locks", page);
    (redis, address, Running::start(async move { axum::serve(listener, app).await }))
}

/// Each of these prints to stdout, succeeds, and changes no lock.
fn commands(debug_page: &str) -> [Vec<&str>; 11] {
    [
        vec!["doctor"],
        vec!["list"],
        vec!["list", "--prefix", "empty"],
        vec!["jobs"],
        vec!["hot", debug_page],
        vec!["show", "order:42"],
        vec!["show", "order:42 "],
        vec!["digest", "order:42"],
        vec!["digest", "shop:order:4 2"],
        vec!["release", "order:42", HELD],
        vec!["release", "order:43", HELD, "--yes"],
    ]
}

#[tokio::test]
async fn closed_pipe_changes_neither_the_status_nor_the_error_output_of_any_command() {
    let (redis, page, _server) = service().await;
    for arguments in commands(&page) {
        let command = || locks(&redis, &arguments);
        let usual = run(command().stdout(Stdio::null()).stderr(Stdio::piped())).await;
        assert_eq!(usual.0, Some(0), "{arguments:?}: {usual:?}");
        assert_eq!(run(command().stdout(closed_pipe()).stderr(Stdio::piped())).await, usual, "{arguments:?}");
        // As with `2>&1 | head`.
        let (code, _) = run(command().stdout(closed_pipe()).stderr(closed_pipe())).await;
        assert_eq!(code, Some(0), "{arguments:?}");
    }
}

#[tokio::test]
async fn release_into_a_closed_pipe_fails_with_the_wrong_token_and_releases_with_the_right_one() {
    let (redis, ..) = service().await;
    for (token, code, left) in [("other", 1, Some(HELD)), (&HELD[..8], 1, Some(HELD)), (HELD, 0, None)] {
        let mut release = locks(&redis, &["release", "order:42", token, "--yes"]);
        assert_eq!(run(release.stdout(closed_pipe()).stderr(closed_pipe())).await.0, Some(code), "{token}");
        assert_eq!(redis.get("shop:order:42").await.as_deref(), left, "{token}");
    }
}

#[tokio::test]
async fn doctor_into_a_closed_pipe_exits_with_1_if_locks_cannot_work() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["ACL", "SETUSER", "default", "-evalsha", "-eval"]).await;
    let mut doctor = locks(&redis, &["doctor"]);
    assert_eq!(run(doctor.stdout(closed_pipe()).stderr(Stdio::piped())).await, (Some(1), String::new()));
}

#[tokio::test]
async fn full_disk_fails_any_command_with_a_message() {
    let (redis, page, _server) = service().await;
    for arguments in commands(&page) {
        let (code, errors) = run(locks(&redis, &arguments).stdout(full_disk()).stderr(Stdio::piped())).await;
        assert_eq!(code, Some(1), "{arguments:?}: {errors}");
        assert!(errors.contains("error: cannot write the output: No space left"), "{arguments:?}: {errors}");
    }
    let (code, _) = run(locks(&redis, &["jobs"]).stdout(Stdio::null()).stderr(full_disk())).await;
    assert_eq!(code, Some(1));
}
