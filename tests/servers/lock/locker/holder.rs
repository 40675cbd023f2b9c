//! The holder in contention errors and logs, and the value that Redis stores.

use test_support::doubles::Tune;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::traced::Traced;
use test_support::doubles::{key, owner};
use test_support::eventually::{eventually, ms, secs, within};
use test_support::guards::Guards;
use test_support::lockers::tolerant;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tower_redis_lock::telemetry::names::HANDOVERS;
use tower_redis_lock::{AcquireError, Holder, Locker, LostReason, RedisStore};
use tracing::level_filters::LevelFilter;

const HELD_ELSEWHERE: &str = "lock held by another process";
const HELD_HERE: &str = "lock held by this process";

/// An instance of a service.
fn instance(redis: &RedisServer, name: &str) -> Locker {
    let store = RedisStore::new(&redis.url()).unwrap();
    let settings = tolerant().ttl(secs(300)).max_wait(ms(0)).watch_after(ms(0)).build().unwrap();
    Locker::builder(store, "").settings(settings).owner(owner(name)).build().unwrap()
}

/// The holder that refuses an attempt.
async fn held_by(locker: &Locker) -> Option<Holder> {
    match locker.try_guard(&key("k")).await {
        Err(AcquireError::Contended(contended)) => Some(contended),
        other => panic!("not contended: {other:?}"),
    }
}

#[tokio::test]
async fn contention_error_and_log_name_the_holding_instance() {
    let (redis, traced) = (RedisServer::start().await, Traced::start(LevelFilter::DEBUG));
    let (a, b) = (instance(&redis, "orders-a"), instance(&redis, "orders-b"));
    for (holder, other, name) in [(&a, &b, "orders-a/req-81"), (&b, &a, "orders-b/req-81")] {
        let guard = holder.with_owner(owner("req-81")).acquire_unsupervised(&key("k")).await.unwrap();
        let token = redis.get("k").await.unwrap();
        assert_eq!(&token[32..], format!(":{name}"));

        let reported = held_by(other).await.expect("a holder");
        assert_eq!(reported.label(), Some(name));
        let shown = format!("{}… {name}", &token[..8]);
        assert_eq!(reported.to_string(), shown);
        assert_eq!(traced.all(HELD_ELSEWHERE).pop().unwrap().field("holder"), shown);

        let own = held_by(holder).await.expect("a holder");
        assert_eq!((own.label(), own.is_in_this_process()), (Some(name), true));
        assert_eq!(traced.all(HELD_HERE).pop().unwrap().field("holder"), shown);
        assert!(!traced.text().contains(&token[..9]), "a whole token in {}", traced.text());
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn foreign_lock_value_is_shown_truncated_if_short_text_and_otherwise_as_unknown() {
    let (redis, traced) = (RedisServer::start().await, Traced::start(LevelFilter::DEBUG));
    let locker = instance(&redis, "orders-a");
    let set = "return redis.call('SET', KEYS[1], loadstring('return ' .. ARGV[1])(), 'PX', 30000)";
    let huge = format!("'{}'", "x".repeat(129));
    for (value, shown) in [
        ("'cron on db-2'", r#""cron o"…"#),
        ("'\"hi\" you'", r#""\"hi\""…"#),
        ("'8c0e7f06-5bd4-4a4c-9a4c-d6d3a4c1c8f1'", r#""8c0e7f06-5bd4-4a4c"…"#),
        ("'0123456789abcdef0123456789abcdef'", "01234567…"),
        (r"'\255\254\0\1'", "unknown"),
        (r"'two\nlines'", r#""two\n"…"#),
        ("''", "unknown"),
        (&huge, "unknown"),
    ] {
        let () = redis.command(&["EVAL", set, "1", "k", value]).await;
        let reported = held_by(&locker).await;
        assert_eq!(reported.as_ref().map(ToString::to_string).unwrap_or_default(), shown, "{value}");
        assert_eq!(reported.and_then(|holder| holder.label().map(str::to_owned)), None, "{value}");
        let event = traced.all(HELD_ELSEWHERE).pop().unwrap();
        let logged = event.field("holder");
        assert!(
            shown == logged || shown.trim_end_matches('…') == format!("{:?}", logged.trim_end_matches('…')),
            "{logged}"
        );
    }
}

#[tokio::test]
async fn lock_that_was_handed_over_has_the_label_of_its_new_holder() {
    let (redis, recorded) = (RedisServer::start().await, Recorded::start());
    let locker = instance(&redis, "orders-a");
    let patient = locker.with_settings(tolerant().max_wait(secs(60)).build().unwrap());
    let guard = locker.with_owner(owner("first")).acquire_unsupervised(&key("k")).await.unwrap();
    let first = redis.get("k").await.unwrap();
    let second = patient.with_owner(owner("second"));
    let waiter = Running::start(async move { second.acquire_unsupervised(&key("k")).await });
    tokio::task::yield_now().await;
    guard.release().await.unwrap();
    let guard = waiter.end().await.unwrap();
    assert_eq!(recorded.sum(HANDOVERS, &[]), 1.0);
    let second = redis.get("k").await.unwrap();
    assert_eq!((&first[32..], &second[32..]), (":orders-a/first", ":orders-a/second"));
    assert_ne!(first[..32], second[..32]);
    let reported = held_by(&locker).await;
    assert_eq!(reported.as_ref().and_then(Holder::label), Some("orders-a/second"));
    guard.release().await.unwrap();
    assert_eq!(redis.get("k").await, None);
}

#[tokio::test]
async fn redis_notification_detects_the_loss_of_a_lock_with_an_owner_label() {
    let redis = RedisServer::start().await;
    let monitor = redis.monitor().await;
    let locker = instance(&redis, "orders-a");
    // If Redis reports nothing, only the first key is read again.
    let _first = locker.acquire_unsupervised(&key("a")).await.unwrap();
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let read = async |times: usize| {
        eventually("the background task to read the key", secs(15), async || {
            monitor.commands_on("GET", "k").len() >= times
        })
        .await;
    };
    // The acquisition reads it once.
    read(2).await;
    let () = redis.command(&["PEXPIRE", "k", "30000"]).await;
    read(3).await;
    assert!(guard.held().is_held());
    let () = redis.command(&["DEL", "k"]).await;
    let reason = within("the loss", secs(15), guard.held().lost()).await;
    assert_eq!(reason, LostReason::Deleted);
}
