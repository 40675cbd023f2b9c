use std::net::SocketAddr;
use std::process::Command;
use std::time::Instant;

use http::{Method, StatusCode};
use test_support::eventually::{eventually_some, ms, secs};
use test_support::http::{HttpClient, Version};
use test_support::process::Process;
use test_support::raw_http::RawRequest;

use super::command;

const TRANSFER: &str = "/accounts/7/transfer";

async fn start(command: &mut Command) -> (Process, SocketAddr) {
    let server = Process::start(command, "build it with: cargo build --examples");
    let address = eventually_some("the example to listen", secs(60), async || {
        server.stdout.find("listening on ")?.split_once("http://")?.1.parse().ok()
    })
    .await;
    (server, address)
}

#[tokio::test]
async fn concurrent_transfer_gets_409_for_the_same_account_but_not_for_another_account() {
    let (mut server, address) = start(&mut command("hyper")).await;
    let client = HttpClient::new(address, Version::H1);
    let transfer = async |account: &str| client.post(&format!("/accounts/{account}/transfer")).await.status;
    let (first, second, other) = tokio::join!(transfer("7"), transfer("07"), transfer("8"));
    let mut same = [first, second];
    same.sort();
    assert_eq!(same, [StatusCode::OK, StatusCode::CONFLICT]);
    assert_eq!(other, StatusCode::OK);
    assert_eq!(transfer("x").await, StatusCode::BAD_REQUEST);
    let unlocked = client.send(Method::OPTIONS, "/accounts/7/transfer").await.unwrap();
    assert_eq!(unlocked.status, StatusCode::METHOD_NOT_ALLOWED);

    // When one of the two is refused, the other one runs.
    let (one, other) = (Box::pin(transfer("9")), Box::pin(transfer("9")));
    let (refused, running) = futures_util::future::select(one, other).await.factor_first();
    server.signal(rustix::process::Signal::TERM);
    assert_eq!((refused, running.await), (StatusCode::CONFLICT, StatusCode::OK));
    assert!(server.wait_exit(secs(30)).await.success());
}

#[tokio::test]
async fn client_that_closes_its_sending_side_gets_a_response_only_with_half_close() {
    for (half_close, status) in [("", None), ("1", Some("HTTP/1.1 200 OK"))] {
        let (_server, address) = start(command("hyper").env("HALF_CLOSE", half_close)).await;
        let response = RawRequest::send(address, "POST", TRANSFER).await.close_sending_side().await;
        assert_eq!(response.lines().next(), status);
    }
}

/// A transfer takes 2 s and waits for up to 0.5 s, so the second one would get the lock.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn transfer_that_is_abandoned_while_waiting_does_not_run() {
    let (_server, address) = start(&mut command("hyper")).await;
    let (client, began) = (HttpClient::new(address, Version::H1), Instant::now());
    let (first, ()) = tokio::join!(client.post(TRANSFER), async {
        tokio::time::sleep(ms(1600)).await;
        RawRequest::send(address, "POST", TRANSFER).await.hang_up();
        assert!(began.elapsed() < secs(2), "the machine stalled until the first transfer ended");
    });
    assert_eq!(first.status, StatusCode::OK);
    assert_eq!(client.post(TRANSFER).await.status, StatusCode::OK, "the abandoned transfer holds the lock");
}
