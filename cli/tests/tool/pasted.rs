//! An operator copies a key, a digest or a hint, and pastes it into `locks`.

use std::process::Command;

use axum::Router;
use test_support::guards::Guards;
use test_support::lockers::{builder_on, tolerant, tolerant_locker};
use test_support::process::output_of;
use test_support::redis_server::RedisServer;
use tower_redis_lock::inspect::InspectService;
use tower_redis_lock::telemetry::KeyDisplay;
use tower_redis_lock::{LockKey, Locker, RedisStore};

use crate::{HELD, command, failure, folder, locks, output};

/// Keys that a log, `redis-cli` or a shell treats specially, each with the form that `list` prints.
const KEYS: [(&[u8], &str); 18] = [
    ("order:müller".as_bytes(), "order:müller"),
    (b"order:o'brien", "order:o'brien"),
    (br#""quoted""#, r#""quoted""#),
    (br"user:CORP\tom", r"user:CORP\tom"),
    (b"order:\xff\x00", r"order:\xff\u{0}"),
    (b"line\nbell\x07\x08", r"line\nbell\u{7}\u{8}"),
    (b"C:\\new\xff", r"C:\\new\xff"),
    ("rtl:\u{202e}".as_bytes(), r"rtl:\u{202e}"),
    (b"new york;$HOME `id` *", "new york;$HOME `id` *"),
    (b"order:42 ", r"order:42\u{20}"),
    (b"  a b  ", r"\u{20}\u{20}a b\u{20}\u{20}"),
    (br"C:\new ", r"C:\\new\u{20}"),
    ("\u{3000}a\u{a0}b\u{a0}".as_bytes(), "\\u{3000}a\u{a0}b\\u{a0}"),
    ("\"שלום\u{200f}\"".as_bytes(), r#""שלום\u{200f}""#),
    (b"\"a\\\xff\"", r#""a\\\xff""#),
    (b"page\x0c\x1b", r"page\u{c}\u{1b}"),
    (b"~", "~"),
    (b"-1", "-1"),
];

pub(crate) fn key(bytes: &[u8]) -> LockKey {
    LockKey::without_escaping(bytes).unwrap()
}

/// Runs a command that has to succeed, and returns its stdout and its stderr.
pub(crate) fn streams(command: &mut Command) -> (String, String) {
    let output = output_of(command);
    assert!(output.status.success(), "{command:?}: {output:?}");
    (String::from_utf8(output.stdout).unwrap(), String::from_utf8(output.stderr).unwrap())
}

pub(crate) fn field<'a>(shown: &'a str, name: &str) -> &'a str {
    let value = shown.lines().find_map(|line| line.strip_prefix(&format!("{name:11}")));
    value.unwrap_or_else(|| panic!("no {name} in {shown:?}"))
}

/// `digest` on a port where no Redis listens.
pub(crate) fn digest(text: &str) -> (String, String) {
    let mut digest = command();
    digest.env("REDIS_URL", "redis://127.0.0.1:1").env("LOCK_PREFIX", "shop");
    streams(digest.args(["digest", "--", text]))
}

/// A locker that logs its keys instead of their digests.
pub(crate) fn plain_locker(redis: &RedisServer) -> Locker {
    let locker = builder_on(RedisStore::new(&redis.url()).unwrap(), "shop", tolerant());
    locker.show_keys(KeyDisplay::Plain).build().unwrap()
}

/// The one key that `pattern` matches, as `redis-cli` prints it on a terminal.
fn in_redis_cli(redis: &RedisServer, pattern: &str) -> String {
    let (line, _) =
        streams(Command::new("redis-cli").args(["-u", &redis.url(), "--no-raw", "KEYS", pattern]));
    line.strip_prefix("1) ").unwrap().trim_end().to_owned()
}

#[tokio::test]
async fn key_from_list_a_log_or_redis_cli_is_shown_and_released_in_the_form_of_list() {
    let redis = RedisServer::start().await;
    let (locker, plain) = (tolerant_locker(&redis.url(), "shop"), plain_locker(&redis));
    let long = "ü".repeat(120);
    for (bytes, listed) in KEYS.into_iter().chain([(long.as_bytes(), &*long)]) {
        let key = key(bytes);
        let guard = locker.acquire_unsupervised(&key).await.unwrap();
        assert!(streams(&mut locks(&redis, &["list"])).0.contains(&format!("  {listed}  ")), "{listed}");
        let (logged, scanned) = (plain.shown_key(&key), in_redis_cli(&redis, "shop:*"));
        let in_json = serde_json::to_string(&logged).unwrap();
        guard.release().await.unwrap();

        for pasted in [listed.to_owned(), key.to_string(), format!("\"{logged}\""), logged, in_json, scanned]
        {
            let guard = locker.acquire_unsupervised(&key).await.unwrap();
            let (shown, _) = streams(&mut locks(&redis, &["show", "--", &pasted]));
            assert_eq!(field(&shown, "key"), listed, "{pasted}");
            assert_eq!(field(&shown, "digest"), locker.shown_key(&key), "{pasted}");
            let (digest, notes) = digest(&pasted);
            assert!((digest + &notes).contains(&locker.shown_key(&key)), "{pasted}: {notes}");

            let token = field(&shown, "token");
            let (answer, _) = streams(&mut locks(&redis, &["release", "--", &pasted, token]));
            assert!(answer.starts_with(&format!("{listed} is held under this token")), "{answer}");
            let (answer, _) = streams(&mut locks(&redis, &["release", "--yes", "--", &pasted, token]));
            assert!(answer.starts_with(&format!("{listed} is released")), "{answer}");
            assert_eq!(redis.command::<Vec<Vec<u8>>>(&["KEYS", "shop:*"]).await, [[0_u8; 0]; 0]);
            let _lost = guard.release().await;
        }
        assert_eq!(
            output(&mut locks(&redis, &["show", "--", listed])).await,
            [format!("no lock has the exact key {listed}")]
        );
    }
}

#[tokio::test]
async fn key_that_contains_a_backslash_wins_over_its_unescaped_form() {
    let redis = RedisServer::start().await;
    // The second text names its key only with `%25` for `%`.
    let (long, short) = (r"\x41".repeat(65), "A".repeat(65));
    let texts = [(r"a\x41", r"a\x41", "aA"), (r"b\x41%", r"b\x41%25", "bA%"), (&long, &long, &short)];
    for (text, stored, unescaped) in texts {
        let (stored_key, other_key) = (format!("shop:{stored}"), format!("shop:{unescaped}"));
        for key in [&stored_key, &other_key] {
            let () = redis.command(&["SET", key, HELD, "EX", "600"]).await;
        }
        let answer = output(&mut locks(&redis, &["release", text, HELD, "--yes"])).await;
        assert!(answer[0].starts_with(&format!("{stored} is released")), "{answer:?}");
        assert_eq!((redis.get(&stored_key).await, redis.get(&other_key).await), (None, Some(HELD.into())));
    }
}

#[tokio::test]
async fn text_with_a_malformed_escape_is_free_and_a_text_that_stays_too_long_is_refused() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["SET", "shop:a\u{1}", "token"]).await;
    for text in ["a\\", r"a\x1", r"a\x+1", r"a\u{}", r"a\u{+1}", r"a\u{1", r"a\u{d800}", "\"\"", "\""] {
        assert_eq!(
            output(&mut locks(&redis, &["show", text])).await,
            [format!("no lock has the exact key {text}")]
        );
    }
    for text in ["x".repeat(257), r"\xff".repeat(257), "x".repeat(5000)] {
        let refused = output_of(&mut locks(&redis, &["show", &text]));
        assert_eq!(refused.status.code(), Some(2));
        assert!(String::from_utf8(refused.stderr).unwrap().contains("over 256 bytes"));
    }
}

