//! The peak memory of a server in which many uploads wait for their locks.
//!
//! Each upload has its own HTTP/1 connection. The figures are the increase in `VmHWM`. With *read
//! ahead*, the layer buffers the waiting bodies. *Unread* is the same server with a body type that
//! the layer does not buffer.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::routing::post;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tower::ServiceBuilder;
use tower::util::MapRequestLayer;
use tower_redis_lock::{LockLayer, Locker, MemoryStore, RouteKey, lock_key};

use super::many::memory_bytes;
use crate::harness::processes::{Child, answer_each};
use crate::harness::report::{Report, short};

/// Enough keys that none reaches `max_waiters`.
const KEYS: usize = 200;
static BODY: [u8; 1_000_000] = [0; _];
static ARRIVED: AtomicUsize = AtomicUsize::new(0);

/// The server process, whose locks are all held. Responds with its port, the number of requests, and
/// its peak memory.
pub(crate) async fn serve() {
    let locker = Locker::new(MemoryStore::new(), "ours:").expect("a locker");
    let mut held = Vec::new();
    for id in 0..KEYS {
        held.push(locker.acquire(&lock_key!("upload", id).expect("valid")).await.expect("acquired"));
    }
    let locks = LockLayer::new(locker, RouteKey::new("upload:{id}").expect("valid"))
        .max_wait(Duration::from_secs(300));
    let handler = async |_: Bytes| ();
    // The layer does not read a body of another type, which shows what the server needs by itself.
    let unread = ServiceBuilder::new().map_request(|request: Request| request.map(Box::<Body>::new));
    let app = Router::new()
        .route("/unread/{id}", post(handler).route_layer(unread.layer(locks.clone())))
        .route("/read/{id}", post(handler).route_layer(locks))
        .layer(MapRequestLayer::new(|request: Request| {
            ARRIVED.fetch_add(1, Ordering::Relaxed);
            request
        }));
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let port = listener.local_addr().expect("an address").port();
    tokio::spawn(async move { axum::serve(listener, app).await });
    answer_each(async || [f64::from(port), ARRIVED.load(Ordering::Relaxed) as f64, memory_bytes("VmHWM:")])
        .await;
}

/// By how many MiB the peak memory of a new server grows.
async fn growth(path: &str, uploads: usize, bytes: usize) -> f64 {
    let mut server = Child::start(&["uploads", "", "0", ""]).await;
    let [port, _, before] = server.ask().await;
    let mut clients = JoinSet::new();
    for started in 0..uploads {
        // A full accept queue would delay a connection by a second.
        while started % 50 == 0 && server.ask::<3>().await[1] < started as f64 {
            sleep(Duration::from_millis(1)).await;
        }
        let socket = TcpSocket::new_v4().expect("a limit of over 10,000 open files");
        // The kernel would otherwise buffer gigabytes of unread bodies.
        socket.set_send_buffer_size(16 * 1024).expect("a smaller buffer");
        let mut stream = socket.connect(([127, 0, 0, 1], port as u16).into()).await.expect("connected");
        let id = started % KEYS;
        let head = format!("POST {path}/{id} HTTP/1.1\r\nhost: bench\r\ncontent-length: {bytes}\r\n\r\n");
        stream.write_all(head.as_bytes()).await.expect("the server reads");
        // The result keeps the connection open.
        clients.spawn(async move { (stream.write_all(&BODY[..bytes]).await, stream) });
    }
    sleep(Duration::from_secs(3)).await;
    let [_, _, peak] = server.ask().await;
    clients.shutdown().await;
    (peak - before) / (1024.0 * 1024.0)
}

pub(crate) async fn measure(report: &mut Report) {
    let mut rows = Vec::new();
    for (uploads, bytes) in [(1_000, 100_000), (1_000, BODY.len()), (10_000, 100_000), (10_000, BODY.len())] {
        let (unread, read) = (growth("/unread", uploads, bytes).await, growth("/read", uploads, bytes).await);
        rows.push([uploads as f64, bytes as f64 / 1e3, unread, read, read - unread].map(short).into());
    }
    let head = ["waiting uploads", "body, kB", "unread, MiB", "read ahead, MiB", "difference, MiB"];
    report.table("uploads", head.map(str::to_owned).into(), rows);
}
