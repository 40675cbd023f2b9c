//! `InspectService`: its fields, limits and methods.

use axum::Router;
use http::{Method, StatusCode};
use serde_json::{Value, json};
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker_builder, prefixed_locker_builder, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::running::Running;
use test_support::service::{Answer, TestBody, request, send};
use tokio::time::sleep;
use tower_redis_lock::inspect::InspectService;
use tower_redis_lock::store::{OwnerLabel, StoreErrorKind};
use tower_redis_lock::telemetry::KeyDisplay;
use tower_redis_lock::{LockKey, Locker};

fn orders(store: &ScriptedStore) -> Locker {
    let builder = prefixed_locker_builder(store.clone(), "shop:", quick().max_wait(secs(60))).name("orders");
    builder.show_keys(KeyDisplay::Plain).build().unwrap()
}

async fn get(service: &InspectService) -> Value {
    let answer = send(service, request(Method::GET, "/")).await;
    assert_eq!(answer.status, StatusCode::OK);
    serde_json::from_str(&answer.text).unwrap()
}

fn wait_for(locker: &Locker, key: &LockKey) -> Running<()> {
    let (locker, key) = (locker.clone(), key.clone());
    Running::start(async move { drop(locker.acquire_unsupervised(&key).await) })
}

/// Removes `since_unix_ms` from an entry, and returns its difference to `now_unix_ms`.
fn ago(page: &mut Value, list: &str, index: usize) -> u64 {
    let now = page["now_unix_ms"].as_u64().unwrap();
    let entry = page[list][index].as_object_mut().unwrap();
    now - entry.remove("since_unix_ms").unwrap().as_u64().unwrap()
}

#[tokio::test(start_paused = true)]
async fn inspect_endpoint_returns_the_documented_json_fields() {
    let store = ScriptedStore::new();
    let locker = orders(&store);
    let service = InspectService::new(locker.clone());
    let mut empty = get(&service).await;
    let now = empty["now_unix_ms"].take().as_u64().unwrap();
    assert!(now > 1_700_000_000_000, "milliseconds since 1970: {now}");
    let version = env!("CARGO_PKG_VERSION");
    assert_eq!(
        empty,
        json!({
            "version": version, "now_unix_ms": null, "held_total": 0, "waiting_total": 0,
            "truncated": false, "held": [], "waiting": [], "hot_keys": {},
        })
    );

    let guard = locker.acquire_unsupervised(&key("a")).await.unwrap();
    let number = guard.held().fencing_token().await.unwrap();
    sleep(ms(100)).await;
    let waiter = wait_for(&locker, &key("a"));
    eventually("a waiter", secs(5), async || locker.inspect().waiting().len() == 1).await;
    store.rival_takes(&key("shop:b"));
    let competitor = wait_for(&locker.with_name("refunds"), &key("b"));
    eventually("a refusal", secs(5), async || store.count(Op::Acquire) >= 2).await;
    store.always(Op::Renew, Act::Fail(StoreErrorKind::Connect));
    sleep(ms(1100)).await;
    store.next(Op::HandOver, [Act::Slow(ms(500))]);
    let held_ms = 1200;

    let mut page = get(&service).await;
    assert!(ago(&mut page, "held", 0) >= held_ms);
    let [first, second] = [0, 1].map(|index| ago(&mut page, "waiting", index));
    assert!(first >= second && second >= 1100, "{first} and {second}");
    let entry = page["held"][0].as_object_mut().unwrap();
    assert!(entry.remove("failed_renewals").unwrap().as_u64().unwrap() > 0);
    let shown = entry.remove("held_ms").unwrap().as_u64().unwrap();
    let left = entry.remove("remaining_ms").unwrap().as_u64().unwrap();
    assert!((held_ms..held_ms + 100).contains(&shown), "{shown}");
    assert!((2968 - shown - 1..=2968 - shown).contains(&left), "{left}");
    let token = locker.inspect().held()[0].token().as_str().to_owned();
    assert_eq!(
        page["held"],
        json!([{
            "lock": "orders", "key": "shop:a", "token": token[..8], "owner": null, "state": "held",
            "fencing_token": number,
        }])
    );
    let refusals = page["waiting"][1]["refusals"].take().as_u64().unwrap();
    assert!(refusals >= 1, "{refusals}");
    for entry in page["waiting"].as_array_mut().unwrap() {
        let waited = entry.as_object_mut().unwrap().remove("waited_ms").unwrap().as_u64().unwrap();
        assert!((1100..1200).contains(&waited), "{waited}");
    }
    assert_eq!(
        page["waiting"],
        json!([
            {"lock": "orders", "key": "shop:a", "position": 1, "refusals": 0},
            {"lock": "refunds", "key": "shop:b", "position": 0, "refusals": null},
        ])
    );
    assert_eq!(
        page["hot_keys"],
        json!({
            "orders": [{"key": "shop:a", "count": 1, "error": 0}],
            "refunds": [{"key": "shop:b", "count": 1, "error": 0}],
        })
    );
    assert_eq!(page["held_total"], 1);
    assert_eq!(page["waiting_total"], 2);

    let release = Running::start(guard.release());
    sleep(ms(100)).await;
    let page = get(&service).await;
    assert_eq!(page["held"][0]["state"], "releasing");
    release.end().await.unwrap();
    drop((waiter, competitor));
}

