//! Runs the recipes of the guide that need actix-web, axum-login or a database. They have a package
//! of their own, because these dependencies are slow to build.

#![allow(clippy::disallowed_methods, reason = "the rules of the crate's own code")]

mod actix;
mod cut_work;
mod grpc_streams;
#[allow(dead_code, reason = "the tests of the shop use the rest")]
#[path = "../../examples/shop/tests/servers/mod.rs"]
mod servers;
mod sessions;
mod transactions;
mod websockets;
mod worker;
mod worker_order;

use std::time::Duration;

/// The limit only keeps a test from hanging. It is below the ttl, so no lock expires meanwhile.
async fn eventually(what: &str, mut probe: impl AsyncFnMut() -> bool) {
    let repeat = async {
        while !probe().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), repeat).await.expect(what);
}

/// Sends a POST, and returns the whole response. It is empty if the handler has panicked.
async fn post(address: &str, path: &str) -> String {
    let mut stream = servers::start(address, &format!("POST {path}"));
    let read = move || std::io::read_to_string(&mut stream).unwrap_or_default();
    tokio::task::spawn_blocking(read).await.unwrap()
}
