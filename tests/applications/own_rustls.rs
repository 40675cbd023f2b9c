//! Has rustls with its default features, and trusts the server by a certificate of its own.

use std::{env, fs};

use tower_redis_lock::store::Certificates;
use tower_redis_lock::{Locker, RedisStore, StoreErrorKind, lock_key};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = env::var("REDIS_URL")?;
    // Panics if two providers are compiled. Without the argument, the store has to choose one.
    if env::args().any(|argument| argument == "server-first") {
        #[allow(deprecated, reason = "this call chooses the provider")]
        rustls::ServerConfig::builder();
    }

    let untrusting = Locker::new(RedisStore::new(&url)?, "shop:")?;
    let error = untrusting.check().await.expect_err("the authority is unknown");
    assert_eq!(error.kind(), StoreErrorKind::Tls);
    assert!(error.to_string().contains("UnknownIssuer"), "{error}");

    let read = || Ok(Certificates::default().ca_certificates(fs::read(env::var("CERTIFICATE")?)?));
    let trusting = RedisStore::builder(&url).reload_certificates(read).build()?;
    for store in [trusting, RedisStore::new(&format!("{url}#insecure"))?] {
        let locker = Locker::new(store, "shop:")?;
        locker.check().await?;
        locker.with_lock(&lock_key!("order", 42)?, async |_| ()).await?;
    }
    Ok(())
}
