//! Access to the service inside a `LockService`.

use test_support::doubles::{key, locker, quick};
use tower::Layer;
use tower_redis_lock::{LockLayer, MemoryStore};

#[tokio::test]
async fn change_through_get_mut_is_seen_by_get_ref_and_into_inner() {
    let mut service = LockLayer::new(locker(MemoryStore::new(), quick()), key("k")).layer(1);
    *service.get_mut() += 1;
    assert_eq!(service.get_ref(), &2);
    assert_eq!(service.into_inner(), 2);
}