#[tokio::test]
async fn long_key_with_a_backslash_is_refused_unless_its_unescaped_form_names_a_lock() {
    let redis = RedisServer::start().await;
    let locker = tolerant_locker(&redis.url(), "shop");
    for (escape, byte) in [(r"\n", "\n"), (r#"\""#, "\"")] {
        let start = format!("{{{}", "x".repeat(254));
        let (text, unescaped) = (format!("{start}{escape}"), key(format!("{start}{byte}").as_bytes()));
        assert_eq!(text.len(), 257);
        let _shortened = locker.acquire_unsupervised(&key(text.as_bytes())).await.unwrap();
        for arguments in [&["show", &text][..], &["release", &text, "token", "--yes"]] {
            let refused = output_of(&mut locks(&redis, arguments));
            assert_eq!((refused.status.code(), &*refused.stdout), (Some(2), &b""[..]), "{refused:?}");
            let error = String::from_utf8(refused.stderr).unwrap();
            assert!(error.contains("over 256 bytes") && error.contains("added the escapes"), "{error}");
        }
        let (_, notes) = digest(&text);
        assert!(notes.contains("over 256 bytes") && notes.contains(&locker.shown_key(&unescaped)), "{notes}");

        let _unescaped = locker.acquire_unsupervised(&unescaped).await.unwrap();
        let (shown, notes) = streams(&mut locks(&redis, &["show", &text]));
        assert_eq!(field(&shown, "digest"), locker.shown_key(&unescaped));
        assert!(notes.contains(OTHER_SPELLING), "{notes}");

        // Without the prefix, both texts have at most 256 bytes.
        for fits in [text[1..].to_owned(), format!("shop:{}", &text[5..])] {
            assert!(
                streams(&mut locks(&redis, &["show", &fits])).0.starts_with("no lock has the exact key "),
                "{fits}"
            );
            assert!(!digest(&fits).1.contains("over 256 bytes"), "{fits}");
        }
    }
}

const OTHER_SPELLING: &str = "This answer is for";

#[tokio::test]
async fn answer_for_another_spelling_is_pointed_out_but_a_removed_prefix_is_not() {
    let redis = RedisServer::start().await;
    for (given, held, is_other) in [
        ("/a%20b", "/a b", true),
        ("shop:/a%20b", "/a b", true),
        (r"m\xc3\xbcller", "müller", true),
        (r"a\n", "a\n", true),
        ("\"quoted\"", "quoted", true),
        ("order:urn:1", "order:urn%3A1", true),
        ("bills", "job::bills", true),
        ("/a%20b", "/a%20b", false),
        ("shop:/a b", "/a b", false),
    ] {
        let () = redis.command(&["SET", &format!("shop:{held}"), HELD, "EX", "600"]).await;
        let commands = [&["show", given][..], &["release", given, HELD], &["release", given, HELD, "--yes"]];
        for arguments in commands {
            let (_, notes) = streams(&mut locks(&redis, arguments));
            let is_noted = notes.contains(OTHER_SPELLING) && notes.contains(given);
            assert!(if is_other { is_noted } else { notes.is_empty() }, "{arguments:?}: {notes}");
        }
        assert_eq!(redis.keys("*").await, []);
        let (_, notes) = streams(&mut locks(&redis, &["show", given]));
        assert!(!notes.contains(OTHER_SPELLING), "{notes}");
    }
}

#[tokio::test]
async fn key_with_the_text_around_it_gives_the_answer_of_the_key_alone() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["SET", "shop:order:42", "token"]).await;
    for id in ["42", "43"] {
        let alone = output(&mut locks(&redis, &["show", &format!("order:{id}")])).await;
        for text in [
            "`order:ID`",
            "“order:ID”",
            "'order:ID',",
            "\"order:ID\"\r",
            r#" 1) "shop:order:ID""#,
            r#"lock lost key="shop:order:ID" reason="deleted""#,
            r#"fields_key="shop:order:ID""#,
            "lock.key=shop:order:ID reason=deleted",
            r#"{"log":"lock lost key=\"shop:order:ID\"\n"}"#,
        ] {
            assert_eq!(output(&mut locks(&redis, &["show", &text.replace("ID", id)])).await, alone, "{text}");
        }
    }
    let () = redis.command(&["SET", "shop:`order:42`", "exact"]).await;
    assert_eq!(field(&streams(&mut locks(&redis, &["show", "`order:42`"])).0, "token"), "exact");
}

