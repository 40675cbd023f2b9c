//! Has rustls with both providers, and a `redis` client that trusts the server as a root of the system.

use redis::{Client, TlsCertificates};
use tower_redis_lock::bb8_redis::{RedisConnectionManager, bb8};
use tower_redis_lock::{Locker, RedisStore, StoreErrorKind};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::var("REDIS_URL")?;
    let check = async |store| Locker::new(store, "shop:").unwrap().check().await;
    check(RedisStore::new(&url)?).await?;

    let root_cert = Some(std::fs::read(std::env::var("CERTIFICATE")?)?);
    let client = Client::build_with_tls(&*url, TlsCertificates { client_tls: None, root_cert })?;
    let pool = bb8::Pool::builder().build_unchecked(RedisConnectionManager::new(&*url)?);
    let through_redis = || [RedisStore::from_client(&client), RedisStore::from_pool(pool.clone())];
    for store in through_redis() {
        let error = check(store).await.expect_err("the `redis` crate has no provider");
        assert_eq!(error.kind(), StoreErrorKind::Tls, "{error}");
        assert!(error.to_string().contains("install_default"), "{error}");
    }

    rustls::crypto::aws_lc_rs::default_provider().install_default().expect("the store installs no provider");
    for store in through_redis() {
        check(store).await?;
    }
    Ok(())
}
