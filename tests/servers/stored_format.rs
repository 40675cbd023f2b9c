//! What is stored in Redis. Instances of different releases exclude each other only while they
//! agree on it, so an expected value in this file never changes.

use std::num::NonZeroU8;
use std::time::{SystemTime, UNIX_EPOCH};

use axum::{Router, body::Body, routing::post};
use http::{Request, StatusCode};
use test_support::eventually::{eventually, eventually_some, secs, within};
use test_support::guards::Guards;
use test_support::history::now_us;
use test_support::lockers::{builder_on, redis_locker, tolerant, tolerant_locker, ttl_and_wait};
use test_support::redis_server::RedisServer;
use tower::ServiceExt;
use tower_redis_lock::{
    AcquireError, HeaderKey, HeldLock, LockKey, LockLayer, OwnerLabel, PathKey, RedisStore, RouteKey,
    Schedule,
};

const RUNNING: &str = "0123456789ab4def8123456789abcdef:old-1/request-7";
const FINISHED: &str = "0123456789ab8def8123456789abcdef:old-1";

fn order() -> LockKey {
    LockKey::from_parts(["order", "42"]).unwrap()
}

/// The matching keys, sorted. Each must have an expiry.
async fn names(redis: &RedisServer, pattern: &str) -> Vec<String> {
    let mut keys = redis.keys(pattern).await;
    assert!(keys.iter().all(|(_, remaining)| *remaining > 0), "{keys:?}");
    keys.sort();
    keys.into_iter().map(|(name, _)| name).collect()
}

fn check_token(token: &str, version: &str, label: &str) {
    let (digits, rest) = token.split_at(32);
    assert!(digits.bytes().all(|digit| b"0123456789abcdef".contains(&digit)), "{token}");
    assert_eq!((&digits[12..13], rest), (version, label), "{token}");
}

#[tokio::test]
async fn lock_is_stored_as_a_random_token_under_the_prefixed_and_escaped_key() {
    let redis = RedisServer::start().await;
    let longest = "x".repeat(256);
    let cut = format!("{longest}#15eb95a462ee20bd91a415ae2d4aed341288186ddaa2b37908f7d592f0c3f85f");
    let hashed = "2bb80d537b1da3e38bd30361aa855686bde0eacd7162fef6a25fe97bf527a25b";
    for (prefix, key, expected) in [
        ("shop:", Ok(order()), "shop:order:42"),
        ("shop", Ok(order()), "shop:order:42"),
        ("shop/", Ok(order()), "shop/order:42"),
        ("", LockKey::from_parts(["a:b", "%{}\n\x7f", "ä /"]), "a%3Ab:%25%7B%7D%0A%7F:ä /"),
        ("", LockKey::new("a:b%{c}"), "a:b%{c}"),
        ("", LockKey::without_escaping(&longest), &longest),
        ("", LockKey::without_escaping("x".repeat(257)), &cut),
        ("", LockKey::hashed("secret"), hashed),
    ] {
        let guard = tolerant_locker(&redis.url(), prefix).acquire_unsupervised(&key.unwrap()).await.unwrap();
        check_token(&redis.get(expected).await.expect(expected), "4", "");
        assert!((1..=30_000).contains(&redis.pttl(expected).await));
        guard.release().await.unwrap();
        assert_eq!(redis.get(expected).await, None);
    }
}

#[tokio::test]
async fn request_lock_is_stored_under_the_extracted_key_with_instance_and_request_labels() {
    let redis = RedisServer::start().await;
    let builder = builder_on(RedisStore::new(&redis.url()).unwrap(), "shop:", tolerant());
    let locker = builder.owner(OwnerLabel::new("new-1").unwrap()).build().unwrap();
    let route = || RouteKey::new("order:{id}").unwrap().typed::<String>("id").unwrap();
    let by_number = RouteKey::new("order:{id}").unwrap().typed::<u64>("id").unwrap();
    let path = PathKey::new("/{id}", "order:{id}").unwrap().typed::<String>("id").unwrap();
    let tenant = |template| HeaderKey::new("x-tenant", template).unwrap().typed::<String>();
    for (layer, id, expected) in [
        (LockLayer::new(locker.clone(), route()), "a%3ab%20c", "shop:order:a%3Ab c"),
        (LockLayer::new(locker.clone(), by_number), "042", "shop:order:42"),
        (LockLayer::new(locker.clone(), path), "x:y", "shop:order:x%3Ay"),
        (LockLayer::new(locker.clone(), tenant("{tenant}")), "1", "shop:ac%3Ame"),
        (LockLayer::new(locker.clone(), tenant("{tenant}:order:1")), "1", "shop:ac%3Ame:order:1"),
    ] {
        let layer = layer.request_label(|_| OwnerLabel::new("request-7").ok());
        let handler = async |lock: HeldLock| lock.hold_at_least(secs(60));
        let app = Router::new().route("/{id}", post(handler).route_layer(layer));
        let request = Request::post(format!("/{id}")).header("x-tenant", "ac:me").body(Body::empty());
        assert_eq!(app.oneshot(request.unwrap()).await.unwrap().status(), StatusCode::OK);
        check_token(&redis.get(expected).await.expect(expected), "8", ":new-1/request-7");
    }
}

