//! Connections that are slow, closed, refused or misconfigured.

use test_support::eventually::{eventually, ms, secs};
use test_support::history::check_exclusive;
use test_support::http::{Answer, Refusal};
use test_support::log_lines::Level;
use test_support::orders_process::{Orders, ship_path};
use test_support::proxy::Proxy;
use test_support::raw_http::RawRequest;
use test_support::redis_server::{RedisServer, free_port};
use test_support::running::{Load, Running, ends};
use test_support::settled::{check_no_orphans, check_settled};
use test_support::tls::Certificates;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn late_replies_are_not_mistaken_for_those_of_other_requests() {
    const ORDERS: u64 = 5;
    let redis = RedisServer::start().await;
    let proxy = Proxy::on_another_thread_to(redis.addr()).await;
    // The replies arrive shortly before or after the time limit of their commands.
    let orders = Orders::at(&proxy.url()).ttl("3s").option("--command-timeout", "300ms").start().await;
    let load = Load::start(&orders.http, 20, |_client, _round| {
        ship_path(&format!("o{}", fastrand::u64(..ORDERS)), 5)
    });
    let addr = orders.addr;
    let leaving = Running::start(async move {
        for _ in 0..100 {
            let path = ship_path(&format!("o{}", fastrand::u64(..ORDERS)), 5);
            let request = RawRequest::send(addr, "POST", &path).await;
            tokio::time::sleep(ms(fastrand::u64(..80))).await;
            request.reset();
        }
    });
    for round in 0..24 {
        proxy.delay_replies(ms([0, 0, 290, 299, 301, 310][round % 6]));
        tokio::time::sleep(ms(240)).await;
    }
    proxy.delay_replies(ms(0));
    leaving.end().await;
    let answers = load.stop().await;
    let answered = answers.iter().map(|answer| answer.as_ref().expect("an answer"));
    let mut holdings: Vec<_> = answered.flat_map(Answer::holdings).collect();
    let before = holdings.len();
    eventually("40 more requests to be served", secs(60), async || {
        let requests = (0..20).map(|n| orders.start_to_ship(&format!("o{}", n % ORDERS), 5));
        holdings.extend(ends(requests.collect()).await.iter().flat_map(Answer::holdings));
        holdings.len() > before + 40
    })
    .await;

    check_exclusive(&holdings);
    let protocol = [("kind", "protocol")];
    assert_eq!(orders.metrics().await.sum("tower_lock_store_errors_total", &protocol), 0.0);
    check_settled(&orders, None).await;
    check_no_orphans(&redis, secs(3)).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn thousand_disconnected_clients_leave_no_connections_to_redis() {
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).max_wait("60s").stop_on_disconnect().start().await;
    for round in 0..10 {
        let mut requests = Vec::new();
        for n in 0..100 {
            // Half of the requests are for the same order and wait. The handlers of the others run.
            let order = if n % 2 == 0 { "hot".to_owned() } else { format!("o{round}-{n}") };
            requests.push(RawRequest::send(orders.addr, "POST", &ship_path(&order, 60_000)).await);
        }
        requests.into_iter().for_each(RawRequest::reset);
        orders.ship(&format!("after-{round}"), 0).await.shipped();
    }
    check_settled(&orders, None).await;
    orders.ship("hot", 0).await.shipped();
    check_no_orphans(&redis, secs(30)).await;
    let clients: String = redis.command(&["CLIENT", "LIST", "TYPE", "NORMAL"]).await;
    assert!(clients.lines().count() < 20, "{clients}");
}

/// Starts `orders` with an unusable URL, and returns its log. The process exits immediately, or
/// refuses each request.
async fn errors_with(url: &str, requests: usize) -> Vec<String> {
    match Orders::at(url).max_wait("300ms").try_start().await {
        Ok(mut orders) => {
            for _ in 0..requests {
                orders.ship("42", 0).await.refused(Refusal::StoreUnavailable);
            }
            orders.kill();
            orders.log().to_end().await
        }
        Err((status, stderr)) => {
            assert!(!status.success(), "{status}");
            stderr
        }
    }
}

fn check_errors(lines: &[String], words: &[&str]) {
    let named = lines.iter().any(|line| {
        let line = line.to_lowercase();
        words.iter().any(|word| line.contains(word))
    });
    assert!(named, "none of {words:?} in {lines:#?}");
    let errors = lines.iter().filter(|line| line.contains("ERROR")).count();
    assert!(errors <= 3, "an error is logged for each request: {lines:#?}");
}

#[tokio::test]
async fn log_names_a_wrong_password_as_the_cause_without_showing_it() {
    let redis = RedisServer::start().await;
    let rules = ["ACL", "SETUSER", "app", "on", ">right", "~*", "+@all"];
    let () = redis.command(&rules).await;
    let url = format!("redis://app:wrong-hunter2@{}/", redis.addr());
    let lines = errors_with(&url, 20).await;
    check_errors(&lines, &["auth", "password", "wrongpass"]);
    assert!(!lines.iter().any(|line| line.contains("hunter2")), "{lines:#?}");
}

#[tokio::test]
async fn log_names_a_closed_port_as_the_cause() {
    let url = format!("redis://:hunter2@127.0.0.1:{}/", free_port());
    let lines = errors_with(&url, 20).await;
    check_errors(&lines, &["refused", "connect"]);
    assert!(!lines.iter().any(|line| line.contains("hunter2")), "{lines:#?}");
}

