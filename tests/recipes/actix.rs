//! "In actix-web" in the documentation of `Rejection::to_response`.

use std::net::SocketAddr;
use std::sync::Mutex;
use std::time::Duration;

use actix_web::rt::task::JoinHandle;
use actix_web::{App, HttpServer, web};
use test_support::guards::Guards;
use test_support::lockers::patient_locker;
use test_support::raw_http::RawRequest;
use test_support::redis_server::RedisServer;
use tower_redis_lock::{Clock, KeeperMode, Locker, MemoryStore, RedisStore, lock_key};

use crate::{eventually, post};

mod recipe {
    use super::ship_order;

    test_support::recipe!("src/http/rejection/mod.rs", "fn refuse");

    pub async fn ship_directly(locker: Locker, id: u64) -> Result<String, Error> {
        ship(Data::new(locker), id.into()).await
    }

    pub fn routes(config: &mut actix_web::web::ServiceConfig) {
        config.route("/orders/{id}", actix_web::web::post().to(ship));
    }
}

const PANICS: u64 = 13;
const HANGS: u64 = 99;
/// From this id on, shipping writes for 800 ms on another thread.
const BLOCKS: u64 = 100;

static STEPS: Mutex<Vec<(u64, &str)>> = Mutex::new(Vec::new());

fn steps_of(order: u64) -> Vec<&'static str> {
    STEPS.lock().unwrap().iter().filter(|(id, _)| *id == order).map(|(_, step)| *step).collect()
}

async fn ship_order(id: u64) -> String {
    assert_ne!(id, PANICS, "a record is broken");
    if id == HANGS {
        return std::future::pending().await;
    }
    if id >= BLOCKS {
        let note = move |step| STEPS.lock().unwrap().push((id, step));
        let write = move || {
            note("begun");
            std::thread::sleep(Duration::from_millis(800));
            note("written");
        };
        web::block(write).await.unwrap();
        note("recorded");
    }
    format!("order {id} shipped")
}

#[track_caller]
fn check_refusal(response: &str, status: u16, slug: &str) {
    assert!(response.starts_with(&format!("HTTP/1.1 {status}")), "{response}");
    for text in ["retry-after: 1", "content-type: application/problem+json", slug] {
        assert!(response.contains(text), "{text}: {response}");
    }
}

#[test]
fn actix_recipe_answers_409_if_locked_and_503_during_an_outage_or_drain() {
    actix_web::rt::System::new().block_on(async {
        let mut redis = RedisServer::start().await;
        let locker = Locker::new(RedisStore::new(&redis.url()).unwrap(), "shop:").unwrap();
        let shared = web::Data::new(locker.clone());
        let server = HttpServer::new(move || App::new().app_data(shared.clone()).configure(recipe::routes));
        let server = server.workers(2).disable_signals().bind("127.0.0.1:0").unwrap();
        let address = server.addrs()[0].to_string();
        actix_web::rt::spawn(server.run());
        let ship = async |id: u64| post(&address, &format!("/orders/{id}")).await;
        eventually("a shipment", async || ship(42).await.ends_with("order 42 shipped")).await;

        let guard = locker.acquire_unsupervised(&lock_key!("order", 42).unwrap()).await.unwrap();
        check_refusal(&ship(42).await, 409, "contended");
        guard.release().await.unwrap();

        assert_eq!(ship(PANICS).await, "");
        let key = lock_key!("order", PANICS).unwrap();
        eventually("the release", async || matches!(locker.holder(&key).await, Ok(None))).await;

        redis.kill();
        check_refusal(&ship(42).await, 503, "store-unavailable");
        redis.restart().await;
        eventually("a shipment after the restart", async || ship(7).await.ends_with("order 7 shipped")).await;

        locker.drain(Duration::from_secs(1)).await;
        check_refusal(&ship(42).await, 503, "shutting-down");
    });
}

#[tokio::test(start_paused = true)]
async fn actix_recipe_stops_work_that_hangs_with_500_and_leaves_its_lock_to_expire() {
    let clock = Clock::tokio();
    let builder = Locker::builder(MemoryStore::with_clock(clock.clone()), "shop:").clock(clock);
    let locker = builder.keeper(KeeperMode::Task).build().unwrap();
    let worker = tokio::task::LocalSet::new(); // as in an actix worker
    let request = worker.run_until(recipe::ship_directly(locker.clone(), HANGS));
    let refusal = tokio::time::timeout(Duration::from_secs(3601), request).await.unwrap().unwrap_err();
    assert_eq!(refusal.error_response().status().as_u16(), 500);
    drop(locker.guard_within(&lock_key!("order", HANGS).unwrap(), locker.settings().ttl()).await.unwrap());
}

fn serve(
    locker: Locker,
    shutdown: impl Future<Output = ()> + Send + 'static,
) -> (SocketAddr, JoinHandle<std::io::Result<()>>) {
    let shared = web::Data::new(locker.clone());
    let server = HttpServer::new(move || App::new().app_data(shared.clone()).configure(recipe::routes));
    let server = server.workers(2).bind("127.0.0.1:0").unwrap();
    test_support::recipe!("src/http/rejection/mod.rs", "shutdown_signal");
    (server.addrs()[0], actix_web::rt::spawn(server.run()))
}

async fn reset_during_the_write(address: SocketAddr, order: u64) {
    let request = RawRequest::send(address, "POST", &format!("/orders/{order}")).await;
    eventually("the write", async || !steps_of(order).is_empty()).await;
    request.reset();
}

#[test]
fn retry_after_a_reset_connection_writes_only_after_the_first_write() {
    actix_web::rt::System::new().block_on(async {
        let redis = RedisServer::start().await;
        let (address, _server) = serve(patient_locker(&redis.url()), std::future::pending());
        reset_during_the_write(address, BLOCKS).await;
        let response = post(&address.to_string(), &format!("/orders/0{BLOCKS}")).await;
        assert!(response.ends_with("shipped"), "{response}");
        assert_eq!(steps_of(BLOCKS), ["begun", "written", "recorded"].repeat(2));
    });
}

#[test]
fn shutdown_waits_for_the_work_of_a_reset_connection() {
    actix_web::rt::System::new().block_on(async {
        let (redis, (signal, signalled)) = (RedisServer::start().await, tokio::sync::oneshot::channel());
        let (address, server) = serve(patient_locker(&redis.url()), async { signalled.await.unwrap() });
        reset_during_the_write(address, BLOCKS + 1).await;
        // Lets actix notice the reset. Its own shutdown would wait for an open connection.
        tokio::time::sleep(Duration::from_millis(100)).await;
        signal.send(()).unwrap();
        server.await.unwrap().unwrap();
        assert_eq!(steps_of(BLOCKS + 1), ["begun", "written", "recorded"]);
        assert_eq!(redis.keys("p:order:*").await, []);
    });
}