#[tokio::test]
async fn existing_token_in_redis_blocks_acquisition_and_exposes_its_label_and_state() {
    let redis = RedisServer::start().await;
    let locker = tolerant_locker(&redis.url(), "shop:");
    for (token, label, is_finished) in [(RUNNING, "old-1/request-7", false), (FINISHED, "old-1", true)] {
        let () = redis.command(&["SET", "shop:order:42", token, "PX", "60000"]).await;
        assert!(matches!(locker.try_guard(&order()).await, Err(AcquireError::Contended(_))));
        let holder = locker.holder(&order()).await.unwrap().unwrap();
        assert_eq!((holder.label(), holder.is_finished()), (Some(label), is_finished));
    }
    let run = locker.run_once(&order(), secs(60), async |_| Ok::<_, ()>(())).await;
    assert_eq!(run.unwrap(), Ok(false));
}

#[tokio::test]
async fn finished_job_is_stored_as_a_uuid_v8_token_until_its_minimum_interval_ends() {
    let redis = RedisServer::start().await;
    let mut token = String::new();
    let job = async |_| redis.get("shop:order:42").await.map(|stored| token = stored).ok_or(());
    let run = tolerant_locker(&redis.url(), "shop:").run_once_scoped(&order(), secs(600), job).await;
    assert_eq!(run.unwrap(), Ok(true));
    token.replace_range(12..13, "8");
    assert_eq!(redis.get("shop:order:42").await, Some(token));
    assert!((500_000..=610_000).contains(&redis.pttl("shop:order:42").await));
}

#[tokio::test]
async fn semaphore_and_fencing_keys_share_the_cluster_slot_of_their_lock_key() {
    let redis = RedisServer::start().await;
    for (key, expected) in [
        ("a", ["fence:{shop:a}", "shop:a", "shop:place:2:{shop:a}"]),
        ("{a}", ["fence:shop:{a}:", "shop:place:2:shop:{a}:", "shop:{a}"]),
        ("a}", ["fence:{16798}shop:a}}", "shop:a}", "shop:place:2:{16798}shop:a}}"]),
    ] {
        let locker = tolerant_locker(&redis.url(), "shop:");
        let key = LockKey::new(key).unwrap().at_most(NonZeroU8::new(2).unwrap());
        let guards = [
            locker.acquire_unsupervised(&key).await.unwrap(),
            locker.acquire_unsupervised(&key).await.unwrap(),
        ];
        guards[0].held().fencing_token().await.unwrap();
        assert_eq!(names(&redis, "*shop:*").await, expected);
        for guard in guards {
            guard.release().await.unwrap();
        }
        let () = redis.command(&["FLUSHALL"]).await;
    }
}

#[tokio::test]
async fn fencing_token_is_the_greater_of_the_time_in_microseconds_and_the_counter_plus_one() {
    const COUNTER: &str = "fence:{shop:order:42}";
    let redis = RedisServer::start().await;
    let locker = tolerant_locker(&redis.url(), "shop:");
    let next = async || {
        let guard = locker.acquire_unsupervised(&order()).await.unwrap();
        let token = guard.held().fencing_token().await.unwrap();
        assert_eq!(redis.get(COUNTER).await, Some(token.to_string()));
        guard.release().await.unwrap();
        token
    };
    let (before, token) = (now_us(), next().await);
    assert!((before..=now_us()).contains(&token), "{token}");
    assert!((1..=10_000).contains(&redis.pttl(COUNTER).await));

    let ahead = token + 3_600_000_000;
    let () = redis.command(&["SET", COUNTER, &ahead.to_string(), "PX", "60000"]).await;
    assert_eq!(next().await, ahead + 1);
}

