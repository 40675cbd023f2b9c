//! `--json` gives a script the exact keys and labels.

use serde_json::{Value, json};
use test_support::redis_server::RedisServer;

use crate::{locks, output, run};

const DIGITS: &str = "0123456789ab4def8123456789abcdef";

async fn parsed(redis: &RedisServer, arguments: &[&str]) -> Value {
    let ended = run(locks(redis, &["--prefix", "shop:"]).args(arguments).arg("--json")).await;
    let is_harmless = !ended.stdout.concat().contains(|c: char| c.is_control() || c == '\u{202e}');
    assert!(ended.code == 0 && is_harmless, "{ended:?}");
    ended.json()
}

#[tokio::test]
async fn key_and_label_with_any_bytes_are_strings_that_lead_back_to_their_lock() {
    let redis = RedisServer::start().await;
    let label = r#"a"},{"b\n"#;
    let token = format!("{DIGITS}:{label}");
    let texts = ["42", "null", "a\",\"b\\", " a\n\x1b[2J\u{9b}\u{202e}é\0 ", r"a\xff"];
    let keys = texts.map(|text| (text.as_bytes(), text, None));
    for (bytes, text, hex) in keys.into_iter().chain([(&b"a\xff"[..], r"a\xff", Some("61ff"))]) {
        let mut set = redis::cmd("SET");
        set.arg([b"shop:", bytes].concat())
            .arg(&token)
            .exec_async(&mut redis.connection().await)
            .await
            .unwrap();
        let list = parsed(&redis, &["list"]).await;
        let digest = list["locks"][0]["digest"].as_str().unwrap();
        let mut lock = json!({
            "key": text, "key_hex": hex, "digest": digest, "holder": format!("01234567… {label}"),
            "label": label, "kind": "foreign", "ttl_ms": -1, "held_ms": null,
        });
        assert_eq!(
            list,
            json!({"complete": true, "failed_masters": [], "failed_instances": [], "locks": [lock]})
        );

        lock.as_object_mut().unwrap().remove("held_ms");
        for (name, value) in [("token", json!(token)), ("held", json!(true)), ("job", json!(null))] {
            lock[name] = value;
        }
        (lock["complete"], lock["failed_masters"]) = (json!(true), json!([]));
        assert_eq!(parsed(&redis, &["show", digest]).await, lock);
        output(&mut locks(&redis, &["release", digest, &token, "--yes", "--force"])).await;
    }
    assert_eq!(parsed(&redis, &["list"]).await["locks"], json!([]));
    let free = parsed(&redis, &["show", "42"]).await;
    assert_eq!([&free["key"], &free["held"], &free["token"]], [&json!("42"), &json!(false), &json!(null)]);
}

#[tokio::test]
async fn jobs_and_show_give_the_fields_of_a_record() {
    let redis = RedisServer::start().await;
    assert_eq!(parsed(&redis, &["jobs"]).await["jobs"], json!([]));
    let record = format!("{DIGITS}:3,failed,86400000,2,0,1000,86400000,8");
    let () =
        redis.command(&["MSET", "shop:job::7:record", &record, "shop:job:::a\"\n:record", &record]).await;
    let jobs = parsed(&redis, &["jobs"]).await;
    for (job, name, key) in [(&jobs["jobs"][0], Some("7"), "job::7"), (&jobs["jobs"][1], None, "a\"\n")] {
        let shown = parsed(&redis, &["show", key]).await;
        let mut expected = json!({
            "name": name, "state": "failed", "tick": "1970-01-02T00:00:00Z", "tries": 2, "since_ms": null,
            "last_success": "1970-01-01T00:00:01Z", "complete": true,
        });
        assert_eq!(shown["job"], expected);
        for field in ["digest", "key_hex", "holder", "label", "kind", "ttl_ms"] {
            expected[field] = shown[field].clone();
        }
        expected["key"] = json!(key);
        assert_eq!(*job, expected);
        // A job's log lines have this digest, even when its key is free again.
        assert_eq!(parsed(&redis, &["show", job["digest"].as_str().unwrap()]).await, shown);
    }
}
