//! Likely mistakes of an application, and the log line or error that names the cause.

use std::future::ready;
use std::num::NonZeroU8;
use std::panic::{AssertUnwindSafe, catch_unwind};

use axum::Router;
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Method, Request, StatusCode};
use axum::routing::get;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::traced::Traced;
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::process::output_of_this_test;
use tokio::time::sleep;
use tower::ServiceExt;
use tower_redis_lock::store::StoreErrorKind;
use tower_redis_lock::{
    HeaderKey, HeldLock, KeyError, KeyExtractor, Keys, LockError, LockKey, LockLayer, LockSettings, Locker,
    MemoryStore, OnLost, PathKey, RedisStore, Rejection, RouteKey,
};
use tracing::level_filters::LevelFilter;

async fn status(app: &Router, path: &str) -> StatusCode {
    let request = Request::get(path).body(Body::empty()).unwrap();
    app.clone().oneshot(request).await.unwrap().status()
}

#[tokio::test(start_paused = true)]
async fn missing_key_header_gets_400_and_the_log_names_the_header() {
    let traced = Traced::start(LevelFilter::INFO);
    let locks = LockLayer::new(
        locker(ScriptedStore::new(), quick()),
        HeaderKey::new("x-tenant", "tenant:{id}").unwrap().typed::<String>(),
    );
    let app = Router::new().route("/", get(|| async {}).route_layer(locks));
    for _ in 0..100 {
        assert_eq!(status(&app, "/").await, StatusCode::BAD_REQUEST);
    }
    assert_eq!(
        traced.only("lock key missing in request").field("reason"),
        "the header x-tenant is missing or empty"
    );
}

#[tokio::test(start_paused = true)]
async fn closure_that_returns_unlocked_runs_unlocked_and_each_layer_logs_that_once() {
    let traced = Traced::start(LevelFilter::INFO);
    let locker = locker(ScriptedStore::new(), quick());
    let per_user = || LockLayer::new(locker.clone(), |_: &Parts| Keys::unlocked());
    let route = || get(async |lock: Option<HeldLock>| assert!(lock.is_none())).route_layer(per_user());
    let app = Router::new().route("/a", route()).route("/b", route());
    for (path, earlier_lines) in [("/a", 0), ("/b", 1)] {
        assert_eq!(traced.all("runs without a lock").len(), earlier_lines);
        for _ in 0..3 {
            assert_eq!(status(&app, path).await, StatusCode::OK);
            sleep(secs(3600)).await;
        }
    }
    let lines = traced.all("runs without a lock");
    assert_eq!(lines.len(), 2);
    assert!(
        lines.iter().all(|line| line.level == tracing::Level::INFO && line.name.contains("Keys::unlocked"))
    );
}

#[tokio::test]
async fn layer_whose_template_has_a_parameter_without_a_type_panics_when_it_is_built() {
    let template = "{tenant}:order:{id}";
    let route = RouteKey::new(template).unwrap().typed::<u64>("id").unwrap();
    let path = PathKey::new("/{tenant}/{id}", template).unwrap().typed::<u64>("id").unwrap();
    fn panic_of(extractor: impl KeyExtractor) -> String {
        let build = || LockLayer::new(locker(ScriptedStore::new(), quick()), extractor);
        *catch_unwind(AssertUnwindSafe(build)).unwrap_err().downcast().unwrap()
    }
    let expected = "key template \"{tenant}:order:{id}\" lacks the type of {tenant}, so `42` and `042` could \
        get two locks: add .typed::<u64>(\"tenant\")? with the handler's type, or \
        .typed::<String>(\"tenant\")? for text";
    assert_eq!(path.key("/acme/42"), Err(KeyError::Application(expected.into())));
    assert_eq!([panic_of(route), panic_of(path)], [expected; 2]);
}

#[tokio::test]
async fn partly_typed_key_in_a_function_fails_each_request_and_does_not_affect_other_layers() {
    let partly = PathKey::new("/{id}/{shop}", "{id}:{shop}").unwrap().typed::<u64>("id").unwrap();
    let complete = partly.clone().typed::<String>("shop").unwrap();
    let unused = PathKey::new("/{a}/{b}", "{a}:{b}").unwrap().typed::<u64>("a").unwrap();
    assert!(unused.check().is_err());
    let apps: [fn(Locker, PathKey) -> Router; 2] = [
        |locker, path| {
            let locks = LockLayer::new(locker, move |head: &Parts| path.key(head.uri.path()));
            Router::new().fallback(async || ()).layer(locks)
        },
        |locker, path| {
            let locks = LockLayer::from_fn(locker, move |head: Parts| ready(path.key(head.uri.path())));
            Router::new().fallback(async || ()).layer(locks)
        },
    ];
    let locker = Locker::new(MemoryStore::new(), "shop:").unwrap();
    for app in apps {
        assert_eq!(status(&app(locker.clone(), complete.clone()), "/42/acme").await, StatusCode::OK);
        let app = app(locker.clone(), partly.clone());
        for path in ["/42/acme", "/no-number/acme", "/%ff/acme", "/no-route"] {
            let response =
                app.clone().oneshot(Request::get(path).body(Body::empty()).unwrap()).await.unwrap();
            assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR, "{path}");
            let error = response.extensions().get::<Rejection>().unwrap();
            assert!(format!("{error:?}").contains("lacks the type of {shop}"), "{path}: {error:?}");
        }
    }
}