/// Format 2.
#[tokio::test]
async fn wait_queue_is_stored_as_a_header_and_one_line_per_waiting_process() {
    let redis = RedisServer::start().await;
    for (key, name) in
        [("a", "shop:queue:{shop:a}"), ("{a}", "shop:queue:shop:{a}:"), ("a}", "shop:queue:{16798}shop:a}}")]
    {
        let key = LockKey::new(key).unwrap().at_most(NonZeroU8::new(2).unwrap());
        let _guards = tolerant_locker(&redis.url(), "shop:").keep_all(&key.places()).await.unwrap();
        let waiter = tolerant_locker(&redis.url(), "shop:").with_owner(OwnerLabel::new("new-1").unwrap());
        let text = tokio::select! {
            result = waiter.guard_within(&key, secs(60)) => panic!("{result:?}"),
            text = eventually_some("the queue", secs(10), async || redis.get(name).await) => text,
        };
        let (numbers, token) = text.rsplit_once(' ').unwrap();
        check_token(token, "4", ":new-1");
        let lines =
            numbers.lines().map(|line| line.split(' ').map(|number| number.parse().unwrap()).collect());
        let [header, entry]: [Vec<i64>; 2] = lines.collect::<Vec<_>>().try_into().unwrap();
        let (&[2, clock, 0, 0], &[since, until, 50..=2000, 1, 2]) = (&header[..], &entry[..]) else {
            panic!("{text}")
        };
        assert!(since <= clock - 1000 && until == clock, "{text}");
        assert!(redis.pttl(name).await <= 1000 && redis.pttl(name).await != -1);
    }
}

#[tokio::test]
async fn release_offers_the_lock_to_the_oldest_eligible_waiter_in_the_redis_queue() {
    let redis = RedisServer::start().await;
    let guard = tolerant_locker(&redis.url(), "shop:").acquire_unsupervised(&order()).await.unwrap();
    let queue =
        format!("2 2000 0 0\n-5 2000 2000 2 2 second-place\n7 2000 2000 1 3 {RUNNING}\n9 2000 50 1 1 later");
    let () = redis.command(&["SET", "shop:queue:{shop:order:42}", &queue, "PX", "1000"]).await;
    guard.release().await.unwrap();
    assert_eq!(redis.get("shop:order:42").await.as_deref(), Some(RUNNING));
    assert!((1..=2000).contains(&redis.pttl("shop:order:42").await));
}

/// A schedule with one tick, a minute ago, and the time of that tick in milliseconds since 1970.
fn one_tick() -> (Schedule, u64) {
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() - 60;
    let due = UNIX_EPOCH + secs(seconds);
    (Schedule::from_fn(move |after| (after < due).then_some(due)), seconds * 1000)
}

#[tokio::test]
async fn scheduled_job_locks_a_job_key_and_a_per_run_key_and_then_marks_the_run_finished() {
    let redis = RedisServer::start().await;
    let (schedule, tick) = one_tick();
    let (running, mark) = ("shop:job::bills%3Aeu".to_owned(), format!("shop:job::bills%3Aeu:{tick}"));
    let (seen, record) = (parking_lot::Mutex::new(Vec::new()), format!("{running}:record"));
    let work = |_| async {
        for name in names(&redis, "*").await.into_iter().filter(|name| *name != record) {
            let token = redis.get(&name).await.unwrap();
            seen.lock().push((name, token));
        }
        Ok::<(), String>(())
    };
    let job = tolerant_locker(&redis.url(), "shop:").run_on_schedule("bills:eu", schedule, work);
    within("the job", secs(30), Box::pin(job)).await;
    let (held, mut tokens): (Vec<_>, Vec<_>) = seen.into_inner().into_iter().unzip();
    assert_eq!(held, [running, mark.clone()]);
    for token in &tokens {
        check_token(token, "4", "");
    }
    tokens[1].replace_range(12..13, "8");
    assert_eq!(redis.get(&mark).await, tokens.pop());
    // The rest of the hour in which the tick may start, and five minutes for clocks that differ.
    assert!((3_700_000..=3_850_000).contains(&redis.pttl(&mark).await));
    assert_eq!(names(&redis, "*").await, [mark, record]);
}

#[tokio::test]
async fn scheduled_job_waits_for_the_job_lock_and_skips_a_tick_finished_elsewhere() {
    let redis = RedisServer::start().await;
    let (schedule, tick) = one_tick();
    let () = redis.command(&["SET", "shop:job::bills", RUNNING, "PX", "60000"]).await;
    let runs = parking_lot::Mutex::new(0);
    let work = |_| async {
        *runs.lock() += 1;
        Ok::<(), String>(())
    };
    let locker = tolerant_locker(&redis.url(), "shop:");
    let old_instance = async {
        // Each look at the holder calls PTTL. A job that ignored the stored name would run instead.
        let looks = async || redis.calls().await.get("pttl").copied().unwrap_or(0);
        eventually("the job to ask for the holder", secs(20), async || looks().await >= 3).await;
        let mark = format!("shop:job::bills:{tick}");
        let () = redis.command(&["SET", &mark, FINISHED, "PX", "60000"]).await;
        let () = redis.command(&["DEL", "shop:job::bills"]).await;
    };
    let job = within("the job", secs(30), locker.run_on_schedule("bills", schedule, work));
    tokio::join!(job, old_instance);
    assert_eq!(*runs.lock(), 0);
}

