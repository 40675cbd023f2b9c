use std::net::SocketAddr;
use std::process::Command;
use std::time::Instant;

use http::{Method, StatusCode};
use test_support::eventually::{eventually, eventually_some, ms, secs, within};
use test_support::examples::example;
use test_support::http::{HttpClient, Refusal, Version};
use test_support::metrics_text::Metrics;
use test_support::process::Process;
use test_support::raw_http::RawRequest;
use test_support::redis_server::RedisServer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::{command, failure};

const TRANSFER: &str = "/accounts/7/transfer";
const KEY: &str = "accounts:account:7";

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

async fn start_on(redis: &RedisServer) -> (Process, HttpClient) {
    let (server, address) = start(command("hyper").env("REDIS_URL", redis.url())).await;
    (server, HttpClient::new(address, Version::H1))
}

/// The example's commands time out after 0.5 s, so its tests with Redis need an idle machine.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn two_processes_with_redis_answer_200_and_409_and_log_the_refusal() {
    let redis = RedisServer::start().await;
    let ((_first, one), (second, other)) = (start_on(&redis).await, start_on(&redis).await);
    let (served, refused) = tokio::join!(one.post(TRANSFER), async {
        redis.until_key(KEY).await;
        other.post(TRANSFER).await
    });
    assert_eq!((served.status.as_u16(), served.text()), (200, "transferred\n"));
    refused.refused(Refusal::Contended);
    second.stderr.until("lock not acquired").await;
    assert_eq!(second.stderr.find("in-memory"), None);
    assert_eq!(redis.get(KEY).await, None);
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn transfer_gets_503_while_redis_is_down_and_the_other_routes_get_200() {
    let mut redis = RedisServer::start().await;
    let (_server, client) = start_on(&redis).await;
    redis.kill();
    client.post(TRANSFER).await.refused(Refusal::StoreUnavailable);
    assert_eq!(client.get("/healthz").await.status, 200);
    let metrics = Metrics::parse(client.get("/metrics").await.text());
    assert_eq!(metrics.sum("tower_lock_rejections_total", &[("status", "503")]), 1.0);

    redis.restart().await;
    eventually("a transfer", secs(60), async || client.post(TRANSFER).await.is_served()).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn transfer_keeps_its_lock_after_a_disconnect_and_the_shutdown_waits_for_it() {
    let redis = RedisServer::start_aged().await;
    let (mut server, address) = start(command("hyper").env("REDIS_URL", redis.url())).await;
    let began = Instant::now();
    let request = RawRequest::send(address, "POST", TRANSFER).await;
    // Redis has the key before the server has read the reply. Until then, a disconnect cancels the
    // request. The server counts the call in the same poll that starts the handler.
    let client = HttpClient::new(address, Version::H1);
    eventually("the transfer to start", secs(20), async || {
        let metrics = Metrics::parse(client.get("/metrics").await.text());
        metrics.sum("tower_lock_calls_total", &[("outcome", "acquired")]) == 1.0
    })
    .await;
    request.hang_up();
    server.signal(rustix::process::Signal::INT);
    redis.until_no_key(KEY, secs(20)).await;
    assert!(began.elapsed() >= secs(2), "the lock ended before the transfer");
    assert!(server.wait_exit(secs(30)).await.success());
}

#[tokio::test]
async fn unusable_redis_ends_the_program_at_its_start() {
    let error = failure(command("hyper").env("REDIS_URL", "redis://127.0.0.1:1/")).await;
    assert!(error.contains("127.0.0.1:1"), "{error}");
}

#[tokio::test]
async fn metrics_are_a_prometheus_page_with_the_buckets_of_the_dashboards() {
    let (_server, address) = start(&mut command("hyper")).await;
    let page = HttpClient::new(address, Version::H1).get("/metrics").await;
    assert_eq!(page.status, 200);
    assert!(page.header("content-type").unwrap().starts_with("text/plain; version=0.0.4"));
    let is_bucket = |line: &&str| line.starts_with("tower_lock_acquire_duration_seconds_bucket");
    assert!(page.text().lines().filter(is_bucket).any(|line| line.contains(r#"le="0.0005""#)));
}

#[tokio::test]
async fn unknown_path_gets_404_and_another_method_405_without_passing_through_the_layer() {
    let (_server, address) = start(&mut command("hyper")).await;
    for version in [Version::H1, Version::H2] {
        let client = HttpClient::new(address, version);
        for path in ["/favicon.ico", "/", "/accounts/7", "/accounts//transfer", "/accounts/7/transfer/"] {
            assert_eq!(client.get(path).await.status, 404, "{path}");
            assert_eq!(client.post(path).await.status, 404, "{path}");
        }
        for (method, path, allowed) in
            [(Method::GET, TRANSFER, "POST"), (Method::POST, "/metrics", "GET, HEAD")]
        {
            let refused = client.send(method, path).await.unwrap();
            assert_eq!((refused.status.as_u16(), refused.header("allow")), (405, Some(allowed)));
        }
        let metrics = Metrics::parse(client.get("/metrics").await.text());
        assert_eq!(metrics.sum("tower_lock_calls_total", &[]), 0.0);
        assert_eq!(metrics.sum("tower_lock_rejections_total", &[]), 0.0);
    }
}

#[tokio::test]
async fn get_of_a_transfer_gets_405_while_its_key_is_busy() {
    let (_server, address) = start(&mut command("hyper")).await;
    let client = HttpClient::new(address, Version::H1);
    // When one of the two is refused, the other one runs.
    let (one, other) = (Box::pin(client.post(TRANSFER)), Box::pin(client.post(TRANSFER)));
    let (refused, _running) = futures_util::future::select(one, other).await.factor_first();
    assert_eq!((refused.status.as_u16(), client.get(TRANSFER).await.status.as_u16()), (409, 405));
}

#[tokio::test]
async fn client_that_sends_half_a_request_head_or_nothing_is_disconnected_after_30_s() {
    let (_server, address) = start(&mut command("hyper")).await;
    let check = async |sent: &str| {
        let (began, mut client) = (Instant::now(), TcpStream::connect(address).await.unwrap());
        client.write_all(sent.as_bytes()).await.unwrap();
        within("the server to close", secs(55), client.read_to_end(&mut Vec::new())).await.unwrap();
        assert!(began.elapsed() >= secs(30), "{sent:?}: {:?}", began.elapsed());
    };
    // "P" can also begin HTTP/2's preface.
    tokio::join!(check("POST /accounts/7/transfer HTTP/1.1\r\nhost: ba"), check("P"), check(""));
}

#[tokio::test]
async fn server_without_free_file_descriptors_logs_the_error_pauses_and_serves_again() {
    let mut limited = Command::new("sh");
    limited.args(["-c", r#"ulimit -n 64 && exec "$0""#]).arg(example("hyper"));
    let (server, address) = start(limited.env_remove("REDIS_URL").env("LISTEN", "127.0.0.1:0")).await;
    let (began, mut idle) = (Instant::now(), Vec::new());
    for _ in 0..80 {
        idle.push(TcpStream::connect(address).await.unwrap());
    }
    server.stderr.until("Too many open files").await;
    tokio::time::sleep(secs(1)).await;
    drop(idle);
    assert_eq!(HttpClient::new(address, Version::H1).post(TRANSFER).await.status, 200);
    let failures = server.stderr.all().iter().filter(|line| line.contains("accept failed")).count();
    assert!(failures as f64 <= 10.0 * began.elapsed().as_secs_f64(), "the loop spins: {failures} failures");
}
