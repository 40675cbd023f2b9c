use http::{Method, StatusCode};
use test_support::eventually::{eventually_some, secs};
use test_support::http::{HttpClient, Version};
use test_support::process::Process;

use super::command;

#[tokio::test]
async fn concurrent_transfer_gets_409_for_the_same_account_but_not_for_another_account() {
    let mut server = Process::start(&mut command("hyper"), "build it with: cargo build --examples");
    let address = eventually_some("the example to listen", secs(60), async || {
        server.stdout.find("listening on ")?.split_once("http://")?.1.parse().ok()
    });
    let client = HttpClient::new(address.await, Version::H1);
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
