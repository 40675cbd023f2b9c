//! Runs the examples of `guide/keys.md`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, Form, Path, Query, State};
use axum::routing::{get, post};
use axum::{Extension, Json, Router, http::StatusCode};
use serde::Deserialize;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, prefixed_locker_builder, quick};
use test_support::service::{TestBody, send};
use tower::BoxError;
use tower_redis_lock::{
    FromFn, HeaderKey, HeldLock, HeldLocks, Keys, LockKey, LockLayer, Locker, Rejection, RouteKey, lock_key,
};
use uuid::Uuid;

use super::{User, json};

#[derive(Deserialize)]
struct Refund {
    order: u64,
}

#[derive(Deserialize)]
struct Transfer {
    from: u64,
    to: u64,
}

#[derive(Clone, Default)]
struct Db {
    has_deleted_note: Arc<AtomicBool>,
    credits: Arc<AtomicU32>,
}

struct Note {
    is_read_once: bool,
}

#[derive(Clone)]
struct NoteId(u64);

type UserId = String;

impl User {
    fn id(&self) -> UserId {
        format!("ada@{}", self.tenant)
    }
}

impl Db {
    async fn credits(&self, id: &UserId) -> u32 {
        assert_eq!(id, "ada@acme");
        self.credits.load(SeqCst)
    }

    async fn set_credits(&self, _: &UserId, credits: u32) -> Result<(), StatusCode> {
        tokio::time::sleep(Duration::from_millis(10)).await;
        self.credits.store(credits, SeqCst);
        Ok(())
    }

    /// Note 7 may be read once, and note 8 is an ordinary one.
    async fn note(&self, id: u64) -> Option<Note> {
        tokio::task::yield_now().await;
        (id == 8 || id == 7 && !self.has_deleted_note.load(SeqCst)).then_some(Note { is_read_once: id == 7 })
    }

    async fn order_of_parcel(&self, parcel: Uuid) -> Option<u64> {
        tokio::task::yield_now().await;
        parcel.is_max().then_some(42)
    }
}

async fn ship(lock: HeldLock) -> String {
    lock.key().to_string()
}

fn shop() -> (ScriptedStore, Locker) {
    let store = ScriptedStore::new();
    (store.clone(), prefixed_locker_builder(store, "shop:", quick()).build().unwrap())
}

/// Asserts that the request gets 409 while `name` is held. Returns its response afterwards.
async fn check_needs(
    name: &str,
    store: &ScriptedStore,
    app: &Router,
    request: http::Request<TestBody>,
) -> String {
    let rival = store.rival_takes(&key(name));
    assert_eq!(send(app, request.clone()).await.status, 409);
    store.free_as(&key(name), &rival);
    let answer = send(app, request).await;
    assert_eq!(answer.status, 200, "{answer:?}");
    answer.text
}