#[tokio::test]
async fn digest_does_not_print_one_text_for_two_keys() {
    let locker = tolerant_locker("redis://127.0.0.1:1", "shop");
    let (_, notes) = digest(r"a\u{20}");
    let expected = format!("the key that its escapes stand for is {}", locker.shown_key(&key(b"a ")));
    assert!(notes.contains(&expected), "{notes}");
}

#[tokio::test]
async fn token_is_accepted_as_show_prints_it_and_with_added_quotes_or_whitespace() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["SET", "shop:k", "token "]).await;
    let (shown, _) = streams(&mut locks(&redis, &["show", "k"]));
    streams(&mut locks(&redis, &["release", "k", field(&shown, "token"), "--yes", "--force"]));
    assert_eq!(redis.get("shop:k").await, None);
    for pasted in ["\"token\"", "token ", "token\r", " `token`\n"] {
        let () = redis.command(&["SET", "shop:k", "token"]).await;
        streams(&mut locks(&redis, &["release", "k", pasted, "--yes", "--force"]));
        assert_eq!(redis.get("shop:k").await, None, "{pasted}");
    }
}

/// Runs the command that `message` has between backticks, in a shell with only these `variables`.
fn paste_hint(message: &str, variables: &[(&str, &str)]) -> String {
    let hint = &message[message.find("`locks ").unwrap() + 1..message.rfind('`').unwrap()];
    let mut shell = Command::new("/bin/sh");
    shell.env_clear().env("PATH", folder()).env("HOME", "/home");
    streams(shell.envs(variables.iter().copied()).args(["-c", hint])).0
}

