//! Each `step!` has the code before and after an upgrade step. Both must lock the same key.

use axum::body::{Body, to_bytes};
use axum::extract::{Path, Request};
use axum::http::request::Parts;
use axum::routing::post;
use axum::{BoxError, Router};
use tower::ServiceExt;
use tower_redis_lock::*;

/// The SHA-256 digest of `abc`, from FIPS 180.
const DIGEST: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";

/// Returns the key that the handler holds. The path's parameters are `a:b` and `042`.
async fn key_of(app: Router) -> Result<Vec<u8>, BoxError> {
    let request = Request::post("/a%3Ab/042").header("x-id", "042").header("x-name", &b"m\xfcller"[..]);
    let request = request.header("authorization", "abc").header("x-api-key", "abc").body(Body::empty())?;
    Ok(to_bytes(app.oneshot(request).await?.into_body(), 1000).await?.into())
}

macro_rules! check_layer {
    ($layer:expr, $key:expr) => {
        let handler = async |lock: HeldLock| lock.key().as_bytes().to_vec();
        let app = Router::new().route("/{tenant}/{id}", post(handler).route_layer($layer));
        assert_eq!(key_of(app).await?.escape_ascii().to_string(), $key, "{}", stringify!($layer));
    };
}

pub(crate) async fn check_keys() -> Result<(), BoxError> {
    let locker = Locker::new(MemoryStore::new(), "shop:")?;
    macro_rules! check {
        ($before:expr, $after:expr, $key:expr) => {
            check_layer!(LockLayer::new(locker.clone(), step!($before, $after)), $key);
        };
    }

    check!(
        RouteKey::new("{tenant}:order:{id}")?,
        RouteKey::new("{tenant}:order:{id}")?.typed::<String>("tenant")?.typed::<String>("id")?,
        "shop:a%3Ab:order:042"
    );
    check!(
        RouteKey::new("{tenant}:order:{id}")?.typed::<u64>("id")?,
        RouteKey::new("{tenant}:order:{id}")?.typed::<u64>("id")?.typed::<String>("tenant")?,
        "shop:a%3Ab:order:42"
    );
    check!(
        PathKey::new("/{*path}", "file:{path}")?,
        PathKey::new("/{*path}", "file:{path}")?.typed::<String>("path")?,
        "shop:file:a%3Ab/042"
    );
    for (name, key) in
        [("x-id", "042"), ("x-name", r"m\xfcller"), ("x-api-key", "abc"), ("authorization", DIGEST)]
    {
        check!(HeaderKey::new(name)?, HeaderKey::new(name)?.typed::<String>(), format!("shop:{key}"));
    }
    check!(
        HeaderKey::new("authorization")?,
        HeaderKey::new("authorization")?.hashed(),
        format!("shop:{DIGEST}")
    );

    check!(
        |head: &Parts| LockKey::new(head.headers.get("x-id")?).ok(),
        |head: &Parts| LockKey::new(head.headers.get("x-id").ok_or(KeyError::Missing)?),
        "shop:042"
    );
    check!(
        |head: &Parts| head.headers.get("x-id").map(LockKey::new).transpose(),
        |head: &Parts| head.headers.get("x-id").map_or_else(Keys::unlocked, |id| Keys::new(LockKey::new(id))),
        "shop:042"
    );

    let id = 42;
    check!(
        lock_key!(format!("order:{id}"))?,
        LockKey::from_parts([format!("order:{id}")])?,
        "shop:order%3A42"
    );
    check!(
        lock_key!(r"order:7", id)?,
        LockKey::from_parts(["order:7", &id.to_string()])?,
        "shop:order%3A7:42"
    );
    let body = serde_json::json!({ "id": "42" });
    check!(
        lock_key!("order", body["id"])?,
        lock_key!("order", body["id"].to_string())?,
        r#"shop:order:\"42\""#
    );

    let with_dollar = step!(
        LockLayer::new(locker.clone(), RouteKey::new("order:${id}")?.typed::<u64>("id")?),
        LockLayer::from_fn(locker.clone(), async |Path((_, id)): Path<(String, u64)>| {
            lock_key!("order", format!("${id}"))
        }),
    );
    check_layer!(with_dollar, "shop:order:$42");

    let with_comment = step!(
        Locker::new(MemoryStore::new(), "shop:#prod")?,
        Locker::builder(MemoryStore::new(), "shop:#prod").allow_any_prefix().build()?,
    );
    check_layer!(LockLayer::new(with_comment, lock_key!("k")?), "shop:#prod:k");
    Ok(())
}
