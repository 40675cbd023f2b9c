//! Uploads and long keys, each test in a process with a cap on its memory.

use std::io;
use std::process::Command;

use axum::body::Body;
use axum::extract::DefaultBodyLimit;
use axum::{Json, Router, routing::post};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use rustix::process::{Resource, Rlimit, setrlimit};
use test_support::doubles::logged::Logged;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{ms, secs};
use test_support::process::output_of;
use test_support::running::{Running, ends};
use test_support::service::send;
use tokio::time::sleep;
use tower_redis_lock::{FromFn, LockKey, LockLayer, Locker, lock_key};

use super::json;
use super::uploads::{KIB, MIB, app, frames, status};

/// Runs the test `name` in a new process and returns `false`. There, it sets the cap and returns `true`.
fn is_capped(name: &str, mib: u64) -> bool {
    if std::env::var_os("TEST_ALONE").is_some() {
        let cap = Some(mib * MIB as u64);
        setrlimit(Resource::Data, Rlimit { current: cap, maximum: cap }).unwrap();
        return true;
    }
    let name = format!("{}::{name}", module_path!().split_once("::").unwrap().1);
    let mut alone = Command::new(std::env::current_exe().unwrap());
    let output = output_of(alone.args(["--exact", &name]).env("TEST_ALONE", "1").env("RUST_BACKTRACE", "0"));
    assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
    false
}

fn new_locker() -> Locker {
    locker(ScriptedStore::new(), quick().max_wait(secs(5)))
}

fn with_body(locker: Locker) -> LockLayer<FromFn<Body>> {
    LockLayer::from_fn(locker, async |_: Bytes| key("k"))
}

/// Sends `bytes` without a length, and then nothing.
async fn stall(app: &Router, bytes: usize) -> Running<u16> {
    let upload = Running::start(status(app, Body::from_stream(frames(bytes).chain(stream::pending()))));
    sleep(ms(1)).await;
    upload
}

#[tokio::test(start_paused = true)]
async fn other_requests_get_200_while_stalled_uploads_fill_the_body_buffer() {
    if !is_capped("other_requests_get_200_while_stalled_uploads_fill_the_body_buffer", 96) {
        return;
    }
    let without_body = || LockLayer::from_fn(new_locker(), async || key("k"));
    for sizes in [
        vec![33 * MIB],
        vec![64 * MIB],
        [vec![2 * MIB; 28], vec![64 * KIB; 135]].concat(),
        vec![2 * MIB; 100],
        vec![64 * KIB; 1100],
    ] {
        let app = app(with_body(new_locker())).layer(DefaultBodyLimit::disable());
        let mut stalled = Vec::new();
        for &bytes in &sizes {
            stalled.push(stall(&app, bytes).await);
        }
        for bytes in [11, 100 * KIB, 2 * MIB] {
            assert_eq!(status(&app, vec![0; bytes]).await, 200, "{bytes} after {}", sizes.len());
        }
        drop(stalled);
        sleep(ms(1)).await;
    }
    let app = app(without_body());
    let mut stalled = Vec::new();
    for _ in 0..32 {
        stalled.push(stall(&app, 2 * MIB).await);
    }
    assert_eq!(status(&app, "eleven byte").await, 200);
}

