//! `list`, `show`, `release` and `doctor` on servers that answer.

use std::collections::BTreeSet;
use std::num::NonZeroU8;

use axum::Router;
use test_support::cluster::Cluster;
use test_support::doubles::key;
use test_support::eventually::{eventually, secs};
use test_support::guards::Guards;
use test_support::lockers::{builder_on, tolerant, tolerant_locker};
use test_support::redis_server::RedisServer;
use test_support::sentinels::Sentinel;
use tower_redis_lock::inspect::InspectService;
use tower_redis_lock::store::OwnerToken;
use tower_redis_lock::telemetry::KeyDisplay;
use tower_redis_lock::{LockKey, OwnerLabel, RedisStore};

use crate::{HELD, command, failure, locks, locks_at, output, start};

#[tokio::test]
async fn show_command_accepts_the_keys_printed_by_the_list_command() {
    let redis = RedisServer::start().await;
    let locker = builder_on(RedisStore::new(&redis.url()).unwrap(), "shop", tolerant());
    let locker = locker.owner(OwnerLabel::new("shop-1").unwrap()).build().unwrap();
    let export = LockKey::from_parts(["export", "acme"]).unwrap().at_most(NonZeroU8::new(2).unwrap());
    let order = LockKey::from_parts(["order", "42"]).unwrap();
    let name = LockKey::from_parts(["o'neil", "é"]).unwrap();
    let long = LockKey::from_parts(["x".repeat(300)]).unwrap();
    // The additional places of a key with braces have two other forms.
    let [tagged, brace] = ["{eu}:1", "eu}"].map(|text| key(text).at_most(NonZeroU8::new(2).unwrap()));
    let mut guards = Vec::new();
    for key in [&order, &export, &export, &name, &long, &tagged, &tagged, &brace, &brace] {
        guards.push(locker.acquire_unsupervised(key).await.unwrap());
    }
    // Of another service.
    let () = redis.command(&["SET", "shop2:order:1", "other"]).await;

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let inspect = format!("http://{}/locks", listener.local_addr().unwrap());
    let app = Router::new().route_service("/locks", InspectService::new(locker));
    tokio::spawn(async move { axum::serve(listener, app).await });

    let list = output(&mut locks(&redis, &["list", "--inspect", &inspect])).await;
    assert_eq!(list.len(), 1 + guards.len(), "{list:#?}");
    for line in &list[1..] {
        let columns: Vec<_> = line.split_whitespace().collect();
        let [digest, _, "s", _, "s", key, _, "shop-1"] = columns[..] else { panic!("{line}") };
        assert!(guards.iter().any(|guard| guard.held().key().as_bytes().ends_with(key.as_bytes())), "{line}");
        for text in [key, digest].into_iter().filter(|text| text.len() < 256) {
            let shown = output(&mut locks(&redis, &["show", text])).await;
            assert!(shown[0].ends_with(key) && shown[2].ends_with("shop-1"), "{shown:?}");
        }
    }

    // The instance has reported the digests above. Without it, the tool has to derive the same ones,
    // even for additional places and shortened keys.
    let digests = |list: &[String]| -> BTreeSet<String> {
        list[1..].iter().map(|line| line.split(' ').next().unwrap().replace("/1", "")).collect()
    };
    assert_eq!(digests(&output(&mut locks(&redis, &["list"])).await), digests(&list));
}

#[tokio::test]
async fn release_command_frees_a_lock_with_the_token_printed_by_the_show_command() {
    let redis = RedisServer::start().await;
    for value in ["a'b", r#"{"owner": "db\\1"}"#, "é", "line\n"] {
        let () = redis.command(&["SET", "shop:order:42", value]).await;
        let shown = output(&mut locks(&redis, &["show", "order:42"])).await;
        let token = shown.iter().find_map(|line| line.strip_prefix("token")).unwrap().trim_start();
        output(&mut locks(&redis, &["release", "order:42", token, "--yes", "--force"])).await;
        assert_eq!(redis.get("shop:order:42").await, None, "{shown:?}");
    }
}

#[tokio::test]
async fn release_command_without_yes_keeps_the_key_even_with_force() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["SET", "shop:order:42", "paid"]).await;
    let answer = output(&mut locks(&redis, &["release", "order:42", "paid", "--force"])).await.concat();
    assert!(answer.contains("order:42 is held under this token. Nothing was changed: "), "{answer}");
    assert!(answer.contains("--yes deletes the key") && answer.contains("program's data"), "{answer}");
    assert_eq!(redis.get("shop:order:42").await.as_deref(), Some("paid"));
}

