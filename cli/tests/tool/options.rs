//! Options and variables as people write them. No message shows a secret.

use test_support::redis_server::RedisServer;
use test_support::tls::Certificates;

use crate::{command, failure, locks_at, output, run, serve};

/// No Redis listens here.
const NOWHERE: &str = "rediss://127.0.0.1:1/";

#[tokio::test]
async fn missing_prefix_is_an_error_that_names_the_option_and_the_variable_except_for_hot() {
    for arguments in
        [&["doctor"][..], &["list"], &["jobs"], &["show", "k"], &["digest", "k"], &["release", "k", "t"]]
    {
        let ended = run(locks_at(NOWHERE, arguments).env_remove("LOCK_PREFIX")).await;
        assert!(ended.code == 2 && ended.stdout.is_empty(), "{ended:?}");
        assert!(ended.stderr.contains("--prefix") && ended.stderr.contains("LOCK_PREFIX"), "{ended:?}");
    }
    // Neither of these needs Redis.
    let error = failure(command().env("REDIS_URL", "").args(["hot", "127.0.0.1:1"])).await;
    assert!(error.contains("Connection refused"), "{error}");
    output(&mut locks_at("", &["digest", "k"])).await;
}

#[tokio::test]
async fn tls_variables_may_be_empty_quoted_or_end_with_a_newline() {
    let redis = RedisServer::start_over(true, &[]).await;
    redis.rival_takes("shop:order:1").await;
    let url = format!("rediss://localhost:{}", redis.announced().port());
    let authority = format!("\"{}\"\r\n", Certificates::shared().path("ca.pem"));
    let variables =
        [("REDIS_CA", &*authority), ("REDIS_CERT", ""), ("REDIS_KEY", " "), ("REDIS_SERVER_NAME", "")];
    assert!(output(locks_at(&url, &["list"]).envs(variables)).await[1].contains(" order:1 "));
    let error = failure(&mut locks_at(&url, &["list"])).await;
    assert!(error.contains("--redis-ca"), "{error}");
}

#[tokio::test]
async fn invalid_url_or_tls_option_gives_status_2_and_names_the_option_the_file_and_the_cause() {
    let files = Certificates::new();
    let [certificate, key, missing] = ["client.pem", "client.key", "missing"].map(|name| files.path(name));
    for (options, words) in [
        (&["--redis-ca", &key][..], "--redis-ca|client.key|PRIVATE KEY"),
        (&["--redis-ca", &missing], "--redis-ca|missing|cannot be read"),
        (&["--redis-ca", "missing.pem"], "--redis-ca cannot be read|No such file"),
        (&["--redis-cert", &key, "--redis-key", &certificate], "--redis-cert|client.key|swapped"),
        (&["--redis-url", "127.0.0.1:1"], "--redis-url|Redis URL"),
        (&["--redis-key", &key], "--redis-cert|--redis-key|together"),
        (&["--redis-server-name", "localhost:6380"], "--redis-server-name|host name|port"),
    ] {
        let ended = run(locks_at(NOWHERE, &["list"]).args(options)).await;
        assert!(
            ended.code == 2 && words.split('|').all(|word| ended.stderr.contains(word)),
            "{words}: {ended:?}"
        );
    }
}

#[tokio::test]
async fn secret_in_the_wrong_place_appears_in_no_error_and_no_help() {
    let pem = "-----BEGIN PRIVATE KEY-----\nhunter2/hunter2\n-----END PRIVATE KEY-----\n";
    for (variable, option, value, cause) in [
        ("REDIS_URL", "--redis-url", "redis://shop:hunter2@127.0.0.1:port/", "Redis URL"),
        ("REDIS_CA", "--redis-ca", pem, "not PEM text"),
        ("REDIS_CERT", "--redis-cert", "hunter2/hunter2", "must be the path"),
        ("REDIS_KEY", "--redis-key", "hunter2", "must be the path"),
    ] {
        let list = || locks_at(NOWHERE, &["list"]);
        for error in [failure(list().env(variable, value)).await, failure(list().args([option, value])).await]
        {
            assert!(error.contains(option) && error.contains(cause) && !error.contains("hunter2"), "{error}");
        }
        assert!(!output(list().env(variable, value).arg("--help")).await.concat().contains("hunter2"));
    }
    for arguments in [
        &["redis://:hunter2@127.0.0.1:1", "list"][..],
        &["list", "redis://:hunter2@127.0.0.1:1"],
        &["list", "--json=http://127.0.0.1:1/?key=hunter2"],
        &["list", pem],
        &["hot", "http://me:hunter2 @127.0.0.1:1"],
        &["hot", "http://me:a/hunter2@127.0.0.1:1"],
        &["hot", "me:hunter2?@127.0.0.1:1"],
    ] {
        let error = failure(&mut locks_at(NOWHERE, arguments)).await;
        assert!(error.starts_with("error: ") && !error.contains("hunter2"), "{error}");
    }
}

#[tokio::test]
async fn missing_url_is_an_error_that_names_the_option_and_the_variable_except_for_hot_and_digest() {
    // With a default, the commands below would reach a server that does not belong to this test.
    assert!(!output(command().arg("--help")).await.concat().contains("[default:"));
    for arguments in [&["doctor"][..], &["list"], &["jobs"], &["show", "k"], &["release", "k", "t"]] {
        let ended = run(command().args(arguments).env("LOCK_PREFIX", "shop")).await;
        assert!(ended.code == 2 && ended.stdout.is_empty(), "{ended:?}");
        assert!(ended.stderr.contains("--redis-url") && ended.stderr.contains("REDIS_URL"), "{ended:?}");
    }
    let (port, _server) = serve(axum::Router::new()).await;
    assert!(failure(command().args(["hot", &format!("127.0.0.1:{port}")])).await.contains("404"));
    output(command().args(["--prefix", "shop", "digest", "k"])).await;
}
