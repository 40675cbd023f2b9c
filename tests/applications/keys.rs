//! "Database lookups" of `guide/keys.md` compiles. `Path<Uuid>` needs a feature of `uuid`.

#![allow(unused_imports, reason = "the page has one list of imports for all its recipes")]

include!("recipe.rs");

#[derive(Clone)]
struct Db;

impl Db {
    async fn order_of_parcel(&self, _parcel: Uuid) -> Option<u64> {
        Some(42)
    }
}

async fn ship(_lock: HeldLock) {}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let (locker, db) = (tower_redis_lock::Locker::new(tower_redis_lock::MemoryStore::new(), "shop:")?, Db);
    let _app: Router = include!("route.rs");
    Ok(())
}
