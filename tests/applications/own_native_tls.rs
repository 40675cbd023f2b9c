//! Has a `redis` client with native-tls, which trusts the server as a root of the system.

use tower_redis_lock::{Locker, RedisStore, lock_key};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::var("REDIS_URL")?;
    let client = redis::Client::open(url.as_str())?;
    let mut own = client.get_multiplexed_async_connection().await?;

    let certificate = std::fs::read(std::env::var("CERTIFICATE")?)?;
    let by_url = RedisStore::builder(&url).ca_certificates(certificate).build()?;
    for store in [by_url, RedisStore::from_client(&client)] {
        let locker = Locker::new(store, "shop:")?;
        locker.check().await?;
        let mut exists = redis::cmd("EXISTS");
        exists.arg("shop:order:42");
        let ask = async |_| exists.query_async::<bool>(&mut own).await;
        assert!(locker.with_lock_scoped(&lock_key!("order", 42)?, ask).await??);
    }
    Ok(())
}
