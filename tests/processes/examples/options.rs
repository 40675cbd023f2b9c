//! Options and variables as people write them.

use http::StatusCode;
use test_support::eventually::{eventually, secs};
use test_support::orders_process::Orders;
use test_support::process::Process;
use test_support::redis_server::RedisServer;
use test_support::tls::Certificates;

use super::{command, failure};

#[tokio::test]
async fn boolean_env_variable_accepts_1_yes_true_0_and_empty() {
    for (value, is_on) in [("1", true), ("YES", true), ("\"true\"\r\n", true), ("0", false), ("", false)] {
        let orders = Orders::in_memory().not_inspected().env("LOCK_INSPECT", value).start().await;
        let status = orders.http.get("/debug/locks").await.status;
        assert_eq!(status, if is_on { StatusCode::OK } else { StatusCode::NOT_FOUND }, "{value:?}");
    }
    assert!(failure(command("orders").env("LOCK_INSPECT", "maybe")).await.contains("--inspect"));
}

#[tokio::test]
async fn env_options_accept_upper_case_trailing_newlines_and_empty_values() {
    let redis = RedisServer::start().await;
    let variables = [
        ("LOCK_ON_LOST", "NOTIFY"),
        ("LOCK_RELEASE", "BEFORE_RESPONSE"),
        ("LOCK_ON_STORE_ERROR", "Reject\n"),
        ("LOCK_TTL", "'7s'\r"),
        ("LOCK_MAX_WAIT", ""),
        ("REPORTS_PER_TENANT", " 2"),
        ("INSTANCE", ""),
        ("REDIS_CA", ""),
        ("REDIS_CERT", ""),
        ("REDIS_KEY", " "),
        ("REDIS_SERVER_NAME", ""),
    ];
    let orders = variables.iter().fold(Orders::on(&redis), |orders, (name, value)| orders.env(name, value));
    let orders = orders.start().await;
    orders.ship("42", 0).await.shipped();
    assert_eq!(orders.metric("tower_lock_lease_ttl_seconds", &[]).await, 7.0);
}

#[tokio::test]
async fn empty_redis_url_does_not_fall_back_to_the_in_memory_store() {
    let error = failure(command("orders").env("REDIS_URL", "")).await;
    assert!(error.contains("Redis URL is empty"), "{error}");
}

#[tokio::test]
async fn error_for_an_invalid_tls_option_names_the_option_the_file_and_the_cause() {
    let files = Certificates::new();
    let [certificate, key, missing] = ["client.pem", "client.key", "missing"].map(|name| files.path(name));
    for (options, words) in [
        (&["--redis-ca", &key][..], ["--redis-ca", "client.key", "PRIVATE KEY"]),
        (&["--redis-ca", &missing], ["--redis-ca", "missing", "cannot be read"]),
        (&["--redis-cert", &key, "--redis-key", &certificate], ["--redis-cert", "client.key", "swapped"]),
        (&["--redis-cert", &certificate], ["--redis-cert", "--redis-key", "together"]),
        (&["--redis-server-name", "localhost:6380"], ["--redis-server-name", "host name", "port"]),
    ] {
        let error = failure(command("orders").args(options).env("REDIS_URL", "rediss://127.0.0.1:1/")).await;
        assert!(words.iter().all(|word| error.contains(word)), "{words:?}: {error}");
    }
}

#[tokio::test]
async fn orders_example_uses_one_pem_bundle_for_both_lock_and_cache_connections() {
    let (redis, files) = (RedisServer::start_over(true, &[]).await, Certificates::new());
    let [other, own] =
        [&files, Certificates::shared()].map(|files| String::from_utf8(files.read("ca.pem")).unwrap());
    std::fs::write(
        files.path("bundle.pem"),
        format!("{}\u{feff}{}", other.trim(), own.replace('\n', "\r\n  ")),
    )
    .unwrap();
    let orders = Orders::at(&format!("rediss://localhost:{}", redis.announced().port()));
    let orders = orders.env("REDIS_CA", &(files.path("bundle.pem") + "\n")).start().await;
    orders.ship("42", 0).await.shipped();
    // On a busy machine, the first handshake of the cache can exceed its time limit.
    eventually("the cache to be connected", secs(30), async || {
        orders.http.get("/catalog/1").await.is_served()
    })
    .await;
}

#[tokio::test]
async fn listen_address_option_accepts_a_host_name() {
    let mut leader = command("leader");
    leader.args(["--listen", "localhost:0"]);
    for (mut example, line) in [(command("orders"), "listening on http://127.0.0.1:"), (leader, "leading")] {
        let example = example.env("LISTEN", "localhost:0");
        Process::start(example, "build it with: cargo build --examples").stdout.until(line).await;
    }
    let error = failure(command("orders").env("LISTEN", "3000")).await;
    assert!(error.contains("--listen") && error.contains("localhost:3000"), "{error}");
}

#[tokio::test]
async fn out_of_range_duration_option_fails_with_a_readable_message() {
    for (example, option, value, words) in [
        ("worker", "--every", "0s", "'--every <EVERY>': the period must be between 1 ms and"),
        ("worker", "--every", "800d", "'--every <EVERY>': the period must be between 1 ms and"),
        ("worker", "--every", "1M", "'--every <EVERY>': write a duration as 500ms"),
        ("leader", "--ttl", "0", "error: ttl must be"),
        ("leader", "--ttl", "0s", "error: ttl must be"),
    ] {
        let error = failure(command(example).args([option, value])).await;
        assert!(error.contains(words) && !error.contains("ConfigError"), "{error}");
    }
}

#[tokio::test]
async fn orders_without_the_queue_answers_409_and_200_without_naming_a_queue() {
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).env("LOCK_WITHOUT_QUEUE", "yes").start().await;
    redis.rival_takes("orders:order:42").await;
    let monitor = redis.monitor().await;
    assert_eq!(orders.ship("42", 0).await.status, StatusCode::CONFLICT);
    orders.ship("43", 0).await.shipped();
    monitor.catch_up(&redis).await;
    assert!(!monitor.naming("orders:order:42").is_empty());
    assert_eq!(
        ["42", "43"].map(|id| monitor.naming(&format!("orders:queue:{{orders:order:{id}}}")).len()),
        [0, 0]
    );
}
