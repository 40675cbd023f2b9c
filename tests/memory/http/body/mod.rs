//! Bodies of requests that wait or are refused.

mod discard;
mod read_ahead;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::Body;
use axum::extract::Request;
use axum::{Router, routing::post};
use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker, quick};
use tower::ServiceExt;
use tower_redis_lock::LockLayer;

const KIB: usize = 1024;
const MIB: usize = 1024 * 1024;
static FRAME: [u8; 16 * KIB] = [0; _];

/// Makes bodies without a length, and observes what happens to them.
#[derive(Default)]
struct Uploads(Arc<AtomicUsize>);

impl Uploads {
    fn of(&self, frames: impl Stream<Item = Bytes> + Send + 'static) -> Body {
        let read = Arc::clone(&self.0);
        Body::from_stream(frames.map(move |frame| {
            read.fetch_add(frame.len(), Ordering::Relaxed);
            io::Result::Ok(frame)
        }))
    }

    fn body(&self, bytes: usize) -> Body {
        self.of(stream::repeat(Bytes::from_static(&FRAME)).take(bytes / FRAME.len()))
    }

    fn stalled(&self) -> Body {
        self.of(stream::pending())
    }

    fn bytes_read(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// The number of bodies that were not dropped yet.
    fn open(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

/// A layer for the key `k`, which another process holds.
fn busy() -> (ScriptedStore, LockLayer) {
    let store = ScriptedStore::new();
    store.rival_takes(&key("k"));
    (store.clone(), LockLayer::new(locker(store, quick()), key("k")))
}

/// Its handler reads the body.
fn app() -> Router {
    Router::new().route("/", post(async |_: Bytes| ()))
}

fn upload(body: Body) -> Request {
    Request::post("/").body(body).unwrap()
}

fn status(app: &Router, request: Request) -> impl Future<Output = u16> + use<> {
    let response = app.clone().oneshot(request);
    async { response.await.unwrap().status().as_u16() }
}
