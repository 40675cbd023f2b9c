//! Each command ends, and says what is missing, if an instance or a Redis server does not answer.

use axum::Router;
use futures_util::future::join_all;
use serde_json::{Value, json};
use test_support::cluster::Cluster;
use test_support::doubles::key;
use test_support::eventually::{eventually, secs};
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use tower_redis_lock::inspect::InspectService;

use crate::{Ended, locks, locks_at, run, serve};

const TOKEN: &str = "0123456789ab4def8123456789abcdef:shop-1";
const RECORD: &str = "0123456789ab8def8123456789abcdef:3,running,1000,1,0,-,1000,8";

/// Stores a key on its master, and returns the index of that master.
async fn store(cluster: &Cluster, key: &str, value: &str) -> usize {
    for (index, node) in cluster.nodes.iter().enumerate() {
        if node.try_command::<()>(&["SET", &format!("shop:{key}"), value, "EX", "600"]).await.is_ok() {
            return index;
        }
    }
    panic!("no master accepts {key}");
}

/// Stores 30 locks, and returns the sorted keys of each master.
async fn store_locks(cluster: &Cluster) -> [Vec<String>; 3] {
    let mut keys = [const { Vec::new() }; 3];
    for key in (10..40).map(|order| format!("order:{order}")) {
        keys[store(cluster, &key, TOKEN).await].push(key);
    }
    keys
}

fn column<'a>(rows: &'a Value, name: &str) -> Vec<&'a str> {
    rows.as_array().unwrap().iter().map(|row| row[name].as_str().unwrap_or("null")).collect()
}

async fn run_all<const N: usize>(url: &str, commands: [&[&str]; N]) -> [Ended; N] {
    let runs = commands.map(async |arguments| run(&mut locks_at(url, arguments)).await);
    join_all(runs).await.try_into().unwrap()
}

#[tokio::test]
async fn frozen_or_failing_instance_gives_a_warning_and_the_list_with_the_ages_of_the_others() {
    let redis = RedisServer::start().await;
    let locker = tolerant_locker(&redis.url(), "shop");
    let _held = locker.acquire_unsupervised(&key("order:42")).await.unwrap();
    let (healthy, _server) = serve(Router::new().route_service("/", InspectService::new(locker))).await;
    // The kernel accepts connections for a frozen process too.
    let frozen = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let (healthy, frozen) = (format!("127.0.0.1:{healthy}"), frozen.local_addr().unwrap().to_string());
    let silence = format!("{frozen}/: no answer within 2s");

    let mut list = locks(&redis, &["list", "--json"]);
    for instance in [&frozen, "127.0.0.1:1", &format!("{healthy}/wrong"), "http:///", &healthy] {
        list.args(["--inspect", instance]);
    }
    let mut hot = locks(&redis, &["hot", &frozen]);
    let mut table = locks(&redis, &["list", "--inspect", &frozen]);
    let (list, hot, table) = tokio::join!(run(&mut list), run(&mut hot), run(&mut table));
    let failed = json!([format!("{frozen}/"), "127.0.0.1:1/", format!("{healthy}/wrong"), "(invalid URL)"]);
    assert_eq!(list.json()["failed_instances"], failed);
    assert!(table.code == 0 && table.stdout[1].contains(" ?  order:42"), "{table:?}");
    assert!(list.code == 0 && list.json()["locks"][0]["held_ms"].is_u64(), "{list:?}");
    assert!(list.stderr.matches("warning: ").count() == 4 && list.stderr.contains(&silence), "{list:?}");
    assert!(hot.code == 1 && hot.stderr.contains(&silence), "{hot:?}");
}