#[tokio::test]
async fn job_state_is_stored_in_redis_in_the_label_part_of_a_lock_value() {
    for (key, head) in
        [(LockKey::of_job("bills:eu"), "shop:job::bills%3Aeu"), (order(), "shop:job:::order:42")]
    {
        let redis = RedisServer::start().await;
        let ((schedule, tick), record) = (one_tick(), format!("{head}:record"));
        let work = |_| async {
            check_token(&redis.get(&format!("shop:{key}")).await.unwrap(), "4", "");
            check_token(
                &redis.get(&record).await.unwrap(),
                "8",
                &format!(":3,running,{tick},1,0,-,{tick},8"),
            );
            Ok::<(), String>(())
        };
        let job = tolerant_locker(&redis.url(), "shop:").run_on_schedule_for(&key, schedule, work);
        // A failed assertion in the work is a failed run, after which the job does not end in time.
        within("the job", secs(30), Box::pin(job)).await;
        check_token(&redis.get(&record).await.unwrap(), "8", &format!(":3,succeeded,{tick},1,0,{tick},-,8"));
        assert!((7 * 86_400_000..=8 * 86_400_000).contains(&redis.pttl(&record).await));
        assert_eq!(names(&redis, "*").await, [format!("{head}:{tick}"), record]);
    }
}

#[tokio::test]
async fn job_resumes_the_stored_try_count_and_skips_a_tick_older_than_the_last_success() {
    let (schedule, tick) = one_tick();
    let (earlier, later) = (tick - 1000, tick + 1000);
    for (stored, expected) in [
        (format!("3,succeeded,{later},1,0,{later},-,8"), format!("3,succeeded,{later},1,0,{later},-,8")),
        (
            format!("3,succeeded,{earlier},4,1,{earlier},{tick},8"),
            format!("3,succeeded,{tick},1,0,{tick},-,8"),
        ),
        (format!("3,failed,{tick},2,0,-,{tick},8"), format!("3,succeeded,{tick},3,0,{tick},-,8")),
        (format!("3,stopped,{tick},2,0,-,{tick},8,more"), format!("3,succeeded,{tick},3,0,{tick},-,8")),
        (format!("3,crashed,{tick},2,2,-,{tick},8"), format!("3,succeeded,{tick},3,2,{tick},-,8")),
        (format!("3,running,{tick},1,0,-,{tick},8"), format!("3,succeeded,{tick},2,1,{tick},-,8")),
    ] {
        let redis = RedisServer::start().await;
        // The record was written a day ago, so each pause has ended.
        let value = format!("{}:{stored}", &FINISHED[..32]);
        let () = redis.command(&["SET", "shop:job::bills:record", &value, "EX", "604800"]).await;
        let work = async |_| Ok::<(), String>(());
        let job = tolerant_locker(&redis.url(), "shop:").run_on_schedule("bills", schedule.clone(), work);
        within("the job", secs(30), Box::pin(job)).await;
        check_token(&redis.get("shop:job::bills:record").await.unwrap(), "8", &format!(":{expected}"));
    }
}

#[tokio::test]
async fn acquire_all_holds_an_auxiliary_lock_only_while_it_waits_for_a_whole_semaphore() {
    let redis = RedisServer::start().await;
    for (key, gate) in [
        ("a", "shop:place:0:{shop:a}"),
        ("{a}", "shop:place:0:shop:{a}:"),
        ("a}", "shop:place:0:{16798}shop:a}}"),
    ] {
        let places = LockKey::new(key).unwrap().at_most(NonZeroU8::new(2).unwrap()).places();
        let guard = tolerant_locker(&redis.url(), "shop:").acquire_unsupervised(&places[1]).await.unwrap();
        let waiter = redis_locker(&redis.url(), "shop:", ttl_and_wait(secs(30), secs(60)));
        let holder = async {
            let token = eventually_some("the gate", secs(10), async || redis.get(gate).await).await;
            check_token(&token, "4", "");
            assert!((1..=30_000).contains(&redis.pttl(gate).await));
            guard.release().await.unwrap();
        };
        let (guards, ()) = tokio::join!(waiter.keep_all(&places), holder);
        assert_eq!(redis.get(gate).await, None);
        guards.unwrap().release().await.unwrap();
    }
}