#[tokio::test(start_paused = true)]
async fn keys_are_hashed_and_tokens_shortened_by_default() {
    let builder = locker_builder(ScriptedStore::new(), quick());
    let locker = builder.owner(OwnerLabel::new("orders-7f9c").unwrap()).build().unwrap();
    let _guard = locker.acquire_unsupervised(&key("person@example.com")).await.unwrap();
    let token = locker.inspect().held()[0].token().as_str().to_owned();
    let service = InspectService::new(locker);
    let page = get(&service).await;
    let shown = page["held"][0]["key"].as_str().unwrap();
    assert!(shown.len() == 16 && shown.bytes().all(|byte| byte.is_ascii_hexdigit()), "{shown}");
    assert_eq!(page["held"][0]["token"], token[..8]);
    assert_eq!(page["held"][0]["owner"], "orders-7f9c");
    let page = get(&service.show_tokens()).await;
    assert_eq!(page["held"][0]["token"], token);
}

#[tokio::test(start_paused = true)]
async fn inspect_endpoint_over_its_entry_limit_lists_the_oldest_and_sets_the_truncated_flag() {
    let store = ScriptedStore::new();
    let locker = orders(&store);
    let mut guards = Vec::new();
    for number in 0..5 {
        guards.push(locker.acquire_unsupervised(&key(&number.to_string())).await.unwrap());
        sleep(ms(1)).await;
    }
    let waiters: Vec<_> = (0..4).map(|_| wait_for(&locker, &key("0"))).collect();
    eventually("all to wait", secs(5), async || locker.inspect().waiting().len() == 4).await;
    let page = get(&InspectService::new(locker.clone()).limit(3)).await;
    assert_eq!((&page["held_total"], &page["waiting_total"]), (&json!(5), &json!(4)));
    assert_eq!(page["truncated"], true);
    let keys: Vec<_> = page["held"].as_array().unwrap().iter().map(|entry| entry["key"].clone()).collect();
    assert_eq!(keys, ["shop:0", "shop:1", "shop:2"]);
    assert_eq!(page["waiting"].as_array().unwrap().len(), 3);
    let page = get(&InspectService::new(locker).limit(5)).await;
    assert_eq!(page["truncated"], false);
    assert_eq!(["held", "waiting"].map(|list| page[list].as_array().unwrap().len()), [5, 4]);
    drop(waiters);
}

#[tokio::test(start_paused = true)]
async fn inspect_endpoint_for_several_lockers_lists_each_lock_once() {
    let stores = [ScriptedStore::new(), ScriptedStore::new()];
    let [one, other] = stores.each_ref().map(orders);
    let _first = one.acquire_unsupervised(&key("a")).await.unwrap();
    sleep(ms(5)).await;
    let _second = other.acquire_unsupervised(&key("a")).await.unwrap();
    one.try_guard(&key("a")).await.unwrap_err();
    for _ in 0..2 {
        other.try_guard(&key("a")).await.unwrap_err();
    }
    let service = InspectService::new(one.clone()).and(one.with_name("refunds")).and(one).and(other);
    let page = get(&service).await;
    assert_eq!(page["held_total"], 2);
    let counts: Vec<_> =
        page["hot_keys"]["orders"].as_array().unwrap().iter().map(|hot| &hot["count"]).collect();
    assert_eq!(counts, [2, 1]);
}

