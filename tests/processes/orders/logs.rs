//! What is logged, how often, and what is never logged.

use http::StatusCode;
use test_support::eventually::{eventually, secs};
use test_support::http::Refusal;
use test_support::log_lines::Level;
use test_support::orders_process::{Orders, RunningOrders, key_of, ship_path};
use test_support::raw_http::RawRequest;
use test_support::redis_server::RedisServer;
use test_support::running::{Load, Running, count, ends};
use test_support::settled::{check_no_orphans, check_settled};

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn thousand_conflicts_with_another_process_log_one_line_that_names_the_holder() {
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).max_wait("0s").start().await;
    redis.rival_takes(&key_of("42")).await;

    for _ in 0..20 {
        let all = (0..50).map(|_| orders.start_to_ship("42", 0)).collect();
        let answers = ends(all).await;
        assert_eq!(count(&answers, StatusCode::CONFLICT), 50);
    }
    let lines = orders.log().all().into_iter().filter(|line| line.contains("lock ")).collect::<Vec<_>>();
    assert_eq!(lines.len(), 1, "{lines:#?}");
    assert!(lines[0].contains(" INFO ") && lines[0].contains("lock held by another process"), "{lines:?}");
    assert!(lines[0].contains("holder=\"ri…\""), "{lines:?}");
    check_settled(&orders, Some(1000)).await;
}

#[tokio::test]
async fn each_redis_outage_logs_the_server_address_and_the_recovery() {
    let mut redis = RedisServer::start_aged().await;
    let orders = Orders::on(&redis).max_wait("0s").default_timeout().start().await;
    orders.ship_when_available("42").await;
    for _ in 0..2 {
        let before = orders.log().all().len();
        let logged = |event: &str, detail: &str| {
            orders.log().all().iter().skip(before).any(|line| line.contains(event) && line.contains(detail))
        };
        redis.pause().await;
        eventually("the store to be reported as down", secs(20), async || {
            orders.ship("42", 0).await;
            orders.metrics().await.value("tower_lock_store_up", &[]) == 0.0
        })
        .await;
        let server = redis.addr().to_string();
        eventually("the server to be logged", secs(20), async || logged("lock store failed", &server)).await;
        redis.resume();
        eventually("the end to be logged", secs(20), async || logged("lock store restored", "")).await;
    }
}

#[tokio::test]
async fn outage_logs_less_than_ten_lines_for_all_requests() {
    let mut redis = RedisServer::start_aged().await;
    let orders = Orders::on(&redis).max_wait("0s").start().await;
    orders.ship("42", 0).await.shipped();
    redis.kill();
    let load = Load::start(&orders.http, 10, |client, round| ship_path(&format!("o{client}-{round}"), 0));
    tokio::time::sleep(secs(2)).await;
    eventually("50 refusals", secs(30), async || orders.acquisitions("error").await > 50.0).await;
    let answers = load.stop().await;

    for answer in &answers {
        answer.as_ref().expect("an answer").refused(Refusal::StoreUnavailable);
    }
    let lines = orders.log().at_least(Level::Warn);
    assert!((1..10).contains(&lines.len()), "{} lines, such as {:?}", lines.len(), lines.first());
    check_settled(&orders, Some(answers.len() as u64 + 1)).await;
}

/// Ships an order with the request id `id`, and returns the whole response as text.
fn start_to_ship_as(orders: &RunningOrders, id: &'static str, grpc: bool) -> Running<String> {
    let addr = orders.addr;
    Running::start(async move {
        let content_type = if grpc { "application/grpc" } else { "application/json" };
        let headers = [("x-request-id", id), ("content-type", content_type), ("connection", "close")];
        let path = ship_path("42", 60_000);
        RawRequest::send_with(addr, "POST", &path, &headers).await.until_closed().await
    })
}

#[tokio::test]
async fn logs_name_the_holder_and_responses_do_not() {
    let redis = RedisServer::start().await;
    for grpc in [false, true] {
        let instance = |name| {
            let log = "info,tower_redis_lock=debug";
            Orders::on(&redis).instance(name).max_wait("0s").env("RUST_LOG", log).start()
        };
        let (a, b) = tokio::join!(instance("secret-a"), instance("secret-b"));
        let holding = start_to_ship_as(&a, "secret-81", grpc);
        a.until_handler_has_its_token().await;
        let token = redis.get(&key_of("42")).await.expect("the key is held");
        assert_eq!(&token[32..], ":secret-a/secret-81");

        let mut answers = Vec::new();
        for (orders, event) in [(&b, "lock held by another process"), (&a, "lock held by this process")] {
            let refused = start_to_ship_as(orders, "secret-82", grpc).end().await;
            assert!(refused.contains(if grpc { "grpc-status: 10" } else { "409 Conflict" }), "{refused}");
            answers.push(refused);
            let line = orders.log().until(event).await;
            let holder = format!("holder=\"{}… secret-a/secret-81\"", &token[..8]);
            assert!(line.contains(&holder), "{line}");
            assert!(line.contains("request{id=\"secret-82\"}:lock.acquire{lock=\"orders\" key="), "{line}");
        }
        // The handler is sleeping, so the background thread notices the loss first.
        let () = redis.command(&["DEL", &key_of("42")]).await;
        let lost = holding.end().await;
        assert!(
            lost.contains(if grpc { "grpc-status: 13" } else { "urn:tower-redis-lock:lock-lost" }),
            "{lost}"
        );
        answers.push(lost);
        let line = a.log().until("lock lost").await;
        assert!(line.contains("WARN request{id=\"secret-81\"}:lock.hold{lock=\"orders\" key="), "{line}");
        assert!(line.contains("reason=\"deleted\" held_for="), "{line}");
        assert!(line.contains("owner=\"secret-a/secret-81\""), "{line}");

        for answer in answers {
            assert!(!answer.contains("secret") && !answer.contains(&token[..8]), "{answer}");
        }
        for line in [a.log().all(), b.log().all()].concat() {
            assert!(!line.contains(&token[..9]), "{line}");
        }
        check_settled(&a, Some(2)).await;
        check_settled(&b, Some(1)).await;
    }
    check_no_orphans(&redis, secs(30)).await;
}

#[tokio::test]
async fn request_id_cannot_add_a_field_to_a_log_line() {
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).instance("orders-1").max_wait("0s").start().await;
    let holding = start_to_ship_as(&orders, "1\"reason=\"none", false);
    orders.until_handler_has_its_token().await;
    let () = redis.command(&["DEL", &key_of("42")]).await;
    holding.end().await;
    let line = orders.log().until("lock lost").await;
    assert!(line.contains(r#"request{id="1\"reason=\"none"}"#), "{line}");
    assert!(line.contains(r#"owner="orders-1/1\"reason=\"none""#), "{line}");
    assert_eq!(line.matches(" reason=").count(), 1, "{line}");
}

#[tokio::test]
async fn lock_key_without_expiry_is_counted_and_its_value_logged() {
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).max_wait("0s").start().await;
    let () = redis.command(&["SET", &key_of("42"), "importing"]).await;
    for _ in 0..3 {
        orders.ship("42", 0).await.refused(Refusal::Contended);
    }
    let line = orders.log().until("lock key has no expiry").await;
    assert!(line.contains(r#"holder="impo…""#), "{line}");
    assert_eq!(orders.metric("tower_lock_keys_without_expiry_total", &[]).await, 3.0);
    check_settled(&orders, Some(3)).await;
}
