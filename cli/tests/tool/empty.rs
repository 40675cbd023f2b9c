//! An empty answer says where the tool has looked, and for which key.

use test_support::redis_server::RedisServer;
use test_support::sentinels::Sentinel;

use crate::{HELD, locks, locks_at, output, run};

/// Each of these finds nothing on an empty server.
pub(crate) const COMMANDS: [&[&str]; 6] = [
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
async fn pattern_or_other_text_for_a_held_lock_is_named_as_the_exact_key_and_not_called_free() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["SET", "shop:order:42", HELD, "EX", "600"]).await;
    let digest = output(&mut locks(&redis, &["digest", "order:42"])).await.concat();
    let (labelled, row) = (format!("key:{digest}"), "bills  name  running  2027-01-10T03:00:00Z  1");
    for (text, key) in
        [("order:*", "order:*"), ("shop:order:*", "order:*"), (&labelled, &labelled), (row, row)]
    {
        for arguments in [&["show", text][..], &["release", text, HELD], &["release", text, HELD, "--yes"]] {
            let answer = output(&mut locks(&redis, arguments)).await;
            assert_eq!(answer, [format!("no lock has the exact key {key}")]);
        }
        let shown = run(&mut locks(&redis, &["show", text, "--json"])).await.json();
        assert!(shown["key"] == key && shown["held"] == false && shown["complete"] == true, "{shown}");
    }
}