#[tokio::test]
async fn log_names_an_unknown_host_as_the_cause() {
    let lines = errors_with("redis://no-such-host.invalid:6379/", 3).await;
    check_errors(&lines, &["resolve", "lookup", "name or service", "dns", "no answer"]);
}

#[tokio::test]
async fn log_shows_that_a_server_needs_tls() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("redis://{}/", listener.local_addr().unwrap());
    let _tls_server = Running::start(async move {
        // As a TLS server answers plain text: with a fatal alert, and the end of the connection.
        while let Ok((mut client, _from)) = listener.accept().await {
            let mut some = [0; 16];
            let _read = client.read(&mut some).await;
            let _sent = client.write_all(b"\x15\x03\x03\x00\x02\x02\x28").await;
        }
    });
    let lines = errors_with(&url, 20).await;
    check_errors(&lines, &["tls", "protocol", "parse", "closed", "connect", "unexpected"]);
}

#[tokio::test]
async fn log_names_a_missing_permission_as_the_cause() {
    let redis = RedisServer::start().await;
    let rules = ["ACL", "SETUSER", "app", "on", ">hunter2", "~*", "+@all", "-evalsha", "-eval"];
    let () = redis.command(&rules).await;
    let url = format!("redis://app:hunter2@{}/", redis.addr());
    let lines = errors_with(&url, 0).await;
    check_errors(&lines, &["noperm", "permission"]);
    assert!(!lines.iter().any(|line| line.contains("hunter2")), "{lines:#?}");
}

#[tokio::test]
async fn first_request_after_an_idle_time_or_a_restart_of_redis_gets_200() {
    let mut redis = RedisServer::start_aged().await;
    let orders = Orders::on(&redis).start().await;
    orders.ship("42", 0).await.shipped();
    // Redis closes connections that were idle for a second.
    redis.config_set("timeout", "1").await;
    eventually("Redis to have closed all idle connections", secs(20), async || {
        let clients: String = redis.command(&["CLIENT", "LIST", "TYPE", "NORMAL"]).await;
        clients.lines().count() == 1
    })
    .await;
    orders.ship("42", 0).await.shipped();
    redis.config_set("timeout", "0").await;
    for _ in 0..3 {
        redis.restart().await;
        orders.ship("42", 0).await.shipped();
    }
    // On a busy machine, an attempt can be sent before the close of its connection is noticed. Its
    // cleanup is then repeated for one TTL, and fails while Redis is down for the next restart.
    let mut errors = orders.log().at_least(Level::Error);
    errors.retain(|line| !line.contains(r#"operation="release" kind="connect""#));
    assert_eq!(errors, [""; 0]);
    check_settled(&orders, Some(5)).await;
    check_no_orphans(&redis, secs(30)).await;
}

#[tokio::test]
async fn invalid_url_ends_the_program_with_an_error_that_names_the_wrong_part() {
    for (url, part) in [
        ("redis://:hunter2@localhost:99999/", "port"),
        ("http://:hunter2@localhost/", "scheme"),
        ("redis+sentinel://:hunter2@localhost/", "master name"),
    ] {
        let (status, stderr) = Orders::at(url).try_start().await.expect_err(url);
        assert_eq!(status.code(), Some(2), "{url}");
        let lines = stderr.join("\n");
        assert!(lines.contains(part) && !lines.contains("hunter2"), "{url}: {lines}");
    }
}

#[tokio::test]
async fn certificates_are_read_again_for_each_connection() {
    let (certificates, port) = (Certificates::new(), free_port());
    let options = certificates.server_options(port, true);
    let options: Vec<_> = options.iter().map(String::as_str).collect();
    let redis = RedisServer::start_with(&options).await;
    let files = [("--redis-ca", "ca.pem"), ("--redis-cert", "client.pem"), ("--redis-key", "client.key")];
    let encrypted = || {
        let orders = Orders::at(&format!("rediss://127.0.0.1:{port}/"));
        let orders = orders.option("--redis-server-name", "localhost");
        files.iter().fold(orders, |orders, (option, file)| orders.option(option, &certificates.path(file)))
    };
    let orders = encrypted().start().await;
    orders.ship("42", 0).await.shipped();

    certificates.renew();
    let renewed = ["tls-cert-file", "tls-key-file", "tls-ca-cert-file"];
    let renewed =
        renewed.iter().zip(["server.pem", "server.key", "ca.pem"].map(|file| certificates.path(file)));
    let words = renewed.flat_map(|(name, path)| [(*name).to_owned(), path]).collect::<Vec<_>>();
    let words: Vec<_> = ["CONFIG", "SET"].into_iter().chain(words.iter().map(String::as_str)).collect();
    let () = redis.command(&words).await;
    let _killed: i64 = redis.command(&["CLIENT", "KILL", "TYPE", "normal"]).await;
    orders.ship("42", 0).await.shipped();

    std::fs::remove_file(certificates.path("client.key")).unwrap();
    let (status, stderr) = encrypted().try_start().await.expect_err("a file is missing");
    assert_eq!(status.code(), Some(2));
    assert!(stderr.join("\n").contains("--redis-key cannot be read"), "{stderr:?}");
}
