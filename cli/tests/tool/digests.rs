//! `locks` finds a lock by a digest, whatever text was copied with it.

use axum::Router;
use test_support::guards::Guards;
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use tower_redis_lock::inspect::InspectService;

use crate::pasted::{digest, field, key, plain_locker, streams};
use crate::{locks, output, run, serve};

#[tokio::test]
async fn digest_from_a_log_line_shows_its_lock_or_fails_if_the_user_may_not_scan() {
    let redis = RedisServer::start().await;
    let (locker, order) = (tolerant_locker(&redis.url(), "shop"), key(b"order:42"));
    let _guard = locker.acquire_unsupervised(&order).await.unwrap();
    let logged = locker.shown_key(&order);
    let in_json = format!(r#""key":"{logged}","#);
    let line = format!(r#"lock="bills" key={logged} reason="deleted" held_for=1.2s"#);
    for text in [
        logged.to_uppercase(),
        format!("{logged}/1"),
        format!("key={logged}\n"),
        format!("`{logged}`"),
        format!("WARN request{{api_key=1 uri=/{}?key=2}}: lock lost {line}", "x".repeat(256)),
        format!("lock lost \x1b[3mkey\x1b[0m\x1b[2m=\x1b[0m{logged}"),
        format!("lock lost, key: {logged}, reason: deleted"),
        format!(r#"{{"message":"lock lost",{in_json}"reason":"deleted"}}"#),
        format!(r#"fields_key="{logged}""#),
        format!(r#"{{"span_id":"4111111111111111","log":"lost\n{logged}\u001b[0m"}}"#),
        format!(r#"{{"log":"hash\u001b[2m=\u001b[0m{logged}"}}"#),
        format!("who holds ({logged})?"),
        format!("|warn|{logged}|"),
        format!("Look at {logged}."),
        format!("key=free hash={logged}"),
        in_json,
        line,
    ] {
        assert_eq!(field(&streams(&mut locks(&redis, &["show", &text])).0, "key"), "order:42");
        assert!(digest(&text).1.contains("looks like a digest"), "{text}");
    }
    let two = run(&mut locks(&redis, &["show", &format!("a key=4111111111111111\nb key={logged}")])).await;
    assert!(two.code == 2 && two.stderr.contains("several keys"), "{two:?}");
    for absent in [format!("{logged}/2"), "4111111111111111".to_owned()] {
        let (answer, notes) = streams(&mut locks(&redis, &["show", &absent]));
        assert_eq!(answer, format!("no held lock has the key or digest {absent}\n"));
        assert!(notes.contains("The prefix is"), "{notes}");
    }

    let () = redis.command(&["ACL", "SETUSER", "default", "-scan"]).await;
    for arguments in [&["show", &logged][..], &["release", &logged, "token", "--yes"]] {
        let refused = run(&mut locks(&redis, arguments)).await;
        assert!(refused.code == 1 && refused.stdout.is_empty(), "{refused:?}");
        assert!(refused.stderr.contains("digest") && refused.stderr.contains("administrator"), "{refused:?}");
    }
    // With its prefix, a key of 16 digits is no digest.
    assert_eq!(
        output(&mut locks(&redis, &["show", "shop:4111111111111111"])).await,
        ["no lock has the exact key 4111111111111111"]
    );
}

#[tokio::test]
async fn key_or_digest_of_a_semaphore_whose_first_place_is_free_shows_another_place() {
    let redis = RedisServer::start().await;
    let (locker, export) =
        (tolerant_locker(&redis.url(), "shop"), key(b"export").at_most(3.try_into().unwrap()));
    let () = redis
        .command(&["MSET", "shop:place:2:{shop:export}", "two", "shop:place:3:{shop:export}", "three"])
        .await;
    let logged = locker.shown_key(&export);
    let (shown, notes) = streams(&mut locks(&redis, &["show", &logged]));
    assert!(field(&shown, "token") == "two" && notes.contains(&format!("{logged}/3")), "{shown}{notes}");
    let list = output(&mut locks(&redis, &["list"])).await;
    assert_eq!(list[0].find("KEY"), list[1].find("place:"), "{list:#?}");

    let () = redis.command(&["ACL", "SETUSER", "default", "-scan"]).await;
    assert_eq!(streams(&mut locks(&redis, &["show", "export"])), (shown, notes));
    let () = redis.command(&["SET", "shop:place:255:{shop:t:a%3Ab}", "last"]).await;
    for text in ["t:a%3Ab", "t:a:b"] {
        assert_eq!(field(&streams(&mut locks(&redis, &["show", text])).0, "token"), "last");
    }
}

#[tokio::test]
async fn held_key_of_16_digits_and_free_keys_of_other_shapes_are_not_called_digests() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["SET", "shop:0123456789abcdef", "token"]).await;
    let (shown, notes) = streams(&mut locks(&redis, &["show", "0123456789abcdef"]));
    assert_eq!((field(&shown, "token"), &*notes), ("token", ""));
    for text in ["0123456789abcde", "0123456789abcdef0", "0123456789abcdeg", "0123456789abcdef/x"] {
        let (answer, notes) = streams(&mut locks(&redis, &["show", text]));
        assert_eq!(answer, format!("no lock has the exact key {text}\n"));
        assert!(notes.contains("The prefix is") && !notes.contains("digest"), "{notes}");
    }
}

#[tokio::test]
async fn row_of_list_or_hot_shows_its_lock_with_a_digest_or_a_plain_key() {
    let redis = RedisServer::start().await;
    for (locker, name) in
        [(tolerant_locker(&redis.url(), "shop"), "order:42"), (plain_locker(&redis), "new york")]
    {
        let guard = locker.acquire_unsupervised(&key(name.as_bytes())).await.unwrap();
        locker.try_guard(&key(name.as_bytes())).await.unwrap_err();
        let (port, _server) = serve(Router::new().route_service("/", InspectService::new(locker))).await;
        let page = format!("127.0.0.1:{port}");
        for arguments in [&["list"][..], &["list", "--inspect", &page], &["hot", &page]] {
            let rows = output(&mut locks(&redis, arguments)).await;
            for text in [&rows[1], &rows.join("\n")] {
                assert_eq!(field(&streams(&mut locks(&redis, &["show", text])).0, "key"), name, "{text}");
            }
        }
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn text_with_the_digests_of_two_held_locks_is_refused() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["MSET", "shop:one", "1", "shop:two", "2"]).await;
    let rows = output(&mut locks(&redis, &["list"])).await.join("\n");
    let refused = run(&mut locks(&redis, &["show", &rows])).await;
    assert!(refused.code == 2 && refused.stderr.contains("one two"), "{refused:?}");
}

#[tokio::test]
async fn key_with_an_id_of_16_digits_needs_no_scan() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["ACL", "SETUSER", "default", "-scan"]).await;
    for text in [
        "order:ID",
        "ID:items",
        "order:{ID}",
        "/orders/ID",
        "order-ID",
        "order_ID",
        "ID@shop.example",
        "{ID}:cart",
    ] {
        let text = text.replace("ID", "4000123412341234");
        assert_eq!(
            output(&mut locks(&redis, &["show", &text])).await,
            [format!("no lock has the exact key {text}")]
        );
    }
}

#[tokio::test]
async fn line_of_a_refused_nested_wait_means_its_key_and_never_a_lock_that_it_was_holding() {
    let redis = RedisServer::start().await;
    let (locker, lot, bidder) = (tolerant_locker(&redis.url(), "shop"), key(b"lot:7"), key(b"bidder:3"));
    let (wanted, held) = (locker.shown_key(&bidder), locker.shown_key(&lot));
    let lines = [
        format!(r#"lock not acquired lock="holdings" key={wanted} holding=[{held}] attempts=9"#),
        format!(r#"fields_key="{wanted}" fields_holding="[{held}]""#),
        format!(r#"{{"fields":{{"key":"{wanted}","holding":"[{held}, and 2 more]"}}}}"#),
    ];
    let _lot = locker.acquire_unsupervised(&lot).await.unwrap();
    for line in &lines {
        let (shown, _) = streams(&mut locks(&redis, &["show", line]));
        assert!(shown.contains(&wanted) && !shown.contains("lot:7"), "{shown}");
    }
    let _bidder = locker.acquire_unsupervised(&bidder).await.unwrap();
    for line in &lines {
        assert_eq!(field(&streams(&mut locks(&redis, &["show", line])).0, "key"), "bidder:3");
    }
}

#[tokio::test]
async fn free_key_in_the_field_key_wins_over_other_words_and_needs_no_scan_if_it_is_plain() {
    let redis = RedisServer::start().await;
    let locker = tolerant_locker(&redis.url(), "shop");
    let _held = locker.acquire_unsupervised(&key(b"lot:7")).await.unwrap();
    let (held, free) = (locker.shown_key(&key(b"lot:7")), locker.shown_key(&key(b"order:42")));
    let (shown, _) = streams(&mut locks(&redis, &["show", &format!("request{{parent={held}}}: key={free}")]));
    assert!(shown.contains(&free) && !shown.contains("lot:7"), "{shown}");
    let () = redis.command(&["ACL", "SETUSER", "default", "-scan"]).await;
    let line = r#"INFO span_id=00f067aa0ba902b7 lock lost key="shop:order:42""#;
    assert_eq!(output(&mut locks(&redis, &["show", line])).await, ["no lock has the exact key order:42"]);
}

#[tokio::test]
async fn user_who_may_not_read_the_places_still_finds_a_held_key_by_another_spelling() {
    let redis = RedisServer::start().await;
    redis.rival_takes("shop:user:a%3Ab").await;
    let () = redis.command(&["ACL", "SETUSER", "default", "resetkeys", "~shop:user:*"]).await;
    for text in ["user:a:b", r#""user:a%3Ab""#] {
        assert_eq!(field(&streams(&mut locks(&redis, &["show", text])).0, "key"), "user:a%3Ab", "{text}");
    }
}

#[tokio::test]
async fn field_holding_that_is_pasted_alone_shows_its_lock() {
    let redis = RedisServer::start().await;
    let locker = tolerant_locker(&redis.url(), "shop");
    let _held = locker.acquire_unsupervised(&key(b"lot:7")).await.unwrap();
    let hashed = format!("holding=[{}]", locker.shown_key(&key(b"lot:7")));
    for text in [&hashed, r#"holding=["shop:lot:7"]"#] {
        assert_eq!(field(&streams(&mut locks(&redis, &["show", text])).0, "key"), "lot:7", "{text}");
    }
}