#[tokio::test(start_paused = true)]
async fn two_uploads_get_200_if_their_total_size_fits_max_buffered() {
    if !is_capped("two_uploads_get_200_if_their_total_size_fits_max_buffered", 32) {
        return;
    }
    let store = ScriptedStore::new();
    let app = app(with_body(locker(store.clone(), quick().max_wait(secs(5)))).max_buffered(MIB));
    for second in [10, 424 * KIB] {
        let rival = store.rival_takes(&key("k"));
        let both =
            [600 * KIB, second].map(|bytes| Running::start(status(&app, Body::from_stream(frames(bytes)))));
        sleep(ms(10)).await;
        store.free_as(&key("k"), &rival);
        assert_eq!(ends(both.into()).await, [200; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn trickling_upload_is_evicted_with_503_when_the_body_buffer_is_full() {
    let (logged, app) = (Logged::start(), app(with_body(new_locker()).max_buffered(MIB)));
    let tiny = stall(&app, 5).await;
    let drops = stream::repeat(()).then(|()| async {
        sleep(ms(1)).await;
        io::Result::Ok(Bytes::from("x"))
    });
    let trickling = Running::start(status(&app, Body::from_stream(frames(400 * KIB).chain(drops))));
    sleep(ms(1)).await;
    let later = stall(&app, 400 * KIB).await;
    sleep(ms(10)).await;
    assert_eq!(status(&app, vec![0; 400 * KIB]).await, 200);
    assert_eq!(trickling.end().await, 503);
    assert!(!tiny.has_ended() && !later.has_ended());
    assert!(logged.lines_with("request bodies is full")[0].contains("WARN"));
}

/// Each upload takes 320 ms, and four fit at a time if they have begun one after the other.
#[tokio::test(start_paused = true)]
async fn some_steady_uploads_still_succeed_when_their_total_exceeds_max_buffered() {
    for (every, least) in [(80, 150), (60, 75), (40, 40), (10, 10)] {
        let (app, mut uploads) = (app(with_body(new_locker()).max_buffered(2 * MIB + MIB / 2)), Vec::new());
        for _ in 0..150 {
            let paced = frames(MIB).then(async |frame| (sleep(ms(20)).await, frame).1);
            uploads.push(Running::start(status(&app, Body::from_stream(paced))));
            sleep(ms(every)).await;
        }
        let served = ends(uploads).await.into_iter().filter(|status| *status == 200).count();
        assert!(served >= least, "{served} of 150, one every {every} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn resumed_stalled_upload_gets_503_instead_of_evicting_a_faster_upload() {
    let app = app(with_body(new_locker()).max_buffered(MIB));
    let byte_after = |millis| stream::once(sleep(ms(millis))).map(|()| Ok(Bytes::from("x")));
    let stalled = Running::start(status(&app, Body::from_stream(frames(512 * KIB).chain(byte_after(1000)))));
    sleep(ms(999)).await;
    assert_eq!(status(&app, Body::from_stream(frames(512 * KIB).chain(byte_after(5)))).await, 200);
    assert_eq!(stalled.end().await, 503);
}

#[derive(serde::Deserialize)]
struct Order {
    warehouse: String,
    items: Vec<u32>,
}

fn order(warehouse: usize, items: impl Iterator<Item = u32>) -> String {
    serde_json::json!({ "warehouse": "w".repeat(warehouse), "items": items.collect::<Vec<_>>() }).to_string()
}

fn shop(locks: LockLayer<FromFn<Body>>) -> Router {
    Router::new().route("/", post(async || ()).route_layer(locks))
}

#[tokio::test(start_paused = true)]
async fn request_with_10_001_long_keys_gets_400_and_one_with_100_uses_under_10_mib_of_memory() {
    if !is_capped("request_with_10_001_long_keys_gets_400_and_one_with_100_uses_under_10_mib_of_memory", 10) {
        return;
    }
    let app = shop(LockLayer::from_fn(new_locker(), async |Json(body): Json<Order>| {
        let is_refused = body.items.len() > 10_000;
        body.items.into_iter().map(move |item| {
            assert!(item == 0 || !is_refused, "a second key was built");
            lock_key!("stock", body.warehouse, item)
        })
    }));
    let answer = send(&app, json("/", &order(100_000, 0..10_001))).await;
    assert_eq!((answer.status.as_u16(), answer.rejection.unwrap().slug()), (400, "too-many-keys"));
    assert_eq!(send(&app, json("/", &order(100_000, 0..100))).await.status, 200);
}

/// Each key function skips the keys that fail, so the layer has to notice them itself.
#[tokio::test(start_paused = true)]
async fn collected_or_repeated_long_keys_get_400_after_16_mib() {
    if !is_capped("collected_or_repeated_long_keys_get_400_after_16_mib", 32) {
        return;
    }
    let builders: [fn(&str) -> Option<LockKey>; 4] = [
        |part| lock_key!("stock", part).ok(),
        |part| LockKey::from_parts([part]).ok(),
        |part| LockKey::without_escaping(part).ok(),
        |part| LockKey::hashed(part).ok(),
    ];
    for build in builders {
        let locks = LockLayer::from_fn(new_locker(), async move |Json(body): Json<Order>| {
            let keys: Vec<_> = body.items.iter().filter_map(|_| build(&body.warehouse)).collect();
            assert_eq!(keys.len(), 16);
            keys
        });
        let answer = send(&shop(locks.max_keys(10)), json("/", &order(1_000_000, 0..100_000))).await;
        assert_eq!(answer.rejection.unwrap().slug(), "too-many-keys");
    }
}

#[test]
fn without_escaping_logs_a_warning_if_it_shortens_a_key_over_256_bytes() {
    if !is_capped("without_escaping_logs_a_warning_if_it_shortens_a_key_over_256_bytes", 32) {
        return;
    }
    let logged = Logged::start();
    LockKey::without_escaping([b'x'; 256])
        .and(LockKey::exact([b'x'; 257]))
        .and(LockKey::from_parts([[b'x'; 257]]))
        .unwrap();
    assert_eq!(logged.text(), "");
    for _ in 0..100 {
        LockKey::without_escaping([b'x'; 257]).unwrap();
    }
    let lines = logged.lines_with("lock key shortened");
    assert_eq!(lines.len(), 7);
    assert!(lines[0].contains("WARN") && lines[0].contains("LockKey::exact") && !lines[0].contains("xxx"));
}
