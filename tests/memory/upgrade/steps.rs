//! Each `step!` has the code before and after an upgrade step. Both must lock the same key.

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::request::Parts;
use axum::routing::post;
use axum::{BoxError, Router};
use tower::ServiceExt;
use tower_redis_lock::*;

/// The SHA-256 digest of `abc`, from FIPS 180.
const DIGEST: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
/// The SHA-256 digest of 257 times `x`.
const LONG_DIGEST: &str = "15eb95a462ee20bd91a415ae2d4aed341288186ddaa2b37908f7d592f0c3f85f";

/// Returns the key that the handler holds.
async fn key_of(app: Router) -> Result<Vec<u8>, BoxError> {
    let request = Request::post("/").header("x-id", "042").header("x-name", &b"m\xfcller"[..]);
    let request = request.body(Body::empty())?;
    Ok(to_bytes(app.oneshot(request).await?.into_body(), 1000).await?.into())
}

macro_rules! check_layer {
    ($layer:expr, $key:expr) => {
        let handler = async |lock: HeldLock| lock.key().as_bytes().to_vec();
        let app = Router::new().route("/", post(handler).route_layer($layer));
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

    let (tenant, id, sku) = ("acme", 42, "ACME:42");
    check!(
        LockKey::new(format!("stock:{id}:{sku}"))?,
        LockKey::without_escaping(format!("stock:{id}:{sku}"))?,
        "shop:stock:42:ACME:42"
    );
    check!(
        JoinedKey::new(LockKey::new(format!("{tenant}:{id}"))?).and(lock_key!(7)?),
        JoinedKey::new(LockKey::without_escaping(format!("{tenant}:{id}"))?).and(lock_key!(7)?),
        "shop:acme%3A42:7"
    );
    check!(
        LockKey::new("x".repeat(257))?,
        LockKey::without_escaping("x".repeat(257))?,
        format!("shop:{}#{LONG_DIGEST}", "x".repeat(256))
    );
    check!(
        |head: &Parts| LockKey::new(head.headers.get("x-name").ok_or(KeyError::Missing)?),
        |head: &Parts| LockKey::without_escaping(head.headers.get("x-name").ok_or(KeyError::Missing)?),
        r"shop:m\xfcller"
    );

    check!(
        lock_key!(tenant, format!("order:{id}"))?,
        {
            let order = format!("order:{id}");
            lock_key!(tenant, order)?
        },
        "shop:acme:order%3A42"
    );
    let customer = lock_key!("customer", "müller")?;
    check!(
        lock_key!(customer, "order", id)?,
        lock_key!(customer.to_string(), "order", id)?,
        r"shop:customer%3Am\\xc3\\xbcller:order:42"
    );
    check!(
        lock_key!("session", LockKey::hashed("abc")?)?,
        lock_key!("session", LockKey::hashed("abc")?.to_string())?,
        format!("shop:session:{DIGEST}")
    );

    struct Own(HeaderKey);
    let header = HeaderKey::new("x-id")?.typed::<u64>();
    check!(
        {
            impl KeyExtractor for Own {
                fn extract(&self, head: &mut Parts) -> Result<Option<LockKey>, KeyError> {
                    let key = self.0.extract(head)?;
                    Ok(key)
                }
            }
            Own(header)
        },
        {
            impl KeyExtractor for Own {
                fn extract(&self, head: &mut Parts) -> Result<Keys, KeyError> {
                    let key = self.0.extract(head)?.into_key()?;
                    Ok(key.map_or_else(Keys::unlocked, Keys::new))
                }
            }
            Own(header)
        },
        "shop:42"
    );
    Ok(())
}
