//! A search of a cluster is incomplete if a slot gets another master meanwhile.

use std::sync::Once;

use futures_util::TryStreamExt;
use test_support::cluster::Cluster;
use test_support::doubles::key;
use test_support::eventually::{eventually, secs};
use test_support::front::{Verdict, front};
use test_support::redis_server::RedisServer;
use tower_redis_lock::RedisStore;

use crate::{HELD, locks_at, output, run};

/// Makes one cluster of two nodes that have all slots between them.
pub(crate) async fn join(large: &RedisServer, small: &RedisServer) {
    let myself: String = small.command(&["CLUSTER", "NODES"]).await;
    let bus_port = myself.split('@').nth(1).unwrap().split([' ', ',']).next().unwrap();
    let () =
        large.command(&["CLUSTER", "MEET", "127.0.0.1", &small.addr().port().to_string(), bus_port]).await;
    for node in [large, small] {
        eventually("the cluster to be up", secs(30), async || {
            node.command::<String>(&["CLUSTER", "INFO"]).await.contains("cluster_state:ok")
        })
        .await;
    }
}

async fn id(node: &RedisServer) -> String {
    node.command(&["CLUSTER", "MYID"]).await
}

#[tokio::test]
async fn scan_fails_if_a_slot_moves_to_a_master_that_it_has_finished() {
    let cluster = Cluster::without_replicas().await;
    for name in ["shop:{b}", "shop:{f}"] {
        let () = cluster.nodes[0].command(&["SET", name, HELD]).await;
    }
    let store = RedisStore::new(&cluster.url()).unwrap();
    let mut masters = store.scan_masters("shop:").await.unwrap();
    let source = Some(cluster.nodes[0].addr().to_string());
    let (_, pages) = masters.remove(masters.iter().position(|(master, _)| *master == source).unwrap());
    for (_, others) in masters {
        assert_eq!(others.try_concat().await.unwrap(), []);
    }
    cluster.move_slot().await;
    let error = pages.try_concat().await.unwrap_err();
    assert!(error.to_string().contains("slots") && error.kind().is_transient(), "{error}");

    // A node that has not heard of the move yet can fail another scan.
    eventually("a complete scan", secs(60), async || {
        store
            .scan("shop:")
            .await
            .inspect(|keys| assert_eq!(*keys, [key("shop:{b}"), key("shop:{f}")]))
            .is_ok()
    })
    .await;
}

/// The only master of a cluster redirects nothing, so the store treats it as a single server.
#[tokio::test]
async fn list_gives_the_other_locks_and_status_3_if_a_slot_moves_to_a_new_master() {
    let start = || RedisServer::start_with(&["--cluster-enabled", "yes"]);
    let (old, new) = tokio::join!(start(), start());
    let () = old.command(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]).await;
    join(&old, &new).await;
    for name in ["shop:{a}", "shop:{b}"] {
        let () = old.command(&["SET", name, HELD, "EX", "600"]).await;
    }
    let (old_id, new_id) = (id(&old).await, id(&new).await);
    let knows_new = async || old.command::<String>(&["CLUSTER", "NODES"]).await.contains(&new_id);
    eventually("the end of the handshake", secs(30), knows_new).await;
    assert_eq!(output(&mut locks_at(&old.url(), &["list"])).await.len(), 3);

    let move_of_b = [
        (new.url(), format!("CLUSTER SETSLOT 3300 IMPORTING {old_id}")),
        (old.url(), format!("CLUSTER SETSLOT 3300 MIGRATING {new_id}")),
        (old.url(), format!("MIGRATE 127.0.0.1 {} shop:{{b}} 0 5000", new.addr().port())),
        (new.url(), format!("CLUSTER SETSLOT 3300 NODE {new_id}")),
        (old.url(), format!("CLUSTER SETSLOT 3300 NODE {new_id}")),
    ];
    let once = Once::new();
    let url = front(&old, move |words, _| {
        if words[0] == "SCAN" {
            once.call_once(|| {
                for (url, command) in &move_of_b {
                    let mut node = redis::Client::open(&**url).unwrap().get_connection().unwrap();
                    redis::Cmd::new().arg(Vec::from_iter(command.split(' '))).exec(&mut node).unwrap();
                }
            });
        }
        Verdict::Pass
    });
    let list = run(&mut locks_at(&url, &["list", "--json"])).await;
    assert!(list.code == 3 && list.stderr.contains("slots"), "{list:?}");
    assert!(list.json()["complete"] == false && list.json()["locks"][0]["key"] == "{a}", "{list:?}");
}

#[tokio::test]
async fn scan_succeeds_if_only_the_replicas_of_a_cluster_change() {
    let cluster = Cluster::with_replicas(&[]).await;
    let store = RedisStore::new(&cluster.url()).unwrap();
    let scans = store.scan_masters("shop:").await.unwrap();
    let (masters, replicas) = cluster.nodes.split_at(3);
    for master in masters {
        for replica in replicas {
            let () = master.command(&["CLUSTER", "FORGET", &id(replica).await]).await;
        }
    }
    for (_, pages) in scans {
        assert_eq!(pages.try_concat().await.unwrap(), []);
    }
}
