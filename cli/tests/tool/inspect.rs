//! `locks hot` and `locks list --inspect` find the page of an instance from a short address.

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn};
use axum::response::IntoResponse;
use axum::routing::get;
use test_support::doubles::key;
use test_support::guards::Guards;
use test_support::lockers::patient_locker;
use test_support::redis_server::RedisServer;
use tower_redis_lock::inspect::InspectService;

use crate::{failure, locks, output, run, serve};

#[tokio::test]
async fn cli_finds_the_inspect_endpoint_from_an_address_without_scheme_or_path() {
    let redis = RedisServer::start().await;
    let (locker, order) = (patient_locker(&redis.url()), key("order:42"));
    let _held = locker.acquire_unsupervised(&order).await.unwrap();
    assert!(locker.try_guard(&order).await.is_err());
    let page_at = |path| Router::new().route_service(path, InspectService::new(locker.clone()));
    let (root, _root) = serve(page_at("/")).await;
    let (usual, _usual) = serve(page_at("/debug/locks").route("/", get(async || "{}"))).await;
    let (other, _other) = serve(page_at("/locks")).await;

    for url in [
        format!("127.0.0.1:{root}"),
        format!("http://127.0.0.1:{root}"),
        format!("127.0.0.1:{usual}"),
        format!("localhost:{usual}/debug/locks"),
        format!("http://127.0.0.1:{usual}/"),
        format!("127.0.0.1:{other}/locks?from=http://x"),
    ] {
        let hot = output(&mut locks(&redis, &["hot", &url])).await;
        assert!(hot[1].contains(&locker.shown_key(&order)), "{url}: {hot:?}");
        let list = output(&mut locks(&redis, &["list", "--prefix", "p:", "--inspect", &url])).await;
        assert_eq!(list[1].matches(" s ").count(), 2, "{url}: {list:?}");
    }
}

#[tokio::test]
async fn cli_error_for_a_wrong_inspect_url_shows_the_address_but_not_the_password() {
    let redis = RedisServer::start().await;
    let (port, _server) = serve(Router::new().route("/health", get(async || "ok"))).await;
    for (url, cause) in [
        (format!("127.0.0.1:{port}"), format!("127.0.0.1:{port}/debug/locks answers 404")),
        (format!("127.0.0.1:{port}/health"), "/health is not the page of an InspectService".to_owned()),
        ("127.0.0.1:1/locks".to_owned(), "cannot read 127.0.0.1:1/locks: Connection refused".to_owned()),
    ] {
        let error = failure(&mut locks(&redis, &["hot", &format!("me:hunter2@{url}?key=hunter2")])).await;
        assert!(error.contains(&cause) && !error.contains("hunter2"), "{error}");
    }
}

#[tokio::test]
async fn login_of_an_inspect_url_is_sent_without_its_escapes_and_https_is_refused() {
    let redis = RedisServer::start().await;
    let guard = async |request: Request, next: Next| match request.headers().get("authorization") {
        // What `curl -u 'm e:a/b@c:é'` sends.
        Some(login) if login == "Basic bSBlOmEvYkBjOsOp" => next.run(request).await,
        _ => StatusCode::UNAUTHORIZED.into_response(),
    };
    let app = Router::new().route_service("/debug/locks", InspectService::new(patient_locker(&redis.url())));
    let (port, _server) = serve(app.layer(from_fn(guard))).await;
    for url in ["http://m%20e:a%2Fb%40c:%C3%A9@HOST/debug/locks", "m%20e:a%2fb@c%3A%C3%A9@HOST"] {
        let url = url.replace("HOST", &format!("127.0.0.1:{port}"));
        output(&mut locks(&redis, &["hot", &url])).await;
        let list = run(&mut locks(&redis, &["list", "--json", "--inspect", &url])).await;
        assert_eq!(list.json()["failed_instances"], serde_json::json!([]), "{list:?}");
    }
    for (start, code, cause) in
        [("http", 1, "401"), ("https", 2, "only http://"), ("HTTPS", 2, "only http://")]
    {
        let url = format!("{start}://me:hunter2@127.0.0.1:{port}");
        for (arguments, code) in [(&["hot", &url][..], code), (&["list", "--inspect", &url], 0)] {
            let ended = run(&mut locks(&redis, arguments)).await;
            assert!(ended.code == code && ended.stderr.contains(cause), "{ended:?}");
            assert!(!ended.stderr.contains("hunter2"), "{ended:?}");
        }
    }
}