#[tokio::test]
async fn frozen_master_is_named_and_hides_only_its_own_locks_and_jobs() {
    let options = ["--cluster-node-timeout", "600000"];
    let mut cluster = Cluster::start(3, &options).await;
    let [first, second, lost] = store_locks(&cluster).await;
    // Each of the three keys of a running job can be on another master.
    let mut jobs = Vec::new();
    for name in (10..40).map(|number| format!("j{number}")) {
        let record = store(&cluster, &format!("job::{name}:record"), RECORD).await;
        let mark = store(&cluster, &format!("job::{name}:1000"), TOKEN).await;
        let lock = store(&cluster, &format!("job::{name}"), TOKEN).await;
        if record != 2 || lock != 2 {
            jobs.push((name, ![record, mark, lock].contains(&2)));
        }
    }
    let frozen = cluster.nodes[2].addr().to_string();
    cluster.nodes[2].pause().await;

    let digests = tolerant_locker("redis://127.0.0.1:1", "shop");
    let [seen, unseen] = [&first[0], &lost[0]].map(|name| digests.shown_key(&key(name)));
    let (all_nodes, one_node) = (cluster.url(), cluster.nodes[0].url());
    let (lists, [table, no_locks, no_jobs], [held, found, free, hidden, not_found, unreleased, doctor]) = tokio::join!(
        run_all(&all_nodes, [&["list", "--json"], &["jobs", "--json"]]),
        run_all(&one_node, [&["list"], &["list", "--prefix", "none"], &["jobs", "--prefix", "none"]]),
        async {
            let commands: [&[&str]; 7] = [
                &["show", &first[0]],
                &["show", &seen, "--json"],
                &["show", &format!("{{shop:{}}}:a:b:c", first[0])],
                &["show", &lost[0]],
                &["show", &unseen, "--json"],
                &["release", &lost[0], TOKEN, "--yes"],
                &["doctor"],
            ];
            run_all(&all_nodes, commands).await
        }
    );
    for partial in lists.iter().chain([&table, &no_locks, &no_jobs, &not_found]) {
        assert!(partial.code == 3 && partial.stderr.lines().count() == 1, "{partial:?}");
        assert!(partial.stderr.starts_with("warning: ") && partial.stderr.contains(&frozen), "{partial:?}");
    }
    let [list, listed_jobs] = lists.map(|ended| ended.json());
    assert_eq!((&list["complete"], &list["failed_masters"]), (&json!(false), &json!([frozen])));
    let mut expected = [first.clone(), second].concat();
    expected.sort();
    let mut keys = column(&list["locks"], "key");
    // Either list can show the test locks of the concurrent `doctor`.
    keys.retain(|key| !key.starts_with("probe:"));
    assert_eq!(table.stdout.iter().filter(|row| !row.contains(" probe:")).count(), 1 + keys.len());
    keys.retain(|key| key.starts_with("order:"));
    assert_eq!(keys, expected);
    let rows = listed_jobs["jobs"].as_array().unwrap();
    let rows = rows.iter().map(|row| (row["name"].as_str().unwrap().to_owned(), row["complete"] == true));
    assert_eq!(rows.collect::<Vec<_>>(), jobs);
    assert!(!column(&listed_jobs["jobs"], "state").contains(&"crashed"), "{listed_jobs}");

    assert!(held.code == 0 && held.stdout.last().unwrap().ends_with(TOKEN), "{held:?}");
    let summary = |ended: &Ended| {
        json!(["complete", "failed_masters", "held", "token"].map(|name| ended.json()[name].clone()))
    };
    assert_eq!((found.code, summary(&found)), (0, json!([true, [], true, TOKEN])));
    assert_eq!(summary(&not_found), json!([false, [frozen], null, null]));
    assert!(!free.stderr.contains("The prefix is"), "{free:?}");
    assert!(free.code == 3 && free.stdout[0].contains("another spelling"), "{free:?}");
    for failed in [hidden, unreleased] {
        assert!(
            failed.code == 1 && failed.stdout.is_empty() && failed.stderr.contains(&frozen),
            "{failed:?}"
        );
    }
    assert!(doctor.code == 1 && doctor.stdout.concat().contains(&frozen), "{doctor:?}");
}

#[tokio::test]
async fn cluster_that_is_down_for_a_frozen_master_lists_the_other_keys_without_their_holders() {
    let mut cluster = Cluster::without_replicas().await;
    let [first, second, _] = store_locks(&cluster).await;
    cluster.nodes[2].pause().await;
    for node in &cluster.nodes[..2] {
        node.config_set("cluster-node-timeout", "3000").await;
    }
    for node in &cluster.nodes[..2] {
        let is_down =
            async || node.command::<String>(&["CLUSTER", "INFO"]).await.contains("cluster_state:fail");
        eventually("the cluster to be down", secs(60), is_down).await;
    }
    let digest = tolerant_locker("redis://127.0.0.1:1", "shop").shown_key(&key(&first[0]));
    let runs = [cluster.url(), cluster.nodes[0].url()]
        .map(async |url| run_all(&url, [&["list", "--json"], &["show", &digest]]).await);
    for [list, show] in join_all(runs).await {
        assert!(show.code == 1 && show.stderr.contains(&format!("{} cannot be read", first[0])), "{show:?}");
        assert!(list.code == 3 && list.stderr.contains(&cluster.nodes[2].addr().to_string()), "{list:?}");
        assert_eq!(column(&list.json()["locks"], "holder"), vec!["null"; first.len() + second.len()]);
    }
}

#[tokio::test]
async fn frozen_single_server_fails_each_command_without_a_result() {
    let mut redis = RedisServer::start().await;
    redis.pause().await;
    let commands: [&[&str]; 4] =
        [&["list"], &["jobs", "--json"], &["show", "k"], &["release", "k", "t", "--yes"]];
    for failed in run_all(&redis.url(), commands).await {
        assert!(failed.code == 1 && failed.stdout.is_empty(), "{failed:?}");
        assert!(failed.stderr.contains(&redis.addr().to_string()), "{failed:?}");
    }
}
