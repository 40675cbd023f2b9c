//! An empty answer says where the tool has looked, and whether that server can know.

use serde_json::json;
use test_support::eventually::{eventually, secs};
use test_support::redis_server::RedisServer;
use test_support::sentinels::Sentinel;

use crate::{HELD, locks_at, run};

/// Each of these finds nothing on an empty server.
const COMMANDS: [&[&str]; 6] = [
    &["list"],
    &["jobs"],
    &["show", "order:42"],
    &["show", "order:42", "--json"],
    &["show", "0123456789abcdef"],
    &["release", "order:42", HELD, "--yes"],
];

#[tokio::test]
async fn empty_answer_names_the_server_and_the_database_but_no_login() {
    let socket = std::env::temp_dir().join(format!("locks-{}.sock", std::process::id()));
    let socket = socket.to_str().unwrap();
    let redis = RedisServer::start_with(&["--unixsocket", socket]).await;
    let () = redis.command(&["ACL", "SETUSER", "hunter", "on", ">hunter@2", "~*", "+@all"]).await;
    let sentinel = Sentinel::start(redis.addr(), &["user hunter on >hunter@2 ~* &* +@all"]).await;
    let (server, sentinel) = (redis.addr(), sentinel.addr());
    let login = "sentinel_username=hunter&sentinel_password=hunter@2";
    for (url, place) in [
        (format!("redis://hunter:hunter@2@{server}"), format!("database 0 of {server}")),
        (
            format!("\"redis://hunter:hunter%402@{server}/3/?protocol=3\"\n"),
            format!("database 3 of {server}"),
        ),
        (
            format!("redis+sentinel://{sentinel}/m/2?{login}"),
            format!("database 2 of the master m at the sentinels {sentinel}"),
        ),
        (
            format!("redis+sentinel://{sentinel}/2#m"),
            format!("database 2 of the master m at the sentinels {sentinel}"),
        ),
        (
            format!("redis+sentinel://{sentinel}/m"),
            format!("database 0 of the master m at the sentinels {sentinel}"),
        ),
        (format!("unix://{socket}?user=hunter&pass=hunter@2&db=1"), format!("database 1 of {socket}")),
    ] {
        for arguments in COMMANDS {
            let ended = run(&mut locks_at(&url, arguments)).await;
            assert!(ended.code == 0 && ended.stderr.contains(&place), "{url}: {ended:?}");
            assert!(!format!("{ended:?}").contains("hunter"), "{ended:?}");
        }
    }
    std::fs::remove_file(socket).unwrap();
}

#[tokio::test]
async fn replica_without_a_link_gives_a_warning_and_status_3_and_one_with_a_link_does_not() {
    let options = ["--repl-diskless-sync-delay", "0"];
    let (master, replica) = tokio::join!(RedisServer::start_with(&options), RedisServer::start());
    let assert_stale = async |url: &str, commands: &[&[&str]]| {
        for arguments in commands {
            let ended = run(&mut locks_at(url, arguments)).await;
            assert!(ended.code == 3 && ended.stderr.contains("warning: "), "{ended:?}");
            assert!(
                ended.stderr.contains("replica") && !ended.stdout.concat().contains(" free"),
                "{ended:?}"
            );
        }
    };
    // A wrong password keeps the replica from reaching its master.
    replica.config_set("masterauth", "wrong").await;
    replica.config_set("masteruser", "nobody").await;
    let () = replica.command(&["SET", "shop:old", HELD, "EX", "600"]).await;
    let () = replica.command(&["REPLICAOF", "127.0.0.1", &master.addr().port().to_string()]).await;
    assert_stale(&replica.url(), &COMMANDS).await;
    assert_stale(&replica.url(), &[&["show", "old"], &["release", "old", HELD, "--yes"]]).await;
    let shown = run(&mut locks_at(&replica.url(), &["show", "order:42", "--json"])).await.json();
    assert_eq!([&shown["complete"], &shown["held"]], [&json!(false), &json!(null)]);
    for server in [&master, &replica] {
        let () = server.command(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", "-info"]).await;
    }
    assert_stale(&replica.url().replace("//", "//app:secret@"), &COMMANDS).await;

    replica.config_set("masterauth", "").await;
    replica.config_set("masteruser", "").await;
    eventually("the link", secs(60), async || {
        replica.command::<String>(&["INFO", "replication"]).await.contains("master_link_status:up")
    })
    .await;
    for url in [replica.url(), master.url().replace("//", "//app:secret@")] {
        for arguments in COMMANDS {
            let ended = run(&mut locks_at(&url, arguments)).await;
            assert!(ended.code == 0 && !ended.stderr.contains("warning"), "{ended:?}");
        }
    }
}