#[tokio::test]
async fn hint_of_release_shows_the_lock_if_it_is_pasted_into_a_shell() {
    let redis = RedisServer::start().await;
    let (url, locker) = (redis.url(), tolerant_locker(&redis.url(), "shop"));
    for (bytes, listed) in KEYS {
        let guard = locker.acquire_unsupervised(&key(bytes)).await.unwrap();
        let (shown, _) = streams(&mut locks(&redis, &["show", "--", listed]));
        for token in ["", &field(&shown, "token")[..8]] {
            let error = failure(&mut locks(&redis, &["release", "--yes", "--", listed, token])).await;
            let pasted = paste_hint(&error, &[("REDIS_URL", &url), ("LOCK_PREFIX", "shop")]);
            assert_eq!(field(&pasted, "key"), listed, "{error}");
        }
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn hint_repeats_the_options_of_the_command_but_no_password() {
    let redis = RedisServer::start().await;
    for key in ["my shop:1", "my shop:-1"] {
        let () = redis.command(&["SET", key, HELD, "EX", "600"]).await;
    }
    let () = redis.command(&["ACL", "SETUSER", "ops", "on", ">hunter2", "~*", "+@all"]).await;
    let release = async |url: &str, key: &str| {
        let options = ["--redis-url", url, "release", "--prefix", "my shop", "--yes", "--", key, &HELD[..8]];
        failure(command().args(options)).await
    };
    for key in ["1", "-1"] {
        assert_eq!(field(&paste_hint(&release(&redis.url(), key).await, &[]), "key"), key);
    }
    let error = release(&redis.url().replace("//", "//ops:hunter2@"), "1").await;
    assert!(error.contains("--redis-url=YOUR_URL") && !error.contains("hunter2"), "{error}");
}

#[tokio::test]
async fn id_from_a_url_finds_its_lock_but_an_escaped_colon_separates_no_parts() {
    let redis = RedisServer::start().await;
    let locker = tolerant_locker(&redis.url(), "shop");
    for (id, text) in [("müller", "order:m%C3%BCller"), ("a b:c", "shop:order:a%20b%3ac")] {
        let key = LockKey::from_parts(["order", id]).unwrap();
        let _guard = locker.acquire_unsupervised(&key).await.unwrap();
        assert_eq!(field(&streams(&mut locks(&redis, &["show", text])).0, "digest"), locker.shown_key(&key));
        assert!(digest(text).1.contains(&locker.shown_key(&key)), "{text}");
    }
    let () = redis.command(&["SET", "shop:order:a:b", "token"]).await;
    assert_eq!(
        output(&mut locks(&redis, &["show", "order:a%3Ab"])).await,
        ["no lock has the exact key order:a%3Ab"]
    );
}

#[tokio::test]
async fn digest_of_an_id_from_a_request_also_names_the_digest_that_logs_have() {
    let locker = tolerant_locker("redis://127.0.0.1:1", "shop");
    for id in ["50%off", "{1}", "a\tb"] {
        let logged = locker.shown_key(&LockKey::from_parts(["order", id]).unwrap());
        let text = format!("order:{id}");
        let (answer, notes) = digest(&text);
        assert_eq!(answer.trim(), locker.shown_key(&key(text.as_bytes())));
        assert!(notes.contains(&logged), "{notes}");
        assert!(digest(&format!("shop:{text}")).1.contains(&logged), "{id}");
    }
    for text in ["order:42", "order:müller", "order:o'brien", r"user:CORP\max"] {
        assert_eq!(digest(text), (locker.shown_key(&key(text.as_bytes())) + "\n", String::new()));
    }
}

#[tokio::test]
async fn plain_key_of_an_instance_is_printed_in_the_form_of_list() {
    let redis = RedisServer::start().await;
    let (locker, key) = (plain_locker(&redis), key("order:müller".as_bytes()));
    let _held = locker.acquire_unsupervised(&key).await.unwrap();
    locker.try_guard(&key).await.unwrap_err();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let inspect = format!("http://{}/locks", listener.local_addr().unwrap());
    let app = Router::new().route_service("/locks", InspectService::new(locker));
    tokio::spawn(async move { axum::serve(listener, app).await });
    for arguments in [&["hot", &inspect][..], &["list", "--inspect", &inspect]] {
        let text = output(&mut locks(&redis, arguments)).await.concat();
        assert!(text.contains("shop:order:müller") && !text.contains('\\'), "{text}");
    }
}

#[tokio::test]
async fn each_key_that_list_prints_finds_its_own_lock_in_the_table_and_in_json() {
    let redis = RedisServer::start().await;
    let locker = tolerant_locker(&redis.url(), "shop");
    let (long, mut guards) = ("x".repeat(300), Vec::new());
    // The first text is that of a key in `KEYS`, without its quotes.
    for bytes in ["שלום\u{200f}".as_bytes(), long.as_bytes(), b"q key=~ key=-1", b"0123456789abcdef  x"]
        .into_iter()
        .chain(KEYS.map(|(bytes, _)| bytes))
    {
        guards.push(locker.acquire_unsupervised(&key(bytes)).await.unwrap());
    }
    let (table, json) =
        (streams(&mut locks(&redis, &["list"])).0, streams(&mut locks(&redis, &["list", "--json"])).0);
    let in_json = json.split(r#"{"key":"#).skip(1).map(|rest| rest.split_once(r#","key_hex""#).unwrap().0);
    assert_eq!(in_json.clone().count(), guards.len());
    for (row, in_json) in table.lines().skip(1).zip(in_json) {
        let listed = row[40..].rsplit_once("  ").unwrap().0.trim_end();
        for text in [row, listed, in_json] {
            let (shown, _) = streams(&mut locks(&redis, &["show", "--", text]));
            assert_eq!(field(&shown, "digest"), &row[..16], "{text}");
        }
    }
}