#[tokio::test]
async fn release_command_fails_with_the_wrong_token() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["SET", "shop:order:42", HELD, "EX", "600"]).await;
    let mut release = locks(&redis, &["release", "order:42", "other", "--yes"]);
    let mut release = start(&mut release);
    assert!(!release.wait_exit(secs(60)).await.success());
    release.stderr.until("this token holds no lock or permit of order:42").await;
}

#[tokio::test]
async fn doctor_command_reports_config_problems_and_fails_only_if_locking_cannot_work() {
    let redis = RedisServer::start_with(&["--maxmemory", "1gb", "--maxmemory-policy", "allkeys-lru"]).await;
    let () = redis.command(&["ACL", "SETUSER", "default", "-time"]).await;
    redis.rival_takes("shop:order:1").await;
    let mut doctor = start(&mut locks(&redis, &["doctor"]));
    assert_eq!(doctor.wait_exit(secs(60)).await.code(), Some(1));
    doctor.stdout.until("cannot work: server: the server evicts keys").await;
    let () = redis.command(&["CONFIG", "SET", "maxmemory-policy", "noeviction"]).await;
    let report = output(&mut locks(&redis, &["doctor"]))
        .await
        .join(" ")
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ");
    for words in [
        "topology one server",
        "TLS off",
        "round trip",
        "watch works",
        "fencing tokens do not work",
        "limits work",
        "eviction noeviction",
        "locks work",
    ] {
        assert!(report.contains(words), "{words}: {report}");
    }
    assert_eq!(redis.keys("*").await.len(), 1);
    let () = redis.command(&["ACL", "SETUSER", "default", "-evalsha", "-eval"]).await;
    let mut doctor = start(&mut locks(&redis, &["doctor"]));
    assert_eq!(doctor.wait_exit(secs(60)).await.code(), Some(1));
    doctor.stdout.until("cannot work").await;
}

#[tokio::test]
async fn list_command_shows_all_locks_for_standalone_sentinel_and_cluster_urls() {
    let (redis, cluster) = tokio::join!(RedisServer::start(), Cluster::shared());
    let sentinel = Sentinel::start(redis.addr(), &[]).await;
    for url in [
        format!("\"{}\"\n", redis.url()),
        format!("redis+sentinel://{}/m", sentinel.addr()),
        cluster.url(),
        cluster.nodes[0].url(),
    ] {
        let prefix = format!("[{}]:", OwnerToken::random().as_str());
        let locker = tolerant_locker(&url, &prefix);
        locker.check().await.unwrap();
        let mut guards = Vec::new();
        for order in 0..30 {
            guards.push(
                locker
                    .acquire_unsupervised(&LockKey::without_escaping(format!("order:{order}")).unwrap())
                    .await
                    .unwrap(),
            );
        }
        let list = output(command().args(["list", "--redis-url", &url, "--prefix", &prefix])).await;
        assert_eq!(list.iter().filter(|line| line.contains(" order:")).count(), 30, "{url}: {list:#?}");
    }
}

#[tokio::test]
async fn cli_strips_the_prefix_from_a_key_argument_unless_the_unstripped_key_exists() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["MSET", "shop:1", "one", "shop:2", "two", "shop:shop:2", "twice"]).await;
    for (key, token) in [("shop:1", "one"), ("shop:2", "twice")] {
        let shown = output(&mut locks(&redis, &["show", key])).await;
        assert!(shown.last().unwrap().ends_with(token), "{shown:?}");
        output(&mut locks(&redis, &["release", key, token, "--yes", "--force"])).await;
    }
    assert_eq!(redis.keys("*").await, [("shop:2".to_owned(), -1)]);
}

