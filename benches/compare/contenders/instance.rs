//! One instance of the service that the sections `recovery` and `busy` put under load.

use std::num::NonZeroU8;
use std::time::Duration;

use axum::Router;
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use tokio::net::TcpSocket;
use tokio::time::{Instant, sleep};
use tower_redis_lock::{LockLayer, Locker, RedisStore, RouteKey, lock_key};

use super::peers::{Handwritten, Ours, Peer, Rslock, poll_pause};
use super::reconnecting;
use crate::harness::processes::answer_each;

const WORK: Duration = Duration::from_millis(5);
const MAX_WAIT: Duration = Duration::from_secs(1);
const PLACES: NonZeroU8 = NonZeroU8::new(50).unwrap();

/// Waits for each reply of Redis. The middleware in `reconnecting` gives up after 0.5 s, so a stall
/// would leave its keys locked for a TTL, and hide the effect of the load.
async fn lock_by_hand(
    State(locks): State<Handwritten>,
    Path(name): Path<String>,
    request: Request,
    next: Next,
) -> Response {
    let (key, end) = (locks.key(&name), Instant::now() + MAX_WAIT);
    let token = loop {
        match locks.try_acquire(&key).await {
            Some(token) => break token,
            None if Instant::now() >= end => return StatusCode::CONFLICT.into_response(),
            None => sleep(poll_pause()).await,
        }
    };
    let response = next.run(request).await;
    locks.release(&key, &token).await;
    response
}

/// One instance of the service. Prints its port on request.
pub(crate) async fn serve(url: &str, lock: &str) {
    let handler = post(async || sleep(WORK).await);
    let route = "/lock/{name}";
    let app = match lock {
        Ours::NAME | Ours::WITHOUT_QUEUE | Ours::POOL => {
            let store = if lock == Ours::POOL {
                Ours::pooled(url)
            } else {
                RedisStore::new(url).expect("a valid URL")
            };
            let store = if lock == Ours::WITHOUT_QUEUE { store.without_queue() } else { store };
            let locker = Locker::new(store, "ours:").expect("a locker");
            let both = async |Path(name): Path<u32>| [lock_key!("from", name), lock_key!("to", name)];
            let two_keys = LockLayer::from_fn(locker.clone(), both);
            let layer = LockLayer::new(
                locker,
                RouteKey::new("{name}").expect("valid").typed::<String>("name").expect("valid"),
            );
            Router::new()
                .route(route, handler.clone().route_layer(layer.clone()))
                .route("/two/{name}", handler.clone().route_layer(two_keys))
                .route("/semaphore/{name}", handler.route_layer(layer.at_most(PLACES)))
        }
        Rslock::NAME => Router::new().route(
            route,
            handler.route_layer(from_fn_with_state(Rslock::at(url), reconnecting::lock_with_rslock)),
        ),
        _ => Router::new().route(
            route,
            handler.route_layer(from_fn_with_state(Handwritten::without_delay(url).await, lock_by_hand)),
        ),
    };
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(([127, 0, 0, 1], 0).into()).expect("a free port");
    // A client whose connection does not fit into the backlog tries again only after a second.
    let listener = socket.listen(4096).expect("the socket listens");
    let port = listener.local_addr().expect("an address").port();
    tokio::select! {
        served = axum::serve(listener, app) => served.expect("the server runs"),
        () = answer_each(async || [f64::from(port)]) => {}
    }
}
