//! `locks release` deletes only locks, and `list` and `show` say what else a key contains.

use serde_json::json;
use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs};
use test_support::lockers::{redis_locker, tolerant, tolerant_locker};
use test_support::redis_server::RedisServer;

use crate::{FINISHED, HELD, locks, output, run};

#[tokio::test]
async fn script_that_releases_each_listed_key_deletes_only_the_locks() {
    let redis = RedisServer::start().await;
    let locker = tolerant_locker(&redis.url(), "shop");
    let _held = locker.acquire_unsupervised(&key("order:42")).await.unwrap();
    locker.run_once(&key("invoices"), secs(86_400), async |_| Ok::<_, ()>(())).await.unwrap().unwrap();
    eventually("the finished token", secs(60), async || {
        redis.get("shop:invoices").await.is_some_and(|token| &token[12..13] == "8")
    })
    .await;
    let foreign = [
        r#"{"apple": 3}"#,
        // An MD5 sum, a UUID of version 1, one of another variant, and two other spellings of a UUID.
        "d41d8cd98f00b204e9800998ecf8427e",
        "0123456789ab1def8123456789abcdef",
        "0123456789ab4defc123456789abcdef:shop-1",
        "01234567-89ab-4def-8123-456789abcdef",
        &HELD.to_uppercase(),
        &format!("{HELD}: two words"),
    ];
    for (number, value) in foreign.iter().enumerate() {
        let () = redis.command(&["SET", &format!("shop:cache:{number}"), value, "EX", "600"]).await;
    }
    // An application's ids can have the form of a token, but each lock expires within an hour.
    for (number, value) in [HELD, &format!("{HELD}:1042")].into_iter().enumerate() {
        let () = redis.command(&["SET", &format!("shop:user:{number}"), value]).await;
        for seconds in ["4200", "86400"] {
            let name = format!("shop:session:{number}:{seconds}");
            let () = redis.command(&["SET", &name, value, "EX", seconds]).await;
        }
    }
    let table = output(&mut locks(&redis, &["list"])).await;
    let list = run(&mut locks(&redis, &["list", "--json"])).await.json();
    for (lock, row) in list["locks"].as_array().unwrap().iter().zip(&table[1..]) {
        let name = lock["key"].as_str().unwrap();
        let shown = run(&mut locks(&redis, &["show", name, "--json"])).await.json();
        let arguments = ["release", name, shown["token"].as_str().unwrap(), "--yes"];
        let (dry, ended) =
            (run(&mut locks(&redis, &arguments[..3])).await, run(&mut locks(&redis, &arguments)).await);
        let stored = async || redis.get(&format!("shop:{name}")).await;
        assert_eq!(stored().await.is_none(), name == "order:42", "{ended:?}");
        let (kind, words) = match name {
            "order:42" => ("lock", ""),
            "invoices" => ("finished", "finished"),
            _ => ("foreign", "another program"),
        };
        assert_eq!([&lock["kind"], &shown["kind"]], [&json!(kind); 2]);
        if kind != "lock" {
            assert!(row.contains(&format!("({kind})")), "{row}");
            let lines = output(&mut locks(&redis, &["show", name])).await.concat();
            assert!(lines.contains(&format!("kind       {kind}")), "{lines}");
            for refused in [dry, ended] {
                assert!(refused.code == 1 && refused.stdout.is_empty(), "{refused:?}");
                assert!(refused.stderr.contains(words) && refused.stderr.contains("--force"), "{refused:?}");
            }
            let wrong = run(&mut locks(&redis, &["release", name, "other", "--yes", "--force"])).await;
            assert!(wrong.code == 1 && stored().await.is_some(), "{wrong:?}");
            output(locks(&redis, &arguments).arg("--force")).await;
        }
    }
    assert_eq!(redis.keys("*").await, []);
}

#[tokio::test]
async fn lock_with_the_longest_ttl_is_released_without_force() {
    let (redis, longest) = (RedisServer::start().await, secs(3600));
    assert!(tolerant().ttl(longest + ms(1)).build().is_err(), "the tool has a copy of this limit");
    let locker = redis_locker(&redis.url(), "shop", tolerant().ttl(longest));
    let _held = locker.acquire_unsupervised(&key("order:42")).await.unwrap();
    let token = redis.get("shop:order:42").await.unwrap();
    output(&mut locks(&redis, &["release", "order:42", &token, "--yes"])).await;
    assert_eq!(redis.get("shop:order:42").await, None);
}

#[tokio::test]
async fn record_of_a_job_is_not_deleted_with_any_prefix_even_with_force() {
    let redis = RedisServer::start().await;
    for stored in ["shop:job::bills:record", "shop:job:::report:7:record"] {
        for digits in [FINISHED, HELD] {
            let record = format!("{digits}:3,succeeded,1000,1,0,1000,-,8");
            let () = redis.command(&["SET", stored, &record]).await;
            for prefix in ["", "shop:", "shop:job::"] {
                let name = &stored[prefix.len()..];
                let arguments = ["--prefix", prefix, "release", name, &record, "--yes", "--force"];
                for arguments in [&arguments[..6], &arguments] {
                    let ended = run(&mut locks(&redis, arguments)).await;
                    assert!(
                        ended.code == 1 && ended.stderr.contains("record of a scheduled job"),
                        "{ended:?}"
                    );
                }
                let shown = run(&mut locks(&redis, &["--prefix", prefix, "show", name, "--json"])).await;
                assert_eq!(shown.json()["kind"], "job_record");
            }
            assert_eq!(redis.get(stored).await, Some(record));
        }
    }
    let () = redis.command(&["SET", "shop:album:record", HELD, "EX", "600"]).await;
    output(&mut locks(&redis, &["release", "album:record", HELD, "--yes"])).await;
}

#[tokio::test]
async fn release_says_that_the_other_locks_of_the_work_stay_and_how_to_list_them() {
    let redis = RedisServer::start().await;
    for key in ["shop:lot:7", "shop:bidder:1"] {
        let () = redis.command(&["SET", key, HELD, "EX", "600"]).await;
    }
    let answer =
        output(&mut locks(&redis, &["--prefix=shop:", "release", "lot:7", HELD, "--yes"])).await.concat();
    assert!(answer.contains("other locks") && answer.contains("one TTL"), "{answer}");
    assert!(answer.contains("`locks list --prefix=shop:`"), "{answer}");
}