#[tokio::test(start_paused = true)]
async fn inspect_endpoint_sends_no_store_command() {
    let store = ScriptedStore::new();
    let locker = orders(&store);
    let _guard = locker.acquire_unsupervised(&key("a")).await.unwrap();
    let before = store.commands();
    for _ in 0..10 {
        get(&InspectService::new(locker.clone())).await;
    }
    assert_eq!(store.commands(), before);
}

fn check_refused(answer: &Answer) {
    assert_eq!(answer.status, StatusCode::METHOD_NOT_ALLOWED);
    assert_eq!(answer.headers["allow"], "GET, HEAD");
    assert_eq!(answer.text, "");
}

#[tokio::test(start_paused = true)]
async fn inspect_endpoint_accepts_only_get_and_head_requests() {
    let service = InspectService::new(orders(&ScriptedStore::new()));
    let page = send(&service, request(Method::GET, "/")).await;
    assert_eq!(page.headers["content-type"], "application/json");
    assert_eq!(page.headers["cache-control"], "no-store");
    let head = send(&service, request(Method::HEAD, "/")).await;
    assert_eq!(head.status, StatusCode::OK);
    assert_eq!(head.headers, page.headers, "content-length included");
    assert_eq!(head.text, "");
    for method in [Method::POST, Method::PUT, Method::DELETE, Method::PATCH, Method::OPTIONS] {
        check_refused(&send(&service, request(method, "/")).await);
    }
}

#[tokio::test(start_paused = true)]
async fn service_can_be_mounted_in_an_axum_router() {
    let locker = orders(&ScriptedStore::new());
    let router = Router::new().route_service("/debug/locks", InspectService::new(locker.clone()));
    let _guard = locker.acquire_unsupervised(&key("a")).await.unwrap();
    let ask = |method| {
        let (head, body) = request(method, "/debug/locks").into_parts();
        let request = http::Request::from_parts(head, axum::body::Body::new::<TestBody>(body));
        tower::ServiceExt::oneshot(router.clone(), request)
    };
    let page = ask(Method::GET).await.unwrap();
    assert_eq!(
        (page.status(), &page.headers()["content-type"]),
        (StatusCode::OK, &"application/json".parse().unwrap())
    );
    let bytes = axum::body::to_bytes(page.into_body(), usize::MAX).await.unwrap();
    assert_eq!(serde_json::from_slice::<Value>(&bytes).unwrap()["held"][0]["key"], "shop:a");
    let head = ask(Method::HEAD).await.unwrap();
    assert_eq!(head.headers()["content-length"], bytes.len().to_string());
    assert_eq!(ask(Method::DELETE).await.unwrap().status(), StatusCode::METHOD_NOT_ALLOWED);
}

/// A page with this many entries takes several milliseconds to build, in which the wall clock moves.
#[tokio::test(start_paused = true)]
async fn timestamps_of_2000_entries_agree_with_their_durations() {
    let (first, second) = (orders(&ScriptedStore::new()), orders(&ScriptedStore::new()));
    let mut guards_and_waiters = Vec::new();
    for number in 0..500 {
        let key = key(&number.to_string());
        for locker in [&first, &second] {
            guards_and_waiters
                .push((locker.acquire_unsupervised(&key).await.unwrap(), wait_for(locker, &key)));
        }
    }
    sleep(ms(100)).await;
    let mut page = get(&InspectService::new(first).and(second)).await;
    for (list, duration) in [("held", "held_ms"), ("waiting", "waited_ms")] {
        for index in 0..1000 {
            assert_eq!(page[list][index][duration], 100, "{list} {index}");
            assert_eq!(ago(&mut page, list, index), 100, "{list} {index}");
        }
    }
}
