//! "List held locks" in `reference/troubleshooting.md`.

use axum::Router;
use tower_redis_lock::inspect::InspectService;
use tower_redis_lock::{Locker, MemoryStore, lock_key};

use super::Server;

#[tokio::test]
async fn endpoint_lists_a_held_lock() {
    let locker = Locker::new(MemoryStore::new(), "shop:").unwrap();
    let admin = Router::new().route_service("/debug/locks", InspectService::new(locker.clone()));
    let server = Server::start(admin).await;
    let _guard = locker.acquire_unsupervised(&lock_key!("order", 42).unwrap()).await.unwrap();
    assert_eq!(server.http.get("/debug/locks").await.json()["held_total"], 1);
}
