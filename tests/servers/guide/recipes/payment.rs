//! "Payments and other critical work" in `guide/recipes.md`.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::time::Duration;

use axum::extract::Path;
use axum::middleware::{Next, from_fn};
use axum::routing::{MethodRouter, post};
use axum::{Extension, Router, body::Body, extract::Request, http::StatusCode, response::Response};
use test_support::doubles::logged::Logged;
use test_support::eventually::{eventually, secs};
use test_support::lockers::tolerant_locker;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use test_support::service::{self, send};
use tower::ServiceExt;
use tower_redis_lock::{ConfigError, HeldLock, LockLayer, LockSettings, Locker, OnLost, RouteKey};

use super::semaphore::semaphore_per_tenant;
use super::{End, FastForward, Server, Service, Work, at};

test_support::recipe!("guide/recipes.md", "fn payments");

thread_local! {
    /// The order of each charge, by its idempotency key.
    static CHARGES: RefCell<HashMap<String, u64>> = RefCell::default();
}

/// Charges once for each key. Like a real provider, it charges even if its caller gives up waiting.
async fn call_provider(order: u64, idempotency_key: &str) -> Result<(), StatusCode> {
    CHARGES.with_borrow_mut(|charges| charges.insert(idempotency_key.to_owned(), order));
    Work::run().await.map_err(|_| StatusCode::BAD_GATEWAY)
}

tokio::task_local!(static USER: User);

async fn enter_user(user: Extension<User>, request: Request, next: Next) -> Response {
    USER.scope(user.0, next.run(request)).await
}

fn pay_route(locks: LockLayer) -> MethodRouter {
    post(pay).route_layer(from_fn(enter_user)).route_layer(locks)
}

