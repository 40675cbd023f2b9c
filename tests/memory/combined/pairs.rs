//! Two features at a time.

use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::routing::get;
use http::{Request, StatusCode};
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::running::Running;
use tokio::time::{Instant, sleep, timeout};
use tower::ServiceExt;
use tower_redis_lock::{
    AcquireError, KeeperMode, LockKey, LockLayer, Locker, MemoryStore, OnStoreError, ReleaseMode,
};

fn app(locker: &Locker, keys: &[LockKey], change: fn(Layer) -> Layer) -> Router {
    let keys = keys.to_vec();
    let layer = change(LockLayer::from_fn(locker.clone(), async move || keys));
    Router::new().route("/", get(async || "done").route_layer(layer))
}

type Layer = LockLayer<tower_redis_lock::FromFn<Body>>;

async fn send(app: &Router) -> StatusCode {
    app.clone().oneshot(Request::new(Body::empty())).await.unwrap().status()
}

fn limited(limit: u8) -> LockKey {
    key("k").at_most(limit.try_into().unwrap())
}

#[tokio::test(start_paused = true)]
async fn fail_open_request_gets_503_if_the_store_stalls_after_granting_its_first_key() {
    for (max_wait, freed_after) in [(secs(3), ms(2700)), (ms(0), ms(0))] {
        let store = ScriptedStore::with_watch();
        let [a, _b] = ["a", "b"].map(|name| store.rival_takes(&key(name)));
        let locker = locker(store.clone(), quick().ttl(secs(30)).max_wait(max_wait));
        let app = app(&locker, &[key("a"), key("b")], |layer| layer.on_store_error(OnStoreError::Proceed));
        let stall = async {
            sleep(freed_after).await;
            store.free_as(&key("a"), &a);
            store.next(Op::Acquire, [Act::Slow(ms(1))]);
            store.always(Op::Acquire, Act::Hang);
            sleep(ms(800)).await;
            store.always(Op::Acquire, Act::Do);
        };
        let ((), status) = tokio::join!(biased; stall, send(&app));
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{max_wait:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn next_request_gets_200_after_the_previous_one_was_cancelled_at_any_point() {
    for keys in [vec![key("k")], vec![limited(1)], vec![key("a"), limited(1)]] {
        for dropped_after in (1..70).step_by(4) {
            let locker = locker(ScriptedStore::distant(ms(10)), quick());
            let app = app(&locker, &keys, |layer| layer);
            let _dropped = timeout(ms(dropped_after), send(&app)).await;
            assert_eq!(send(&app).await, StatusCode::OK, "{keys:?}, dropped after {dropped_after} ms");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn full_semaphore_refuses_promptly_even_while_another_client_keeps_cancelling() {
    let (store, key) = (ScriptedStore::distant(ms(5)), limited(3));
    key.places().iter().for_each(|place| drop(store.rival_takes(place)));
    let locker = locker(store, quick());
    let _cancelling = Running::start({
        let (locker, key) = (locker.clone(), key.clone());
        async move {
            loop {
                let _cancelled = timeout(ms(2), locker.acquire_unsupervised(&key)).await;
            }
        }
    });
    for _ in 0..10 {
        sleep(ms(33)).await;
        let start = Instant::now();
        assert!(matches!(locker.acquire_unsupervised(&key).await, Err(AcquireError::LimitReached(_))));
        // One round trip for the cleanups that were in flight, and one for the attempt.
        assert!(start.elapsed() <= ms(22), "{:?}", start.elapsed());
    }
}

#[test]
fn background_release_of_a_deleted_lock_is_sent_once_and_counted_as_not_owned() {
    let (store, recorded) = (ScriptedStore::over(MemoryStore::new()), Recorded::start());
    let locker = Locker::builder(store.clone(), "").keeper(KeeperMode::Task).build().unwrap();
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (background, blocked) = (runtime(), runtime());
    background.block_on(locker.with_lock(&key("starts the background task"), async |_| ())).unwrap();
    let handler = {
        let store = store.clone();
        async move || store.delete(&key("k"))
    };
    let layer = LockLayer::new(locker, key("k")).release(ReleaseMode::Background);
    blocked.block_on(send(&Router::new().route("/", get(handler).route_layer(layer))));
    background.block_on(eventually("the release", secs(5), async || store.count(Op::Release) == 2));
    blocked.block_on(async { sleep(Duration::from_millis(20)).await });
    assert_eq!((store.count(Op::Release), recorded.releases("not_owned")), (2, 1.0));
}
