//! The log line of a refused wait names the locks that its caller held meanwhile.

use std::convert::Infallible;

use axum::middleware::{Next, from_fn};
use axum::{Router, body::Body, routing::post};
use http::Request;
use test_support::doubles::logged::Logged;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker_builder};
use test_support::eventually::ms;
use tokio::time::sleep;
use tower::ServiceExt;
use tower_redis_lock::telemetry::KeyDisplay;
use tower_redis_lock::{LockKey, LockLayer, LockSettings, Locker};

fn instance(store: &ScriptedStore, keys: KeyDisplay) -> Locker {
    locker_builder(store.clone(), LockSettings::builder()).show_keys(keys).build().unwrap()
}

/// Runs `wait` while another instance holds the key `x`, and returns the lines about refusals.
async fn refusals(wait: impl AsyncFnOnce(Locker, &ScriptedStore)) -> Vec<String> {
    let (store, log) = (ScriptedStore::new(), Logged::start());
    let _guard = instance(&store, KeyDisplay::Plain).acquire_unsupervised(&key("x")).await.unwrap();
    wait(instance(&store, KeyDisplay::Plain), &store).await;
    log.lines_with("lock not acquired")
}

async fn refused(locker: &Locker, keys: &[LockKey]) {
    assert!(locker.with_locks(keys, async |_| {}).await.unwrap_err().is_busy());
}

#[track_caller]
fn check_only_line_has(lines: &[String], text: &str) {
    assert!(matches!(lines, [line] if line.contains(text)), "{lines:#?}");
}

#[tokio::test(start_paused = true)]
async fn refusal_names_the_locks_of_the_work_and_the_earlier_keys_of_the_call_but_no_later_key() {
    let lines = refusals(async |locker, _| {
        let keys = ["z", "x", "b"].map(key);
        let inner = async |_| locker.with_lock_scoped(&key("bidder"), |_| refused(&locker, &keys)).await;
        locker.with_lock_scoped(&key("lot"), inner).await.unwrap().unwrap();
    });
    check_only_line_has(&lines.await, r#"key="x" holding=["lot", "bidder", "b"] "#);
}

#[tokio::test(start_paused = true)]
async fn refusal_of_an_inner_layer_names_the_outer_lock_once_even_across_a_task() {
    for spawns in [false, true] {
        let lines = refusals(async |locker, _| {
            let between = move |request: Request<Body>, next: Next| async move {
                match spawns {
                    true => tokio::spawn(next.run(request)).await.unwrap(),
                    false => next.run(request).await,
                }
            };
            let route = post(async || ()).layer(LockLayer::new(locker.clone(), key("x")));
            let route =
                route.layer::<_, Infallible>(from_fn(between)).layer(LockLayer::new(locker, key("lot")));
            let request = Request::post("/").body(Body::empty()).unwrap();
            assert_eq!(Router::new().route("/", route).oneshot(request).await.unwrap().status(), 409);
        });
        check_only_line_has(&lines.await, r#"holding=["lot"] "#);
    }
}

#[tokio::test(start_paused = true)]
async fn refusal_names_four_locks_escapes_their_keys_and_counts_the_others() {
    let lines = refusals(async |locker, _| {
        let many = (0..300).map(|number| key(&format!("k{number:03}")));
        refused(&locker, &many.chain([key("a\"] x=\n"), key("x")]).collect::<Vec<_>>()).await;
    });
    check_only_line_has(&lines.await, r#"holding=["a\"] x=\n", "k000", "k001", "k002", and 297 more] "#);
}

#[tokio::test(start_paused = true)]
async fn refusal_does_not_reveal_an_outer_key_whose_locker_hashes_its_keys() {
    let lines = refusals(async |locker, store| {
        let (hashing, keys) = (instance(store, KeyDisplay::Hashed), [key("x")]);
        hashing.with_lock_scoped(&key("abc"), |_| refused(&locker, &keys)).await.unwrap();
    });
    // The SHA-256 digest of "abc" is a test vector of FIPS 180.
    check_only_line_has(&lines.await, "holding=[ba7816bf8f01cfea] ");
}

#[tokio::test(start_paused = true)]
async fn ordinary_refusal_has_no_such_field_and_does_not_suppress_the_line_of_a_nested_one() {
    let lines = refusals(async |locker, _| {
        for _ in 0..3 {
            refused(&locker, &[key("x"), key("z")]).await;
            refused(&locker, &[key("a"), key("x")]).await;
        }
    });
    let has_field: Vec<_> = lines.await.iter().map(|line| line.contains("holding")).collect();
    assert_eq!(has_field, [false, true]);
}

#[tokio::test(start_paused = true)]
async fn deadlock_of_two_nested_calls_logs_one_line_with_both_keys() {
    let (store, log) = (ScriptedStore::new(), Logged::start());
    let nest = async |after, outer, inner| {
        let locker = instance(&store, KeyDisplay::Plain);
        let work = async |_| {
            sleep(after).await;
            locker.with_lock(&key(inner), async |_| {}).await.is_ok()
        };
        locker.with_lock_scoped(&key(outer), work).await.unwrap()
    };
    assert_eq!(tokio::join!(nest(ms(10), "lot", "bidder"), nest(ms(600), "bidder", "lot")), (false, true));
    check_only_line_has(&log.lines_with("lock not acquired"), r#"key="bidder" holding=["lot"] "#);
}

#[tokio::test(start_paused = true)]
async fn refused_call_or_refusal_under_a_permit_does_not_suppress_the_line_of_a_deadlock() {
    let lines = refusals(async |locker, _| {
        let (x, permit) = ([key("x")], key("exports").at_most(2.try_into().unwrap()));
        for _ in 0..2 {
            refused(&locker, &[key("a"), key("x")]).await;
            locker.with_lock_scoped(&permit, |_| refused(&locker, &x)).await.unwrap();
            locker.with_lock_scoped(&key("lot"), |_| refused(&locker, &x)).await.unwrap();
        }
    });
    let lines = lines.await;
    assert!(matches!(&lines[..], [_, deadlock] if deadlock.contains(r#"holding=["lot"]"#)), "{lines:#?}");
}
