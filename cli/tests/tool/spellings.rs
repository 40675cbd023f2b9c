//! `locks` finds a key whose parts contain characters that are stored with escapes.

use test_support::lockers::tolerant_locker;
use test_support::process::output_of;
use test_support::redis_server::RedisServer;
use tower_redis_lock::LockKey;

use crate::{failure, locks, output};

#[tokio::test]
async fn cli_shows_and_releases_a_key_typed_with_or_without_escaping() {
    let redis = RedisServer::start().await;
    let locker = tolerant_locker(&redis.url(), "shop");
    for parts in [
        &["order", "urn:x:1"][..],
        &["acme:eu", "order", "urn:x:2", "items"],
        &["client", "::1"],
        &["client", "2001:db8:0:0:0:0:0:1", "login"],
        &["order", "a:b:c:d:e:f:g:h:i:j:k:l:m"],
        &["order", "{100%}"],
    ] {
        let key = LockKey::from_parts(parts).unwrap();
        for typed in [parts.join(":"), format!("shop:{}", parts.join(":")), key.to_string()] {
            let guard = locker.acquire_unsupervised(&key).await.unwrap();
            let shown = output(&mut locks(&redis, &["show", &typed])).await;
            assert_eq!(shown[0], format!("key        {key}"), "{typed}");
            let token = shown.last().unwrap().strip_prefix("token").unwrap().trim();
            output(&mut locks(&redis, &["release", &typed, token, "--yes"])).await;
            assert_eq!(redis.get(&format!("shop:{key}")).await, None);
            let _ = guard.release().await;
        }
    }
    assert_eq!(
        output(&mut locks(&redis, &["show", "order:urn:x:1"])).await,
        ["no lock has the exact key order:urn:x:1"]
    );
}

#[tokio::test]
async fn cli_refuses_an_ambiguous_key_unless_one_lock_matches_exactly() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["MSET", "shop:a%3Ab:c", "one", "shop:a:b%3Ac", "two"]).await;
    let error = failure(&mut locks(&redis, &["release", "a:b:c", "one", "--yes"])).await;
    assert!(error.contains("a%3Ab:c") && error.contains("a:b%3Ac"), "{error}");
    assert_eq!(redis.keys("*").await.len(), 2);
    let () = redis.command(&["SET", "shop:a:b:c", "three"]).await;
    assert!(output(&mut locks(&redis, &["show", "a:b:c"])).await.last().unwrap().ends_with("three"));
}

#[tokio::test]
async fn cli_points_out_an_invisible_character_in_a_key_and_releases_nothing() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["MSET", "shop:order:42", "token", "shop:new york", "token"]).await;
    let hints =
        |arguments: &[&str]| String::from_utf8(output_of(&mut locks(&redis, arguments)).stderr).unwrap();
    for (typed, hint) in [
        ("order:42 ", r#""order:42 " ends with a space"#),
        (" order:42", r#"" order:42" begins with a space"#),
        ("order: 42", r#""order: 42" contains a space"#),
        ("shop:order:42\r", r#""order:42\r" ends with a line end"#),
        ("order:\t42", r#""order:\t42" contains a tab"#),
        ("order:42\u{a0}", r#""order:42\u{a0}" ends with a no-break space"#),
        ("\u{feff}order:42", r#""\u{feff}order:42" begins with the invisible character U+FEFF"#),
        ("order:4\u{200b}2", r#""order:4\u{200b}2" contains the invisible character U+200B"#),
    ] {
        for arguments in [&["show", typed][..], &["release", typed, "token", "--yes"]] {
            let text = hints(arguments);
            assert!(text.contains(hint) && text.contains("Did you mean order:42?"), "{text}");
        }
    }
    assert!(redis.get("shop:order:42").await.is_some());
    for arguments in [["show", "order:43 "], ["digest", "order:43 "]] {
        let text = hints(&arguments);
        assert!(text.contains("ends with a space") && !text.contains("Did you mean"), "{text}");
    }
    assert_eq!(hints(&["show", "new york"]), "");
    assert!(!hints(&["show", "é:43"]).contains("The key"));
}
