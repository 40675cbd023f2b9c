//! The cache of `guide/jobs.md` stores its value in the Redis that also has the locks.

include!("recipe.rs");

#[tokio::main]
async fn main() -> Result<(), Error> {
    let url = std::env::var("REDIS_URL")?;
    let locker = Locker::new(tower_redis_lock::RedisStore::new(&url)?, "shop:")?;
    locker.check().await?;
    let (locker, cache) = for_prices(&locker, &url).await?;
    let expected = compute_prices().await?;
    assert_eq!(prices(&locker, &cache).await?, expected);
    assert_eq!(cache.query::<String>(Cmd::get("cache:prices")).await?, expected);
    Ok(())
}
