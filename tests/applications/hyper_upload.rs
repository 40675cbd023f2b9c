//! "Uploads in hyper" of `guide/hyper_and_tonic.md` compiles.

use std::convert::Infallible;
use std::time::Duration;

use http::{Request, Response};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use tower::{ServiceBuilder, ServiceExt, util::BoxCloneService};
use tower_redis_lock::{LockLayer, LockedBody, Locker, MemoryStore, OnDisconnect, PathKey, RequestBody};

type Locked = BoxCloneService<Request<Incoming>, Response<LockedBody<String>>, Infallible>;

include!("recipe.rs");

async fn save(request: Request<RequestBody>) -> anyhow::Result<()> {
    request.into_body().collect().await.map_err(anyhow::Error::from_boxed)?;
    Ok(())
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let locker = Locker::new(MemoryStore::new(), "files:")?;
    let locks =
        LockLayer::new(locker, PathKey::new("/files/{name}", "file:{name}")?.typed::<String>("name")?);
    let _uploads: Locked = include!("layers.rs");
    Ok(())
}
