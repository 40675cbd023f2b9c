//! "Sessions and axum-login" in the documentation of `LockLayer::from_fn`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::{Router, http::StatusCode, routing::post};
use axum_login::{AuthManagerLayerBuilder, AuthSession, AuthUser, AuthnBackend};
use test_support::lockers::patient_locker;
use test_support::redis_server::RedisServer;
use test_support::service::{self, send};
use tokio::sync::Barrier;
use tokio::task::JoinSet;
use tower_redis_lock::{HeldLock, LockLayer, Locker, lock_key};
use tower_sessions::{MemoryStore, Session, SessionManagerLayer};

type Sessions = SessionManagerLayer<MemoryStore>;

const REQUESTS: usize = 10;

#[derive(Clone, Debug)]
struct User {
    id: u64,
}

impl AuthUser for User {
    type Id = u64;

    fn id(&self) -> u64 {
        self.id
    }

    fn session_auth_hash(&self) -> &[u8] {
        b"hash"
    }
}

/// Delays each request until all have loaded their session, so that the race always happens.
#[derive(Clone)]
struct Backend(Arc<Barrier>);

impl AuthnBackend for Backend {
    type User = User;
    type Credentials = u64;
    type Error = Infallible;

    async fn authenticate(&self, id: u64) -> Result<Option<User>, Infallible> {
        Ok(Some(User { id }))
    }

    async fn get_user(&self, &id: &u64) -> Result<Option<User>, Infallible> {
        self.0.wait().await;
        Ok(Some(User { id }))
    }
}

async fn items(session: &Session) -> usize {
    session.get("items").await.unwrap().unwrap_or(0)
}

async fn add_to_cart(_lock: HeldLock, session: Session) {
    let before = items(&session).await;
    tokio::time::sleep(Duration::from_millis(5)).await;
    session.insert("items", before + 1).await.unwrap();
}

#[allow(clippy::let_and_return, reason = "the lines of the guide")]
fn recipe(locker: Locker, backend: Backend, sessions: Sessions) -> Router {
    test_support::recipe!("src/http/layer/from_fn.rs", "AuthSession<");
    app
}

fn without_inner_layer(locker: Locker, backend: Backend, sessions: Sessions) -> Router {
    let add = post(add_to_cart).route_layer(LockLayer::new(locker, lock_key!("cart").unwrap()));
    Router::new().route("/cart", add).layer(AuthManagerLayerBuilder::new(backend, sessions).build())
}

/// Signs in, adds items concurrently on two instances, and returns how many the session has.
async fn items_after_race(app: fn(Locker, Backend, Sessions) -> Router, sessions: Sessions) -> usize {
    let (redis, backend) = (RedisServer::start().await, Backend(Arc::new(Barrier::new(REQUESTS))));
    let login = async |auth: AuthSession<Backend>| auth.login(&User { id: 7 }).await.unwrap();
    let count = async |session: Session| items(&session).await.to_string();
    let auth = AuthManagerLayerBuilder::new(backend.clone(), sessions.clone()).build();
    let unlocked = Router::new()
        .route("/login", post(login).layer(auth))
        .route("/count", post(count).layer(sessions.clone()));
    let signed_in = send(&unlocked, service::post("/login")).await;
    let cookie = signed_in.headers["set-cookie"].to_str().unwrap().split(';').next().unwrap();
    let with_cookie = |path| {
        let mut request = service::post(path);
        request.headers_mut().insert("cookie", cookie.parse().unwrap());
        request
    };

    let instances = [(); 2].map(|()| app(patient_locker(&redis.url()), backend.clone(), sessions.clone()));
    let mut requests = JoinSet::new();
    for instance in instances.into_iter().cycle().take(REQUESTS) {
        let request = with_cookie("/cart");
        requests.spawn(async move { send(&instance, request).await.status });
    }
    assert_eq!(requests.join_all().await, [StatusCode::OK; REQUESTS]);
    send(&unlocked, with_cookie("/count")).await.text.parse().unwrap()
}

fn sessions() -> Sessions {
    SessionManagerLayer::new(MemoryStore::default())
}

#[tokio::test]
async fn no_concurrent_session_update_is_lost_with_a_session_layer_inside_the_lock() {
    assert_eq!(items_after_race(recipe, sessions()).await, REQUESTS);
    assert_eq!(items_after_race(recipe, sessions().with_always_save(true)).await, REQUESTS);
}

#[tokio::test]
async fn concurrent_session_updates_are_lost_without_a_session_layer_inside_the_lock() {
    assert_eq!(items_after_race(without_inner_layer, sessions()).await, 1);
}

#[tokio::test]
async fn anonymous_request_gets_401() {
    let redis = RedisServer::start().await;
    let app = recipe(patient_locker(&redis.url()), Backend(Arc::new(Barrier::new(1))), sessions());
    assert_eq!(send(&app, service::post("/cart")).await.status, 401);
}