#[tokio::test]
async fn hand_written_extractor_runs_a_request_without_a_lock_only_if_it_returns_unlocked() {
    struct Own(fn() -> Keys);
    impl KeyExtractor for Own {
        fn extract(&self, _: &mut Parts) -> Result<Keys, KeyError> {
            Ok(self.0())
        }
    }
    let handler = async |lock: Option<HeldLock>| lock.map_or(StatusCode::ACCEPTED, |_| StatusCode::OK);
    for (extractor, expected) in [
        (Own(|| Keys::new(key("k"))), StatusCode::OK),
        (Own(Keys::unlocked), StatusCode::ACCEPTED),
        (Own(|| Keys::new(None::<LockKey>)), StatusCode::BAD_REQUEST),
        (Own(|| Keys::new([key("a"), key("b")])), StatusCode::INTERNAL_SERVER_ERROR),
    ] {
        let locks = LockLayer::new(Locker::new(MemoryStore::new(), "shop:").unwrap(), extractor);
        assert_eq!(status(&Router::new().route("/", get(handler).route_layer(locks)), "/").await, expected);
    }
}

#[test]
fn closure_that_returns_keys_runs_unlocked_only_if_it_says_so() {
    let extract = |keys: fn() -> Keys| {
        let closure = move |_: &Parts| Ok::<_, KeyError>(keys());
        closure.extract(&mut Request::new(()).into_parts().0)?.into_key()
    };
    assert_eq!(extract(Keys::unlocked), Ok(None));
    assert_eq!(extract(|| Keys::new(key("k"))), Ok(Some(key("k"))));
    assert_eq!(extract(|| Keys::new(None::<Keys>)), Err(KeyError::Missing));
    assert_eq!(extract(|| Keys::new(Err::<Keys, _>(KeyError::NoRoute))), Err(KeyError::NoRoute));
    for result in [
        extract(|| Keys::new([key("a"), key("b")])),
        extract(|| Keys::new(key("a")).with(7)),
        extract(|| Keys::new(Err::<Keys, _>(StatusCode::UNAUTHORIZED))),
    ] {
        assert!(
            matches!(&result, Err(KeyError::Application(text)) if text.contains("from_fn")),
            "{result:?}"
        );
    }
}

#[test]
fn invalid_header_name_is_refused_with_an_error_that_quotes_it() {
    let error = HeaderKey::new("x tenant", "tenant:{id}").unwrap_err();
    assert_eq!(error.to_string(), "header name \"x tenant\" is empty or contains a forbidden character");
}

#[tokio::test]
async fn unlocked_route_whose_handler_extracts_held_lock_gets_500_and_is_logged() {
    // Other tests of this process can use up the log lines of a period.
    if let Some(output) = output_of_this_test() {
        return assert!(output.contains("ok. 1 passed"), "{output}");
    }
    let traced = Traced::start(LevelFilter::INFO);
    let needs_lock = || get(|_lock: HeldLock| async {});
    let locks = LockLayer::new(locker(ScriptedStore::new(), quick()), |_: &Parts| key("42"));
    let only_post = needs_lock().route_layer(locks.methods([Method::POST]));
    let app = Router::new().route("/one", needs_lock()).route("/two", only_post);
    let event = "handler needs a HeldLock, but the request was not locked: add a LockLayer to the route, lock this method, or \
                 use Option<HeldLock>";
    eventually("a log line for each route", secs(30), async || {
        for path in ["/one", "/two"] {
            assert_eq!(status(&app, path).await, StatusCode::INTERNAL_SERVER_ERROR);
        }
        let lines = traced.all(event);
        let is_logged = |route| lines.iter().any(|line| line.field("route") == route);
        assert!(lines.iter().all(|line| line.field("method") == "GET"));
        is_logged("/one") && is_logged("/two")
    })
    .await;
}

#[tokio::test]
async fn handler_that_acquires_the_lock_of_its_layer_again_is_logged() {
    let store = MemoryStore::new();
    let settings = LockSettings::builder().max_wait(ms(20)).build().unwrap();
    let new = || Locker::builder(store.clone(), "shop:").settings(settings.clone()).build().unwrap();
    let layers = new();
    for handlers in [layers.clone(), new()] {
        let traced = Traced::start(LevelFilter::INFO);
        let handler =
            async move || handlers.acquire_unsupervised(&key("42")).await.map(drop).map_err(Rejection::from);
        let locks = LockLayer::new(layers.clone(), |_: &Parts| key("42"));
        let app = Router::new().route("/", get(handler).route_layer(locks));
        assert_eq!(status(&app, "/").await, StatusCode::CONFLICT);
        traced.only("lock requested by the work that already holds it");
    }
}