#[derive(Clone)]
struct User(&'static str);

thread_local!(static PAID_BY: Cell<Option<&'static str>> = const { Cell::new(None) });

async fn pay(lock: HeldLock) -> String {
    if let Some(user) = PAID_BY.get() {
        return format!("paid before by {user}");
    }
    Work::run().await.unwrap(); // the charge
    PAID_BY.set(Some(USER.get().0));
    format!("paid, lock lost: {}", lock.lost_reason().is_some())
}

const PAY: &str = "/orders/42/pay";

async fn shop(route: MethodRouter) -> Server {
    Server::start(Router::new().route("/orders/{id}/pay", route).layer(Extension(User("ada")))).await
}

async fn instance(redis: &RedisServer) -> (Locker, Server) {
    let locker = tolerant_locker(&redis.url(), "shop:");
    (locker.clone(), shop(pay_route(payments(locker).unwrap())).await)
}

#[tokio::test(start_paused = true)]
async fn hanging_payment_call_times_out_and_leaves_the_lock_to_expire_even_after_a_disconnect() {
    let locks = payments(Service::starting_at(at(0, 0)).instance()).unwrap();
    let app = Router::new().route("/orders/{id}/pay", post(charge).route_layer(locks));
    let status_within = async |patience| {
        let request = app.clone().oneshot(Request::post(PAY).body(Body::empty()).unwrap());
        Some(tokio::time::timeout(patience, request).await.ok()?.unwrap().status().as_u16())
    };
    assert_eq!(status_within(secs(11)).await, Some(504));
    assert_eq!(status_within(secs(5)).await, Some(409));
    tokio::time::sleep(secs(30)).await;
    assert_eq!(status_within(secs(1)).await, None);
    tokio::time::sleep(secs(15)).await;
    assert_eq!(status_within(secs(5)).await, Some(409));
    tokio::time::sleep(secs(30)).await;
    Work::end(End::Success);
    assert_eq!(status_within(secs(5)).await, Some(200));
}

#[tokio::test]
async fn retry_after_the_504_of_a_slow_provider_charges_once_even_on_another_instance() {
    let service = FastForward::starting_at(at(0, 0)).await;
    let pay = |path| {
        let locks = payments(service.instance()).unwrap();
        let app = Router::new().route("/orders/{id}/pay", post(charge).route_layer(locks));
        Running::start(async move { send(&app, service::post(path)).await.status })
    };
    let first = pay(PAY);
    Work::until_started(1).await;
    service.skip(secs(15)).await;
    assert_eq!(first.end().await, 504);
    assert_eq!(service.redis.command::<u8>(&["DEL", "shop:order:42"]).await, 1, "in place of its expiry");
    for path in [PAY, "/orders/042/pay", "/orders/43/pay"] {
        Work::end(End::Success);
        assert_eq!(pay(path).end().await, 200);
    }
    let mut charged: Vec<_> = CHARGES.take().into_values().collect();
    charged.sort_unstable();
    assert_eq!(charged, [42, 43]);
}

#[tokio::test]
async fn retry_after_a_disconnect_does_not_charge_again() {
    let redis = RedisServer::start().await;
    let (_, shop) = instance(&redis).await;
    shop.disconnect_during(PAY).await;
    Work::end(End::Success);
    assert_eq!(shop.retry(PAY).await.text(), "paid before by ada");
    assert_eq!(Work::started(), 1);
}

#[tokio::test]
async fn missing_task_local_panic_after_a_disconnect_is_logged_and_releases_the_lock() {
    let (redis, log) = (RedisServer::start().await, Logged::start());
    let locks = payments(tolerant_locker(&redis.url(), "shop:")).unwrap().name("payments");
    let shop = shop(post(pay).route_layer(locks).route_layer(from_fn(enter_user))).await;
    shop.disconnect_during(PAY).await;
    Work::end(End::Success);
    redis.until_no_key("shop:order:42", secs(10)).await;
    let lines = log.lines_with("handler panicked after its client had disconnected");
    let [line] = &lines[..] else { panic!("{}", log.text()) };
    for words in [
        "ERROR",
        "set that task-local inside the LockLayer",
        r#"lock="payments""#,
        "cannot access a task-local",
    ] {
        assert!(line.contains(words), "{words}: {line}");
    }
    assert!(line.contains("key=") && !line.contains("order:42"), "{line}");
    assert_eq!(PAID_BY.get(), None);
}

#[tokio::test]
async fn drain_waits_for_a_payment_whose_client_has_disconnected() {
    let redis = RedisServer::start().await;
    let (locker, shop) = instance(&redis).await;
    shop.disconnect_during(PAY).await;
    let refuse_and_end = async {
        eventually("the drain", secs(60), async || shop.http.post(PAY).await.status == 503).await;
        Work::end(End::Success);
    };
    let drain = async { (locker.drain(secs(60)).await.unfinished(), PAID_BY.get()) };
    assert_eq!(tokio::join!(drain, refuse_and_end).0, (0, Some("ada")));
    assert_eq!(redis.get("shop:order:42").await, None);
}

/// The runbook of `TowerLockLost` describes this.
#[tokio::test]
async fn redis_restart_lets_two_payments_succeed_and_the_first_sees_its_lock_loss() {
    let mut redis = RedisServer::start().await;
    let ((locker, here), (_, elsewhere)) = (instance(&redis).await, instance(&redis).await);
    let first = here.begin(PAY).await;
    redis.restart().await;
    eventually("the loss", secs(60), async || locker.inspect().held().is_empty()).await;
    let end_both = async {
        Work::until_started(2).await;
        Work::end(End::Success);
        Work::end(End::Success);
    };
    let (second, ()) = tokio::join!(elsewhere.retry(PAY), end_both);
    let first = first.end().await;
    assert_eq!((first.status.as_u16(), first.text()), (200, "paid, lock lost: true"));
    assert_eq!((second.status.as_u16(), second.text()), (200, "paid, lock lost: false"));
}

#[tokio::test]
async fn retries_after_a_panic_a_disconnect_and_a_redis_restart_charge_once() {
    let mut redis = RedisServer::start().await;
    let locks = payments(tolerant_locker(&redis.url(), "shop:")).unwrap();
    let shop = shop(post(charge).route_layer(locks)).await;
    Work::end(End::Panic);
    assert!(shop.http.send(http::Method::POST, PAY).await.is_err());
    redis.until_no_key("shop:order:42", secs(20)).await;

    shop.disconnect_during(PAY).await;
    redis.restart().await;
    Work::end(End::Success);
    Work::end(End::Success);
    assert_eq!(shop.retry(PAY).await.status, 200);
    assert_eq!((Work::started(), CHARGES.take().len()), (3, 1));
}

#[tokio::test]
async fn redis_restart_stops_a_payment_inside_a_semaphore_unless_that_layer_has_notify_too() {
    for (on_lost, status) in [(OnLost::Abort, 500), (OnLost::Notify, 200)] {
        let mut redis = RedisServer::start().await;
        let locker = tolerant_locker(&redis.url(), "shop:");
        let settings = LockSettings::builder().on_lost(on_lost).build().unwrap();
        let per_tenant = semaphore_per_tenant(locker.clone()).settings(settings);
        let route = post(async || Work::run().await.unwrap()).route_layer(payments(locker.clone()).unwrap());
        let shop = Server::start(Router::new().route("/{tenant}/{id}", route.route_layer(per_tenant))).await;
        let payment = shop.begin("/7/42").await;
        redis.restart().await;
        eventually("the losses", secs(60), async || locker.inspect().held().is_empty()).await;
        if on_lost == OnLost::Notify {
            Work::end(End::Success);
        }
        assert_eq!(payment.end().await.status, status);
        assert_eq!(Work::unfinished(), 0, "the charge is still running");
    }
}

#[tokio::test]
async fn redis_restart_stops_a_run_to_end_handler_with_500_unless_it_has_notify() {
    for (on_lost, status) in [(OnLost::Abort, 500), (OnLost::Notify, 200)] {
        let mut redis = RedisServer::start().await;
        let locker = tolerant_locker(&redis.url(), "shop:");
        let locks = match on_lost {
            OnLost::Notify => payments(locker.clone()).unwrap(),
            _ => LockLayer::new(
                locker.clone(),
                RouteKey::new("order:{id}").unwrap().typed::<String>("id").unwrap(),
            ),
        };
        let shop = shop(post(async || Work::run().await.unwrap()).route_layer(locks)).await;
        let booking = shop.begin(PAY).await;
        redis.restart().await;
        eventually("the loss", secs(60), async || locker.inspect().held().is_empty()).await;
        if on_lost == OnLost::Notify {
            Work::end(End::Success);
        }
        assert_eq!(booking.end().await.status, status);
    }
}
