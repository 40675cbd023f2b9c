//! The running service with a silent client, without Redis, and without free file descriptors.

#![allow(clippy::disallowed_methods, reason = "the rules of the crate's own code")]

#[path = "../src/accounts.rs"]
mod accounts;

use std::process::Command;
use std::time::Instant;

use accounts::accounts_client::AccountsClient;
use accounts::{DebitRequest, ImportRow};
use test_support::eventually::{secs, within};
use test_support::process::Process;
use test_support::redis_server::RedisServer;
use tokio::net::TcpStream;
use tokio::time::sleep;
use tokio_stream::StreamExt;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

const PROGRAM: &str = env!("CARGO_BIN_EXE_grpc");

/// Returns the process and its address.
async fn start(command: &mut Command, redis: Option<&RedisServer>) -> (Process, String) {
    command.env_remove("REDIS_URL").envs(redis.map(|redis| ("REDIS_URL", redis.url())));
    let process = Process::start(command.env("LISTEN", "127.0.0.1:0"), "Cargo builds it");
    let line = process.stdout.until("listening on ").await;
    (process, line.trim_start_matches("listening on http://").to_owned())
}

async fn connect(address: &str) -> AccountsClient<Channel> {
    AccountsClient::connect(format!("http://{address}")).await.unwrap()
}

fn for_account<T>(account: u64, message: T) -> Request<T> {
    let mut call = Request::new(message);
    call.metadata_mut().insert("account", account.into());
    call
}

async fn balance(address: &str, account: u64) -> Result<i64, Status> {
    let reply = connect(address).await.debit(for_account(account, DebitRequest { amount: 0 })).await?;
    Ok(reply.into_inner().balance)
}

/// One test for both clients, because each takes long.
#[tokio::test]
async fn silent_import_frees_its_account_within_a_minute_and_a_row_every_5_s_is_served_for_70_s() {
    let redis = RedisServer::start().await;
    let (_service, address) = start(&mut Command::new(PROGRAM), Some(&redis)).await;
    let silent = async {
        let mut client = connect(&address).await;
        let rows = tokio_stream::once(ImportRow { amount: 1, is_last: false }).chain(tokio_stream::pending());
        let status = within("the import to end", secs(60), client.import(for_account(7, rows))).await;
        assert_eq!(status.unwrap_err().code(), Code::Aborted);
        assert_eq!(balance(&address, 7).await.unwrap(), 0);
    };
    let slow = async {
        let rows = tokio_stream::iter(1..=15).map(|row| ImportRow { amount: 1, is_last: row == 15 });
        let reply = connect(&address).await.import(for_account(8, rows.throttle(secs(5)))).await;
        assert_eq!(reply.unwrap().into_inner().balance, 15);
    };
    tokio::join!(silent, slow);
}

#[tokio::test]
async fn service_without_a_redis_url_says_on_stderr_that_it_locks_in_memory() {
    let (service, _) = start(&mut Command::new(PROGRAM), None).await;
    service.stderr.until("in-memory lock").await;
}

#[tokio::test]
async fn call_gets_unavailable_while_redis_is_down_and_the_log_says_why() {
    let mut redis = RedisServer::start().await;
    let (service, address) = start(&mut Command::new(PROGRAM), Some(&redis)).await;
    redis.kill();
    assert_eq!(balance(&address, 7).await.unwrap_err().code(), Code::Unavailable);
    service.stderr.until("lock store failed").await;
}

#[tokio::test]
async fn server_without_free_file_descriptors_logs_the_error_pauses_and_serves_again() {
    let mut limited = Command::new("sh");
    let (service, address) = start(limited.args(["-c", r#"ulimit -n 64 && exec "$0""#, PROGRAM]), None).await;
    let (began, mut idle) = (Instant::now(), Vec::new());
    for _ in 0..80 {
        idle.push(TcpStream::connect(&address).await.unwrap());
    }
    service.stderr.until("Too many open files").await;
    sleep(secs(1)).await;
    drop(idle);
    assert_eq!(within("a call", secs(60), balance(&address, 7)).await.unwrap(), 0);
    let failures = service.stderr.all().iter().filter(|line| line.contains("accept failed")).count();
    assert!(failures as f64 <= 10.0 * began.elapsed().as_secs_f64(), "the loop spins: {failures} failures");
}