#[tokio::test(start_paused = true)]
async fn reacquiring_a_lock_inside_its_own_work_logs_an_error() {
    let locker = locker(ScriptedStore::new(), quick());
    let notified = quick().on_lost(OnLost::Notify).build().unwrap();
    let notified = locker.with_settings(notified);
    let again = async || locker.acquire_unsupervised(&key("account")).await.map(drop).unwrap_err();
    for how in ["inside another lock", "several locks", "OnLost::Notify"] {
        let traced = Traced::start(LevelFilter::ERROR);
        match how {
            "inside another lock" => {
                let audit =
                    async |_held| locker.with_lock_scoped(&key("audit"), async |_held| again().await).await;
                locker.with_lock_scoped(&key("account"), audit).await.unwrap().unwrap();
            }
            "several locks" => {
                locker.with_locks_scoped(&[key("account"), key("audit")], |_| again()).await.unwrap();
            }
            _ => drop(notified.with_lock_scoped(&key("account"), async |_held| again().await).await.unwrap()),
        }
        assert!(traced.text().contains("lock requested by the work that already holds it"), "{how}");
        sleep(secs(20)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn calling_hold_at_least_after_the_release_logs_the_misuse() {
    let traced = Traced::start(LevelFilter::INFO);
    let locker = locker(ScriptedStore::new(), quick());
    let guard = locker.acquire_unsupervised(&key("42")).await.unwrap();
    let held = guard.held().clone();
    guard.release().await.unwrap();
    held.hold_at_least(secs(60));
    traced.only("lock released before its work has ended");
}

#[tokio::test(start_paused = true)]
async fn work_that_releases_its_own_lock_logs_no_misuse_warning() {
    let traced = Traced::start(LevelFilter::INFO);
    let store = ScriptedStore::new();
    store.next(Op::Release, [Act::LateReply(ms(5))]);
    let locker = locker(store, quick());
    for _ in 0..2 {
        let guard = locker.acquire_unsupervised(&key("42")).await.unwrap();
        let held = guard.held().clone();
        let work = async move {
            sleep(ms(1)).await;
            guard.release().await
        };
        held.run(work).await.unwrap().unwrap();
    }
    let layer = LockLayer::new(locker.clone(), |_: &Parts| key("42"));
    let handler = async |lock: HeldLock| {
        let (kept, lock) = (lock.clone(), lock.watch());
        let work = async move {
            sleep(ms(1)).await;
            drop(kept);
            sleep(ms(1)).await;
        };
        drop(tokio::spawn(async move { lock.run(work).await }));
    };
    let app = Router::new().route("/", get(handler).route_layer(layer));
    assert_eq!(status(&app, "/").await, StatusCode::OK);
    sleep(secs(2)).await;
    assert_eq!(traced.text(), "[]");
}

#[tokio::test(start_paused = true)]
async fn acquiring_a_semaphore_again_while_holding_it_logs_no_warning() {
    let traced = Traced::start(LevelFilter::WARN);
    let locker = locker(ScriptedStore::new(), quick());
    let three = key("export").at_most(NonZeroU8::new(3).unwrap());
    let work = async |_held| {
        let mut more = Vec::new();
        while let Ok(place) = locker.acquire_unsupervised(&three).await {
            more.push(place);
        }
        more.len()
    };
    assert_eq!(locker.with_lock_scoped(&three, work).await.unwrap(), 2);
    assert_eq!(traced.text(), "[]");
}

#[tokio::test(start_paused = true)]
async fn refusal_by_a_local_job_or_semaphore_is_not_logged_as_held_by_another_process() {
    let traced = Traced::start(LevelFilter::INFO);
    let locker = locker(ScriptedStore::new(), quick());
    for _ in 0..2 {
        locker.run_once(&key("job"), secs(3600), async |_held| Ok::<_, ()>(())).await.unwrap().unwrap();
    }
    let one = key("export").at_most(NonZeroU8::MIN);
    let _export = locker.acquire_unsupervised(&one).await.unwrap();
    locker.acquire_unsupervised(&one).await.unwrap_err();
    assert!(!traced.text().contains("another process"), "{}", traced.text());
}

#[tokio::test(start_paused = true)]
async fn fencing_token_call_after_the_release_fails_with_a_released_error() {
    let guard = locker(ScriptedStore::new(), quick()).acquire_unsupervised(&key("k")).await.unwrap();
    let held = guard.held().clone();
    guard.release().await.unwrap();
    let error = held.fencing_token().await.unwrap_err();
    assert!(matches!(error, LockError::Lost(tower_redis_lock::LostReason::Released)), "{error:?}");
    assert!(error.to_string().contains("was released before: stop this work"), "{error}");
}

#[tokio::test]
async fn connect_error_shows_the_redis_address_but_not_the_password() {
    let locker = Locker::new(RedisStore::new("redis://user:secret@127.0.0.1:1/").unwrap(), "").unwrap();
    let error = locker.check().await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Connect);
    for text in [error.to_string(), format!("{error:?}")] {
        assert!(text.contains("127.0.0.1:1") && !text.contains("secret"), "{text}");
    }
}
