//! A result that was read from a replica is incomplete, whatever the replica says of its link.

use std::sync::Once;

use serde_json::json;
use test_support::cluster::Cluster;
use test_support::eventually::{eventually, secs};
use test_support::front::{Verdict, front};
use test_support::redis_server::{RedisServer, free_port};
use tower_redis_lock::RedisStore;
use tower_redis_lock::store::StoreErrorKind;

use crate::empty::COMMANDS;
use crate::{HELD, locks, locks_at, output, run};

const NO_SYNC_DELAY: [&str; 2] = ["--repl-diskless-sync-delay", "0"];

async fn replica_of(source: &RedisServer) -> RedisServer {
    let replica = RedisServer::start_with(&NO_SYNC_DELAY).await;
    let () = replica.command(&["REPLICAOF", "127.0.0.1", &source.addr().port().to_string()]).await;
    eventually("the link", secs(60), async || {
        replica.command::<String>(&["INFO", "replication"]).await.contains("master_link_status:up")
    })
    .await;
    replica
}

async fn assert_incomplete(url: &str, commands: &[&[&str]]) {
    for arguments in commands {
        let ended = run(&mut locks_at(url, arguments)).await;
        assert!(ended.code == 3 && ended.stderr.contains("warning: "), "{ended:?}");
        assert!(ended.stderr.contains("replica") && !ended.stdout.concat().contains("no lock"), "{ended:?}");
    }
}

#[tokio::test]
async fn replica_gives_a_warning_and_status_3_even_if_it_reports_a_link() {
    let master = RedisServer::start_with(&NO_SYNC_DELAY).await;
    let () = master.command(&["SET", "shop:old", HELD, "EX", "600"]).await;
    let middle = replica_of(&master).await;
    let replica = replica_of(&middle).await;
    assert_incomplete(&middle.url(), &COMMANDS).await;

    // The last replica still reports that its own link is up.
    middle.cut_replication().await;
    let () = master.command(&["SET", "shop:order:42", HELD, "EX", "600"]).await;
    assert_incomplete(&replica.url(), &COMMANDS).await;
    assert_incomplete(&replica.url(), &[&["show", "old"], &["release", "old", HELD, "--yes"]]).await;
    let shown = run(&mut locks(&replica, &["show", "order:42", "--json"])).await.json();
    assert_eq!([&shown["complete"], &shown["held"]], [&json!(false), &json!(null)]);
    assert!(run(&mut locks(&replica, &["list"])).await.stdout[1].contains(" old "));

    let store = RedisStore::new(&replica.url()).unwrap();
    store.scan("shop:").await.unwrap();
    assert_eq!(store.check_replica_link().await.unwrap_err().kind(), StoreErrorKind::ReadOnly);
}

#[tokio::test]
async fn master_that_becomes_a_replica_during_a_search_gives_a_warning_and_status_3() {
    let redis = RedisServer::start().await;
    let (client, demotion) = (redis::Client::open(redis.url()).unwrap(), Once::new());
    let url = front(&redis, move |words, _| {
        if words[0] == "SCAN" {
            // This command closes no connection of a client.
            let mut demote = redis::cmd("REPLICAOF");
            demote.arg("127.0.0.1").arg(free_port());
            demotion.call_once(|| demote.exec(&mut client.get_connection().unwrap()).unwrap());
        }
        Verdict::Pass
    });
    assert_incomplete(&url, &[&["list"]]).await;
}

#[tokio::test]
async fn replica_as_the_seed_of_a_cluster_gives_a_complete_result() {
    let cluster = Cluster::with_replicas(&[]).await;
    let () = cluster.nodes[0].command(&["SET", "shop:{b}", HELD, "EX", "600"]).await;
    for seed in &cluster.nodes[3..] {
        for url in [seed.url(), format!("redis-cluster://{}", seed.addr())] {
            assert_eq!(output(&mut locks_at(&url, &["list"])).await.len(), 2);
            assert!(output(&mut locks_at(&url, &["show", "{b}"])).await.concat().ends_with(HELD));
        }
    }
}