#[tokio::test(start_paused = true)]
async fn order_id_in_the_path_becomes_a_lock_key_with_the_locker_prefix() -> Result<(), BoxError> {
    let (store, locker) = shop();
    test_support::recipe!("guide/keys.md", "/orders/{id}/ship");
    assert_eq!(
        check_needs("shop:order:42", &store, &app, json("/orders/042/ship", "")).await,
        "shop:order:42"
    );
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn id_parsed_from_a_json_value_excludes_the_route() -> Result<(), BoxError> {
    let (_, locker) = shop();
    let locks = LockLayer::new(locker.clone(), RouteKey::new("order:{id}")?.typed::<u64>("id")?);
    let app = Router::new().route("/orders/{id}/ship", post(ship).route_layer(locks));
    let status_under = async |key: LockKey| {
        let answer = locker.with_lock_scoped(&key, |_held| send(&app, json("/orders/42/ship", ""))).await;
        (String::from_utf8_lossy(key.as_bytes()).into_owned(), answer.unwrap().status.as_u16())
    };

    let event = serde_json::json!({ "order": "42" });
    test_support::recipe!("guide/keys.md", "as_str()");
    assert_eq!(status_under(key).await, ("order:42".into(), 409));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn racing_requests_spend_the_last_credit_once_and_anonymous_ones_get_401() {
    let ((store, locker), db) = (shop(), Db::default());
    db.credits.store(2, SeqCst);
    let waiting = locker.settings().to_builder().max_wait(Duration::from_secs(1)).build().unwrap();
    let locker = locker.with_settings(waiting);
    test_support::recipe!("guide/keys.md", "fn spend");

    let anonymous = send(&app, test_support::service::post("/spend")).await;
    assert_eq!((anonymous.status.as_u16(), &*anonymous.text), (401, "sign in"));
    assert_eq!(anonymous.headers["www-authenticate"], "Bearer");
    assert_eq!(store.commands(), 0);
    check_needs("shop:credits:ada@acme", &store, &app, json("/spend", "")).await;

    // Six requests race for the last credit.
    let answers = futures_util::future::join_all((0..6).map(|_| send(&app, json("/spend", "")))).await;
    let mut statuses: Vec<_> = answers.iter().map(|answer| answer.status.as_u16()).collect();
    statuses.sort_unstable();
    assert_eq!(statuses, [200, 402, 402, 402, 402, 402]);
}

#[tokio::test(start_paused = true)]
async fn key_comes_from_the_json_body_and_malformed_json_gets_the_usual_axum_error() {
    let (store, locker) = shop();
    test_support::recipe!("guide/keys.md", "fn refund");

    let plain: Router = Router::new().route("/refunds", post(async |_: Json<Refund>| ()));
    for body in ["", "{", "{}", r#"{"order":1,"order":2}"#] {
        let (ours, axums) =
            (send(&app, json("/refunds", body)).await, send(&plain, json("/refunds", body)).await);
        assert_eq!((ours.status, ours.headers, ours.text), (axums.status, axums.headers, axums.text));
    }
    assert_eq!(store.commands(), 0);
    let text = check_needs("shop:order:42", &store, &app, json("/refunds", r#"{"order":42}"#)).await;
    assert_eq!(text, "order 42 refunded");
}

#[tokio::test(start_paused = true)]
async fn key_function_locks_the_order_found_in_the_database_or_returns_404() {
    let ((store, locker), db) = (shop(), Db::default());
    test_support::recipe!("guide/keys.md", "fn order_of");

    let request = |parcel| json(&format!("/parcels/{parcel}/ship"), "");
    assert_eq!(send(&app, request(Uuid::nil())).await.status, 404);
    assert_eq!(store.commands(), 0);
    check_needs("shop:order:42", &store, &app, request(Uuid::max())).await;
}

#[tokio::test(start_paused = true)]
async fn read_once_note_is_served_to_one_of_three_racing_requests_and_other_notes_skip_locking() {
    async fn read_note(State(db): State<Db>, Extension(NoteId(id)): Extension<NoteId>) -> StatusCode {
        let Some(note) = db.note(id).await else { return StatusCode::NOT_FOUND };
        tokio::time::sleep(Duration::from_millis(10)).await;
        db.has_deleted_note.fetch_or(note.is_read_once, SeqCst);
        StatusCode::OK
    }

    let ((store, locker), db) = (shop(), Db::default());
    let waiting = locker.settings().to_builder().max_wait(Duration::from_secs(1)).build().unwrap();
    let locker = locker.with_settings(waiting);
    test_support::recipe!("src/http/key_fn/keys.rs", "fn note_key");

    let race = async |id: u64| {
        let paths = [format!("/notes/{id}"), format!("/notes/{id}.txt"), format!("/notes/0{id}.txt")];
        let read = |path: &String| send(&app, test_support::service::request(http::Method::GET, path));
        let answers = futures_util::future::join_all(paths.iter().map(read)).await;
        let mut statuses: Vec<_> = answers.iter().map(|answer| answer.status.as_u16()).collect();
        statuses.sort_unstable();
        statuses
    };
    assert_eq!(race(8).await, [200; 3]);
    assert_eq!(race(9).await, [404; 3]);
    assert_eq!(store.commands(), 0);
    assert_eq!(race(7).await, [200, 404, 404]);
}

#[tokio::test(start_paused = true)]
async fn transfer_locks_both_accounts_and_gets_a_fencing_token_for_each() {
    let (store, locker) = shop();
    test_support::recipe!("guide/keys.md", "fn transfer");

    for account in ["shop:account:3", "shop:account:7"] {
        let text = check_needs(account, &store, &app, json("/transfers", r#"{"from":7,"to":3}"#)).await;
        let [from, to]: [u64; 2] = serde_json::from_str(&text).unwrap();
        assert_ne!(from, to);
    }
}

#[tokio::test(start_paused = true)]
async fn same_order_id_from_a_header_query_or_form_gives_the_same_lock_key() -> Result<(), BoxError> {
    let (store, locker) = shop();
    let header = HeaderKey::new("order", "order:{id}")?.typed::<u64>();
    let captured = String::from("order");
    let query = async move |query: Query<Refund>| lock_key!(captured, query.order);
    let form = |form: Form<Refund>| async move { lock_key!("order", form.order) };
    for route in [
        post(ship).route_layer(LockLayer::new(locker.clone(), lock_key!("order", 42)?)),
        post(ship).route_layer(LockLayer::new(locker.clone(), header)),
        post(ship).route_layer(LockLayer::from_fn(locker.clone(), async || lock_key!("order", "42"))),
        post(ship).route_layer(LockLayer::from_fn(locker.clone(), query)),
        post(ship).route_layer(LockLayer::from_fn(locker.clone(), form)),
    ] {
        let request = http::Request::post("/?order=042").header("order", "042");
        let request = request.header("content-type", "application/x-www-form-urlencoded");
        let app = Router::new().route("/", route);
        check_needs("shop:order:42", &store, &app, request.body("order=042".into())?).await;
    }
    let text = "a:{b}";
    assert_eq!(lock_key!(text, Uuid::nil())?, key("a%3A%7Bb%7D:00000000-0000-0000-0000-000000000000"));
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn photo_upload_of_5_mib_runs_under_the_lock_of_its_album() {
    let (store, locker) = shop();
    let add_photo = async |_lock: HeldLock, photo: bytes::Bytes| photo.len().to_string();
    let per_album = async |user: User, Path(id): Path<u64>| lock_key!(user.tenant, "album", id);
    let locks: LockLayer<FromFn<axum::body::Body>> = LockLayer::from_fn(locker, per_album);
    let upload = post(add_photo).route_layer(locks).layer(DefaultBodyLimit::max(50 * 1024 * 1024));
    let app = Router::new().route("/albums/{id}/photos", upload);

    let request = json("/albums/7/photos", &"x".repeat(5 << 20));
    assert_eq!(check_needs("shop:acme:album:7", &store, &app, request).await, "5242880");
}
