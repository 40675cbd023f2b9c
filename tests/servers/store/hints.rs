//! An error keeps the server's own words, and has a hint only if the hint explains it.

use std::process::Command;

use test_support::cluster::Cluster;
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::{key, prefixed_locker_builder};
use test_support::eventually::{eventually, secs};
use test_support::lockers::tolerant;
use test_support::process::output_of;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use test_support::twemproxy::Twemproxy;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpStream, UnixListener};
use tower_redis_lock::RedisStore;

use super::lock_once;

fn check(text: &str, expected: &[&str], misleading: &[&str]) {
    assert!(expected.iter().all(|words| text.contains(words)), "{expected:?} is not in: {text}");
    assert!(!misleading.iter().any(|words| text.contains(words)), "{misleading:?} is in: {text}");
}

async fn diagnosis(url: &str) -> String {
    RedisStore::new(url).unwrap().diagnose("{b}").await.to_string()
}

#[tokio::test]
async fn system_without_root_certificates_is_told_to_install_them() {
    if std::env::var_os("TEST_ALONE").is_none() {
        let mut alone = Command::new(std::env::current_exe().unwrap());
        alone.args(["--exact", std::thread::current().name().unwrap()]).env("TEST_ALONE", "1");
        let output = output_of(alone.env("SSL_CERT_FILE", "/dev/null").env_remove("SSL_CERT_DIR"));
        return check(&String::from_utf8_lossy(&output.stdout), &["ok. 1 passed"], &[]);
    }
    let redis = RedisServer::start_over(true, &[]).await;
    let report = diagnosis(&format!("rediss://localhost:{}", redis.announced().port())).await;
    check(&report, &["UnknownIssuer", "no root certificates", "`ca-certificates`"], &["add the CA"]);
}

#[tokio::test]
async fn forbidden_select_names_the_permission_and_not_database_0() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", "-select"]).await;
    let url = format!("redis://app:secret@{}/3", redis.addr());
    check(&diagnosis(&url).await, &["NoPerm", "+select"], &["database 0", "remove the database"]);
}

#[tokio::test]
async fn missing_password_or_tls_is_not_blamed_on_the_database_number() {
    let redis = RedisServer::start_with(&["--requirepass", "secret"]).await;
    check(&diagnosis(&format!("redis://{}/3", redis.addr())).await, &["NOAUTH"], &["database 0"]);
    let redis = RedisServer::start_over(true, &[]).await;
    check(&diagnosis(&format!("redis://{}/3", redis.announced())).await, &["rediss://"], &["remove the"]);
}

#[tokio::test]
async fn twemproxy_names_database_0_and_suggests_tls_only_for_plain_tcp() {
    let twemproxy = Twemproxy::start(true).await;
    check(&diagnosis(&format!("{}3", twemproxy.url)).await, &["only database 0", "rediss://"], &[]);

    let path = std::env::temp_dir().join(format!("tower-redis-lock-{}.sock", uuid::Uuid::new_v4()));
    let listener = UnixListener::bind(&path).unwrap();
    let address = twemproxy.url.trim_start_matches("redis://").trim_end_matches('/').to_owned();
    let _tunnel = Running::start(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut server = TcpStream::connect(&address).await.unwrap();
            let _ends = tokio::spawn(async move { copy_bidirectional(&mut client, &mut server).await });
        }
    });
    let report = diagnosis(&format!("redis+unix://{}?db=3", path.display())).await;
    std::fs::remove_file(path).unwrap();
    check(&report, &["only database 0"], &["rediss://"]);
}

/// The open connection keeps working, so only the watch's new connection meets the new password.
/// The password changes on the first of `servers`, which has the keys.
async fn check_changed_password(url: &str, servers: &[RedisServer]) {
    let (logged, recorded) = (Logged::start(), Recorded::start());
    for server in servers {
        let () = server.command(&["ACL", "SETUSER", "app", "on", ">old", "~*", "+@all"]).await;
    }
    let store = RedisStore::new(&url.replace("://", "://app:old@")).unwrap();
    lock_once(&store, &key("{b}first")).await.unwrap();
    let locker = prefixed_locker_builder(store, "{b}", tolerant()).build().unwrap();
    let () = servers[0].command(&["ACL", "SETUSER", "app", "resetpass", ">new"]).await;
    let _guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let errors =
        |kind| recorded.sum("tower_lock_store_errors_total", &[("operation", "watch"), ("kind", kind)]);
    eventually("an error of the watch", secs(30), async || errors("auth") + errors("connect") > 0.0).await;
    assert_eq!(errors("connect"), 0.0, "{}", logged.text());
    eventually("the server's error in the log", secs(30), async || logged.text().contains("WRONGPASS")).await;
}

#[tokio::test]
async fn changed_password_is_logged_as_wrongpass_and_counted_as_auth() {
    let redis = RedisServer::start().await;
    check_changed_password(&redis.url(), &[redis]).await;
}

#[tokio::test]
async fn changed_password_of_a_cluster_node_is_logged_as_wrongpass_and_counted_as_auth() {
    let cluster = Cluster::without_replicas().await;
    // Start from a node that does not own the keys, so that the store is redirected to the owner's
    // announced address. A connection to the address in the URL would not last: after a slow reply,
    // the store fetches the slot map and reconnects, which fails once the password has changed.
    let url = format!("redis-cluster://{}", cluster.nodes[1].addr());
    check_changed_password(&url, &cluster.nodes).await;
}

#[tokio::test]
async fn fencing_token_in_a_migrating_slot_names_the_migration_and_no_permission() {
    let cluster = Cluster::without_replicas().await;
    cluster.start_moving_keys().await;
    let locker = test_support::lockers::default_locker(&cluster.url(), "{b}");
    let misleading = ["TIME", "+time", "ACL", "proxy", "disagree"];
    let in_handler = async {
        let locker = locker.with_settings(tolerant().build().unwrap());
        let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
        format!("{:?}", guard.held().fencing_token().await.unwrap_err())
    };
    let url = cluster.url();
    let (in_handler, at_startup, report) = tokio::join!(in_handler, locker.check(), diagnosis(&url));
    for text in [in_handler, at_startup.unwrap_err().to_string(), report] {
        check(&text, &["rehashing", "is migrating"], &misleading);
    }
}