#[tokio::test]
async fn cli_escapes_control_characters_in_keys_reported_by_an_instance() {
    let redis = RedisServer::start().await;
    let locker = builder_on(RedisStore::new(&redis.url()).unwrap(), "shop", tolerant());
    let locker = locker.name("n\u{9b}").show_keys(KeyDisplay::Plain).build().unwrap();
    let key = LockKey::new("a\x1b[2J\u{9b}b").unwrap();
    let _held = locker.acquire_unsupervised(&key).await.unwrap();
    assert!(locker.try_guard(&key).await.is_err());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let inspect = format!("http://{}/locks", listener.local_addr().unwrap());
    let app = Router::new().route_service("/locks", InspectService::new(locker));
    tokio::spawn(async move { axum::serve(listener, app).await });

    for arguments in [&["hot", &inspect][..], &["list", "--inspect", &inspect]] {
        let text = output(&mut locks(&redis, arguments)).await.concat();
        assert!(text.contains("[2J") && !text.contains(char::is_control), "{text:?}");
    }
}

#[tokio::test]
async fn doctor_command_blames_the_disk_after_a_failed_redis_snapshot() {
    let redis = RedisServer::start_with(&["--save", "3600 1", "--dbfilename", "blocked"]).await;
    let (_, folder): (String, String) = redis.command(&["CONFIG", "GET", "dir"]).await;
    std::fs::create_dir(format!("{folder}/blocked")).unwrap();
    let () = redis.command(&["BGSAVE"]).await;
    eventually("the failure", secs(30), async || redis.try_command::<()>(&["DEL", "k"]).await.is_err()).await;
    let mut doctor = start(&mut locks(&redis, &["doctor"]));
    assert_eq!(doctor.wait_exit(secs(60)).await.code(), Some(1));
    doctor.stdout.until("-> Redis cannot write to its disk").await;
}

#[tokio::test]
async fn release_command_refuses_a_truncated_token_and_suggests_the_show_command() {
    let redis = RedisServer::start().await;
    let digits = "0123456789ab4def8123456789abcdef";
    let () = redis.command(&["SET", "shop:order:42", &format!("{digits}:shop-1")]).await;
    for given in ["01234567", "01234567…", "01234567...", "01234567… shop-1", digits] {
        for arguments in [&["release", "order:42", given][..], &["release", "order:42", given, "--yes"]] {
            let error = failure(&mut locks(&redis, arguments)).await;
            assert!(error.contains("only the beginning of the token: `locks show order:42`"), "{error}");
        }
    }
    assert!(redis.get("shop:order:42").await.is_some());
}

#[tokio::test]
async fn doctor_command_reports_stray_whitespace_or_quotes_in_a_key_prefix() {
    let redis = RedisServer::start().await;
    let doctor = async |prefix| output(locks(&redis, &["doctor"]).env("LOCK_PREFIX", prefix)).await.concat();
    let report = doctor("shop:\n").await;
    assert!(report.contains(r#""shop:\n" contains '\n'"#), "{report}");

    redis.rival_takes("shop:order:1").await;
    redis.rival_takes("shop2:order:1").await;
    let report = doctor("shop:").await;
    assert!(!report.contains("prefix"), "{report}");
    for prefix in ["shop:\n", "shop\r\n", "\"shop:\"", " shop:"] {
        let locker = tolerant_locker(&redis.url(), prefix);
        let guard = locker.acquire_unsupervised(&LockKey::new("order:42").unwrap()).await.unwrap();
        assert!(redis.get(&format!("{prefix}order:42")).await.is_some(), "the key stays as it is");
        let report = doctor("shop:").await;
        assert!(report.contains(&format!("holds a lock with the prefix {prefix:?}")), "{report}");
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn doctor_warns_of_required_full_coverage_if_it_may_read_it_and_check_sends_no_config() {
    let cluster = Cluster::without_replicas().await;
    for node in &cluster.nodes {
        let () = node.command(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", "-config"]).await;
    }
    let as_service = cluster.url().replace("//", "//app:secret@");
    tolerant_locker(&as_service, "shop").check().await.unwrap();
    for node in &cluster.nodes {
        assert_eq!(node.command::<Vec<redis::Value>>(&["ACL", "LOG"]).await, []);
    }
    let warns = async |url: &str| {
        let report = output(&mut locks_at(url, &["doctor"])).await.concat();
        report.contains("all keys get 503: set cluster-require-full-coverage no")
    };
    assert!(warns(&cluster.url()).await && !warns(&as_service).await);
    for (node, is_last) in cluster.nodes.iter().zip([false, false, true]) {
        node.config_set("cluster-require-full-coverage", "no").await;
        assert_eq!(warns(&format!("{}?protocol=3", cluster.nodes[0].url())).await, !is_last);
    }
}
