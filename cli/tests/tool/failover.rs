//! A scan misses no key if another server takes over its address.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use futures_util::{StreamExt, TryStreamExt};
use test_support::front::{Verdict, front};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use tower_redis_lock::RedisStore;

use crate::{locks_at, run};

/// Each server orders the same keys differently, so a cursor is valid only on its own.
async fn server_with_10000_keys() -> RedisServer {
    let redis = RedisServer::start().await;
    let fill =
        "for i = 1, 10000 do redis.call('SET', (i % 10 == 0 and 'shop:' or 'other:') .. i, 'token') end";
    let () = redis.command(&["EVAL", fill, "0"]).await;
    redis
}

#[tokio::test]
async fn scan_finds_each_key_if_another_server_takes_over_the_address() {
    let (old, new) = tokio::join!(server_with_10000_keys(), server_with_10000_keys());
    let proxy = Proxy::to(old.addr()).await;
    let store = RedisStore::new(&proxy.url()).unwrap();
    let (_, mut pages) = store.scan_masters("shop:").await.unwrap().remove(0);
    let mut keys = pages.by_ref().take(5).try_concat().await.unwrap();
    proxy.repoint(new.addr());
    proxy.close_all();
    keys.extend(pages.try_concat().await.unwrap());
    assert_eq!(BTreeSet::from_iter(keys).len(), 1000);
}

#[tokio::test]
async fn list_has_each_lock_if_another_server_takes_over_the_address() {
    let (old, new) = tokio::join!(server_with_10000_keys(), server_with_10000_keys());
    let proxy = Arc::new(Proxy::to(old.addr()).await);
    let (address, new_master, scans) = (Arc::clone(&proxy), new.addr(), AtomicUsize::new(0));
    let dying = front(&old, move |words, _| {
        if words[0] != "SCAN" || scans.fetch_add(1, Ordering::Relaxed) < 5 {
            return Verdict::Pass;
        }
        address.repoint(new_master);
        Verdict::Close
    });
    proxy.repoint(dying.strip_circumfix("redis://", "/").unwrap().parse().unwrap());
    let list = run(&mut locks_at(&proxy.url(), &["list", "--json"])).await;
    assert_eq!((list.code, list.json()["locks"].as_array().unwrap().len()), (0, 1000));
}

#[tokio::test]
async fn list_starts_again_after_a_closed_connection_and_gives_status_3_if_that_goes_on() {
    let redis = server_with_10000_keys().await;
    // Closes this many connections, each at its third page.
    let closing = |most: usize| {
        let scans = Mutex::new(Vec::new());
        front(&redis, move |words, connection| {
            let mut scans = scans.lock().unwrap();
            if words[0] == "SCAN" {
                scans.push(connection);
                let is_third = scans.iter().filter(|other| **other == connection).count() == 3;
                if is_third && scans.len() <= 3 * most {
                    return Verdict::Close;
                }
            }
            Verdict::Pass
        })
    };
    let whole = run(&mut locks_at(&closing(2), &["list", "--json"])).await;
    assert_eq!((whole.code, whole.json()["locks"].as_array().unwrap().len()), (0, 1000));

    let partial = run(&mut locks_at(&closing(1000), &["list", "--json"])).await;
    assert!(partial.code == 3 && partial.json()["complete"] == false, "{}", partial.stderr);
    assert!(partial.stderr.contains("connection changed"), "{}", partial.stderr);
    RedisStore::new(&closing(1000)).unwrap().scan("shop:").await.unwrap_err();
    // A lock on the first page is found, and its read does not depend on the rest of the scan.
    let (_, first): (String, Vec<String>) =
        redis.command(&["SCAN", "0", "MATCH", "shop:*", "COUNT", "1000"]).await;
    let digest = run(&mut locks_at("", &["digest", &first[0]["shop:".len()..]])).await.stdout.concat();
    assert_eq!(run(&mut locks_at(&closing(1000), &["show", &digest])).await.code, 0);
}
