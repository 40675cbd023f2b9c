//! `locks` reads the places (permits) of a semaphore without `SCAN`, and with few commands.

use std::sync::{Arc, Mutex};

use test_support::cluster::Cluster;
use test_support::doubles::key;
use test_support::front::{Verdict, front};
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;

use crate::{FINISHED, HELD, locks, locks_at, output, run};

#[tokio::test]
async fn token_selects_its_permit_of_a_semaphore() {
    let redis = RedisServer::start().await;
    let (locker, exports) =
        (tolerant_locker(&redis.url(), "shop"), key("exports").at_most(4.try_into().unwrap()));
    let mut guards = Vec::new();
    for _ in 0..4 {
        guards.push(locker.acquire_unsupervised(&exports).await.unwrap());
    }
    let digest = locker.shown_key(&exports);
    let release =
        async |text: &str, token: &str| run(&mut locks(&redis, &["release", text, token, "--yes"])).await;
    let place = |number| format!("shop:place:{number}:{{shop:exports}}");
    let second = redis.get(&place(2)).await.unwrap();
    assert_eq!(release("exports", HELD).await.code, 1);
    assert_eq!(release(&format!("{digest}/3"), &second).await.code, 1);
    assert!(release("exports", &second[..8]).await.stderr.contains("only the beginning"));
    for (text, number, left) in [("exports", 2, 3), (&digest, 4, 2)] {
        let ended = release(text, &redis.get(&place(number)).await.unwrap()).await;
        assert!(ended.code == 0 && redis.get(&place(number)).await.is_none(), "{ended:?}");
        assert_eq!(redis.keys("shop:*").await.len(), left);
    }
}

#[tokio::test]
async fn second_release_of_a_token_says_that_it_holds_no_permit_and_names_no_other() {
    let redis = RedisServer::start().await;
    let digest = output(&mut locks(&redis, &["digest", "exports"])).await.concat();
    let released = HELD.replace("0123", "ffff");
    // With only its first permit held, a semaphore looks like an ordinary lock.
    for (others, value) in [(&[3, 4][..], HELD), (&[1], HELD), (&[1, 3], FINISHED)] {
        let () = redis.command(&["FLUSHALL"]).await;
        for (number, value) in others.iter().map(|number| (*number, value)).chain([(2, &*released)]) {
            let place = format!("shop:place:{number}:{{shop:exports}}");
            let place = if number == 1 { "shop:exports" } else { &place };
            let () = redis.command(&["SET", place, value, "EX", "600"]).await;
        }
        output(&mut locks(&redis, &["release", "exports", &released, "--yes"])).await;
        for text in ["exports", &digest] {
            let answer = format!("this token holds no lock or permit of {text}, so nothing was released");
            let again = run(&mut locks(&redis, &["release", text, &released, "--yes"])).await;
            assert_eq!((again.code, again.stdout.len(), again.stderr), (1, 0, format!("error: {answer}")));
            let dry = run(&mut locks(&redis, &["release", text, &released])).await;
            assert_eq!((dry.code, dry.stdout, &*dry.stderr), (0, vec![answer], ""));
        }
        assert_eq!(redis.keys("shop:*").await.len(), others.len());
    }
}

#[tokio::test]
async fn free_key_costs_at_most_15_commands() {
    let (redis, commands) = (RedisServer::start().await, Arc::new(Mutex::new(Vec::new())));
    let sent = Arc::clone(&commands);
    let url = front(&redis, move |words, _| {
        sent.lock().unwrap().push(words[0].to_owned());
        Verdict::Pass
    });
    // The first run also loads the scripts.
    for _ in 0..2 {
        commands.lock().unwrap().clear();
        assert_eq!(
            output(&mut locks_at(&url, &["show", "order:42"])).await,
            ["no lock has the exact key order:42"]
        );
    }
    let count = commands.lock().unwrap().len();
    assert!(count <= 15, "{count}");
}

#[tokio::test]
async fn last_place_is_found_through_a_proxy_that_refuses_several_keys() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["SET", "shop:place:255:{shop:exports}", HELD, "EX", "600"]).await;
    let url = front(&redis, |words, _| match words {
        ["EVAL" | "EVALSHA", _, keys, ..] if *keys != "1" => Verdict::Refuse("ERR one key only".to_owned()),
        _ => Verdict::Pass,
    });
    assert!(output(&mut locks_at(&url, &["show", "exports"])).await.concat().ends_with(HELD));
}

#[tokio::test]
async fn place_is_found_while_its_slot_is_being_migrated() {
    let cluster = Cluster::without_replicas().await;
    let slot: u16 = cluster.nodes[0].command(&["CLUSTER", "KEYSLOT", "shop:exports"]).await;
    let (mut nodes, slot) = (Vec::new(), slot.to_string());
    for node in &cluster.nodes {
        let is_owner =
            node.try_command::<()>(&["SET", "shop:place:9:{shop:exports}", HELD, "EX", "600"]).await.is_ok();
        nodes.push((is_owner, node.command::<String>(&["CLUSTER", "MYID"]).await, node));
    }
    nodes.sort_by_key(|(is_owner, ..)| *is_owner);
    let [(_, target_id, target), _, (_, source_id, source)] = &nodes[..] else { unreachable!() };
    let () = target.command(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", source_id]).await;
    let () = source.command(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", target_id]).await;
    assert!(output(&mut locks_at(&cluster.url(), &["show", "exports"])).await.concat().ends_with(HELD));
}
