//! Fuzzes keys derived from request paths. A key must consist of the same values that the handler
//! receives, with or without axum's router.

#![no_main]

use axum::Router;
use axum::extract::{Path, Request};
use axum::routing::get;
use futures_util::FutureExt;
use http::{StatusCode, Uri};
use libfuzzer_sys::fuzz_target;
use tower::ServiceExt;
use tower_redis_lock::{ConfigError, KeyExtractor, Keys, LockKey, PathKey, RouteKey};

const ROUTE: &str = "/{tenant}/orders/{*order}";
const KEY: &str = "order:{order}:{tenant}";

fn route_key() -> Result<RouteKey, ConfigError> {
    RouteKey::new(KEY)?.typed::<String>("order")?.typed::<String>("tenant")
}

fn path_key() -> Result<PathKey, ConfigError> {
    PathKey::new(ROUTE, KEY)?.typed::<String>("order")?.typed::<String>("tenant")
}

async fn order(Path((tenant, order)): Path<(String, String)>, request: Request) {
    let mut head = request.into_parts().0;
    let expected = LockKey::from_parts(["order", &order, &tenant]);
    let key = route_key().unwrap().extract(&mut head).and_then(Keys::into_key);
    assert_eq!(key, expected.clone().map(Some));
    assert_eq!(path_key().unwrap().key(head.uri.path()), expected);
}

async fn number(Path(number): Path<i64>, request: Request) {
    let mut head = request.into_parts().0;
    let expected = LockKey::from_parts([number.to_string()]);
    let key = RouteKey::new("{number}")
        .and_then(|key| key.typed::<i64>("number"))
        .unwrap()
        .extract(&mut head)
        .and_then(Keys::into_key);
    assert_eq!(key, expected.map(Some));
}

fuzz_target!(|input: (&str, &str)| {
    let (first, rest) = input;
    let app: Router = Router::new().route(ROUTE, get(order)).route("/{number}", get(number));
    for path in [format!("/{first}/orders/{rest}"), format!("/{first}")] {
        let Ok(uri) = path.parse::<Uri>() else { continue };
        let request = Request::builder().uri(&uri).body(axum::body::Body::empty()).unwrap();
        let response = app.clone().oneshot(request).now_or_never().unwrap().unwrap();
        if response.status() != StatusCode::OK {
            assert!(path_key().unwrap().key(uri.path()).is_err(), "{uri}");
        }
    }
});
