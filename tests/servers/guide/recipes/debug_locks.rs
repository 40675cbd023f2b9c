//! "List held locks" in `reference/troubleshooting.md`.

use axum::Router;
use tower_redis_lock::{Locker, MemoryStore, lock_key};

use super::Server;

#[tokio::test]
async fn endpoint_lists_a_held_lock() {
    let locker = Locker::new(MemoryStore::new(), "shop:").unwrap();
    test_support::recipe!("reference/troubleshooting.md", "InspectService");
    let server = Server::start(admin).await;
    let _guard = locker.acquire_unsupervised(&lock_key!("order", 42).unwrap()).await.unwrap();
    assert_eq!(server.http.get("/debug/locks").await.json()["held_total"], 1);
}
