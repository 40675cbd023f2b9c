//! The wait for a lock leaves time for the handler and the answer before the client's deadline.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use http::{Request, Response};
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker};
use test_support::eventually::{ms, secs};
use test_support::service::{TestBody, by_path, done, post, send};
use tokio::time::{Instant, sleep, timeout};
use tower::{Layer, Service, service_fn};
use tower_redis_lock::{LockLayer, LockSettings, LockedBody, OnDisconnect};

/// The time that a call and its answer spend in the network together.
const NETWORK: Duration = ms(10);

fn call(deadline: Duration) -> Request<TestBody> {
    let mut request = post("/k");
    request.headers_mut().insert("content-type", "application/grpc".parse().unwrap());
    request.headers_mut().insert("grpc-timeout", format!("{}m", deadline.as_millis()).parse().unwrap());
    request
}

#[tokio::test(start_paused = true)]
async fn nine_of_ten_booked_calls_get_their_answer_in_time_if_the_key_is_overloaded() {
    for (deadline, work) in [(ms(1000), ms(100)), (ms(1000), ms(300)), (ms(500), ms(50)), (ms(3000), ms(400))]
    {
        let booked = Arc::new(AtomicUsize::new(0));
        let handler = service_fn({
            let booked = Arc::clone(&booked);
            move |_| {
                booked.fetch_add(1, Ordering::Relaxed);
                async move {
                    sleep(work).await;
                    done()
                }
            }
        });
        let locker = locker(ScriptedStore::distant(ms(1)), LockSettings::builder().max_wait(secs(5)));
        let service = LockLayer::new(locker, by_path).on_disconnect(OnDisconnect::RunToEnd).layer(handler);
        // Three calls arrive in the time that two need.
        let client = async |number: u32| {
            sleep(work * 2 / 3 * number).await;
            let answer = timeout(deadline - NETWORK, send(&service, call(deadline))).await;
            answer.is_ok_and(|answer| answer.text == "done")
        };
        let served = join_all((0..120).map(client)).await.into_iter().filter(|is_ok| *is_ok).count();
        let booked = booked.load(Ordering::Relaxed);
        assert!(booked >= 75 && served * 10 >= booked * 9, "{deadline:?} {work:?}: {served} of {booked}");
    }
}

#[tokio::test(start_paused = true)]
async fn call_for_a_busy_key_gets_aborted_before_its_deadline() {
    for deadline in [ms(1000), ms(500), ms(200)] {
        let store = ScriptedStore::distant(ms(1));
        store.rival_takes(&key("/k"));
        let locks = LockLayer::new(locker(store, LockSettings::builder()), by_path);
        let service = locks.layer(service_fn(async |_| done()));
        let answer = timeout(deadline - NETWORK, send(&service, call(deadline))).await.unwrap();
        assert_eq!(answer.headers["grpc-status"], "10", "{deadline:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn call_whose_turn_comes_after_80_percent_of_its_deadline_is_served_if_handlers_are_short() {
    let store = ScriptedStore::with_watch();
    let locks = LockLayer::new(locker(store.clone(), LockSettings::builder()), by_path);
    let service = locks.layer(service_fn(async |_| {
        sleep(ms(20)).await;
        done()
    }));
    for deadline in [ms(1000), ms(500), ms(1000)] {
        let rival = store.rival_takes(&key("/k"));
        let release = async {
            sleep(deadline * 8 / 10).await;
            store.free_as(&key("/k"), &rival);
        };
        assert_eq!(tokio::join!(send(&service, call(deadline)), release).0.text, "done", "{deadline:?}");
    }
}

/// Returns how long a call with a deadline of 1 s waits for the key `/k`, which stays busy.
async fn wait_of_a_call<S>(store: &ScriptedStore, service: &S) -> Duration
where
    S: Service<Request<TestBody>, Response = Response<LockedBody<TestBody>>, Error = Infallible> + Clone,
{
    let (rival, started) = (store.rival_takes(&key("/k")), Instant::now());
    assert_eq!(send(service, call(secs(1))).await.headers["grpc-status"], "10");
    store.free_as(&key("/k"), &rival);
    started.elapsed()
}

#[tokio::test(start_paused = true)]
async fn long_job_and_waits_for_a_second_key_do_not_shorten_the_wait() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), LockSettings::builder());
    locker.with_lock(&key("job"), |_| sleep(secs(60))).await.unwrap();
    let locks = LockLayer::from_body_fn(locker, async |_, _| [key("/a"), key("/k")]);
    let service = locks.layer(service_fn(async |_| done()));
    for _ in 0..5 {
        let wait = wait_of_a_call(&store, &service).await;
        assert!((ms(900)..ms(910)).contains(&wait), "{wait:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn handler_that_is_cancelled_at_its_deadline_shortens_the_wait_to_half_of_the_deadline() {
    let store = ScriptedStore::new();
    let locks = LockLayer::new(locker(store.clone(), LockSettings::builder()), by_path)
        .on_disconnect(tower_redis_lock::OnDisconnect::Stop);
    let service = locks.layer(service_fn(async |_| {
        sleep(secs(60)).await;
        done()
    }));
    timeout(secs(1), send(&service, call(secs(1)))).await.unwrap_err();
    sleep(ms(10)).await;
    let wait = wait_of_a_call(&store, &service).await;
    assert!((ms(500)..ms(510)).contains(&wait), "{wait:?}");
}
