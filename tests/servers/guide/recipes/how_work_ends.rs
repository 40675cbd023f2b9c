//! What "How work ends" in `guide/guarantees.md` says about a panic and about `Notify`.

use axum::{Router, body::Body, extract::Request, routing::post};
use futures_util::stream::once;
use http_body_util::BodyExt;
use test_support::eventually::{ms, secs};
use test_support::service::{self, send};
use tokio::time::{sleep, timeout};
use tower::ServiceExt;
use tower_redis_lock::{Leadership, LockKey, LockLayer, LockSettings, Locker, OnLost, Schedule, lock_key};

use super::{End, MINUTE, Service, Work, at};

async fn call(kind: &str, locker: Locker, key: LockKey) {
    let stream = async || Body::from_stream(once(async { Work::run().await.map(|()| "row") }));
    let app = Router::new()
        .route("/handler", post(async || drop(Work::run().await)))
        .route("/stream", post(stream));
    let app = app.route_layer(LockLayer::new(locker.clone(), key.clone()));
    let lead = async |leader: Leadership| Work::run().await.map(|()| leader.leave());
    let hourly = Schedule::every(60 * MINUTE).unwrap();
    match kind {
        "with_lock" => drop(locker.with_lock(&key, |_| Work::run()).await),
        "with_locks" => drop(locker.with_locks(&[key], |_| Work::run()).await),
        "fill" => drop(locker.single_flight(&key, async || Ok(None), |_| Work::run()).await),
        "run_once" => drop(locker.run_once(&key, MINUTE, |_| Work::run()).await),
        "scoped" => drop(locker.with_lock_scoped(&key, |_| Work::run()).await),
        "run" => drop(locker.acquire_unsupervised(&key).await.unwrap().held().run(Work::run()).await),
        "spawn" => assert!(
            locker.spawn_with_lock(&key, |_| Work::run()).await.unwrap().await.unwrap_err().is_panic()
        ),
        "schedule" => locker.run_on_schedule_for(&key, hourly, |_| Work::run()).await,
        "leader" => locker.run_as_leader(&key, lead).await,
        path => drop(send(&app, service::post(path)).await),
    }
}

#[tokio::test(start_paused = true)]
async fn panic_frees_the_lock_of_each_kind_of_work_and_reaches_the_caller_unless_the_work_has_a_task() {
    let passed_on = ["/handler", "/stream", "with_lock", "with_locks", "fill", "run_once", "scoped", "run"];
    for kind in passed_on.into_iter().chain(["spawn", "schedule", "leader"]) {
        let (locker, key) = (Service::starting_at(at(2, 0)).instance(), lock_key!("order", 42).unwrap());
        let before = Work::started();
        let caller = tokio::spawn(call(kind, locker.clone(), key.clone()));
        Work::until_started(before + 1).await;
        assert!(locker.holder(&key).await.unwrap().is_some(), "{kind}");
        Work::end(End::Panic);
        sleep(ms(100)).await;
        assert!(locker.holder(&key).await.unwrap().is_none(), "{kind}");
        if ["schedule", "leader"].contains(&kind) {
            sleep(10 * MINUTE).await;
            assert_eq!(Work::started(), before + 2, "{kind} starts over");
        }
        caller.abort();
        assert_eq!(caller.await.is_err_and(|error| error.is_panic()), passed_on.contains(&kind), "{kind}");
        sleep(ms(100)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn payment_with_notify_on_each_lock_is_cut_with_the_stream_or_scoped_call_around_it_but_not_in_a_task()
{
    for (around, is_cut) in [("stream", true), ("scoped call", true), ("stream, in a task", false)] {
        let notify = LockSettings::builder().on_lost(OnLost::Notify).build().unwrap();
        let locker = Service::starting_at(at(0, 0)).instance().with_settings(notify);
        let (own, cart) = (locker.clone(), lock_key!("cart").unwrap());
        let pay = async move || {
            let key = lock_key!("order", 42).unwrap();
            if is_cut {
                own.with_lock(&key, |_| Work::run()).await.unwrap()
            } else {
                own.spawn_with_lock(&key, |_| Work::run()).await.unwrap().await.unwrap().unwrap()
            }
        };
        let caller = async {
            if around == "scoped call" {
                return drop(locker.with_lock_scoped(&cart, |_| pay()).await);
            }
            let stream = async move || Body::from_stream(once(async move { pay().await.map(|()| "paid") }));
            let app =
                Router::new().route("/", post(stream).route_layer(LockLayer::new(locker.clone(), cart)));
            drop(app.oneshot(Request::post("/").body(Body::empty()).unwrap()).await.unwrap().collect().await);
        };
        let before = Work::started();
        timeout(secs(1), caller).await.unwrap_err();
        sleep(ms(100)).await;
        assert_eq!((Work::started() - before, Work::unfinished()), (1, usize::from(!is_cut)), "{around}");
    }
}
