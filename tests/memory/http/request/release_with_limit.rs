//! Both release modes with `at_most`: own places refuse no client, and other processes get theirs.

use axum::Router;
use axum::routing::get;
use http::StatusCode;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{locker, quick};
use test_support::eventually::{ms, secs};
use test_support::running::{Running, ends};
use tokio::time::{Instant, sleep};
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::{LockKey, LockLayer, LockSettings, ReleaseMode};

use crate::scenarios::release_with_limit::{app, clients, limited, longest_wait, send};

const MODES: [ReleaseMode; 2] = [ReleaseMode::BeforeResponse, ReleaseMode::Background];

#[tokio::test(start_paused = true)]
async fn other_process_acquires_a_semaphore_within_1_s_while_local_clients_saturate_it() {
    for (mode, max_wait) in MODES.into_iter().flat_map(|mode| [(mode, ms(0)), (mode, secs(1))]) {
        for (limit, number) in [(1, 1), (2, 2), (2, 6), (4, 5)] {
            for one_way in [1, 5].map(ms) {
                let (store, key) = (ScriptedStore::distant(one_way), limited(limit));
                let [busy, other] = [(); 2].map(|()| locker(store.clone(), quick().max_wait(max_wait)));
                let _busy = clients(number, &app(&busy, &key, mode, ms(100)));
                let longest = longest_wait(&other, &key, 8).await;
                let case = format!("{mode:?}, {max_wait:?}, {number} clients, {limit} places, {one_way:?}");
                assert!(longest < secs(1), "{case}: {longest:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn other_process_is_not_starved_of_a_semaphore_by_a_process_that_locks_many_keys() {
    let (store, place) = (ScriptedStore::distant(ms(1)), limited(1));
    let [busy, other] = [(); 2].map(|()| locker(store.clone(), LockSettings::builder()));
    let layer = LockLayer::new(busy.clone(), place.clone());
    let handler = async move || {
        sleep(ms(100)).await;
        let keys = (0..600).map(|_| LockKey::without_escaping(uuid::Uuid::new_v4()).unwrap());
        futures_util::future::join_all(keys.map(async |key| busy.with_lock(&key, async |_| ()).await)).await;
    };
    let _busy = clients(1, &Router::new().route("/", get(handler).route_layer(layer)));
    let longest = longest_wait(&other, &place, 2).await;
    assert!(longest < ms(900), "{longest:?}");
}

#[tokio::test(start_paused = true)]
async fn request_with_a_short_max_wait_gets_200_while_a_semaphore_release_is_retried() {
    let (store, key) = (ScriptedStore::new(), limited(2));
    let _other = locker(store.clone(), quick()).acquire_unsupervised(&key).await.unwrap();
    sleep(ms(10)).await;
    store.next(Op::Release, [Act::Fail(StoreErrorKind::Connect), Act::Slow(ms(50))]);
    let app = app(&locker(store, quick().max_wait(ms(20))), &key, ReleaseMode::Background, ms(0));
    for _ in 0..2 {
        assert_eq!(send(&app).await, StatusCode::OK);
    }
}

#[tokio::test(start_paused = true)]
async fn four_clients_on_a_semaphore_of_four_never_get_429() {
    for mode in MODES {
        for settings in [quick(), quick().max_wait(ms(5)), quick().max_wait(ms(5)).max_waiters(0)] {
            let locker = locker(ScriptedStore::distant(ms(2)), settings.clone());
            let client = |seed| {
                let (locker, mut random) = (locker.clone(), fastrand::Rng::with_seed(seed));
                Running::start(async move {
                    let mut refused = 0;
                    let apps = [0, 1, 2, 3, 4, 5].map(|work| app(&locker, &limited(4), mode, ms(work)));
                    for _ in 0..300 {
                        refused += usize::from(send(&apps[random.usize(..6)]).await != StatusCode::OK);
                    }
                    refused
                })
            };
            assert_eq!(ends((0..4).map(client).collect()).await, [0; 4], "{mode:?}, {settings:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn overloaded_semaphore_answers_429_in_bounded_time_despite_constant_releases() {
    let (command_timeout, round_trip, work) = (ms(30), ms(4), ms(3));
    let locker = locker(ScriptedStore::distant(round_trip / 2), quick().command_timeout(command_timeout));
    let app = app(&locker, &limited(8), ReleaseMode::Background, work);
    let client = |app: Router| {
        Running::start(async move {
            let mut refused = 0;
            for _ in 0..50 {
                let start = Instant::now();
                refused += usize::from(send(&app).await == StatusCode::TOO_MANY_REQUESTS);
                assert!(start.elapsed() <= command_timeout * 3 + round_trip + work, "{:?}", start.elapsed());
                sleep(ms(1)).await;
            }
            refused
        })
    };
    let refused: usize = ends((0..30).map(|_| client(app.clone())).collect()).await.into_iter().sum();
    assert!(refused > 0);
}
