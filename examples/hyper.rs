//! A hyper service with the lock, without a framework.
//!
//! `cargo run --example hyper`, and then twice at the same time:
//! `curl -i -X POST http://127.0.0.1:3000/accounts/7/transfer`
//!
//! Set `HALF_CLOSE=1` only for clients that close their sending side after the request, such as
//! `nc -N`, which otherwise get no response. hyper then cannot notice that a client has left, so a
//! transfer that was abandoned while waiting for its lock still runs.

#![allow(clippy::print_stdout, missing_docs, reason = "a program, not a library")]
#![allow(clippy::disallowed_methods, reason = "a program has tasks of its own")]

#[path = "common/signals.rs"]
mod signals;

use std::convert::Infallible;
use std::error::Error;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use hyper_util::server::graceful::GracefulShutdown;
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tower::{ServiceBuilder, service_fn};
use tower_redis_lock::{
    LockLayer, LockSettings, Locker, MemoryStore, OnDisconnect, PathKey, RequestBody, StopSignal,
};

async fn transfer(request: Request<RequestBody>) -> Result<Response<Full<Bytes>>, Infallible> {
    // hyper accepts every method, and the layer does not lock `OPTIONS` without a body.
    if request.method() != Method::POST {
        let mut refused = Response::new(Full::default());
        *refused.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
        return Ok(refused);
    }
    tokio::time::sleep(Duration::from_secs(2)).await;
    Ok(Response::new(Full::from("transferred\n")))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let settings = LockSettings::builder().max_wait(Duration::from_millis(500)).build()?;
    let locker = Locker::builder(MemoryStore::new(), "accounts:").settings(settings).build()?;
    // Other paths get 500, because this service has only one.
    let per_account = PathKey::new("/accounts/{id}/transfer", "account:{id}")?.typed::<u64>("id")?;
    // A disconnect must not release the lock in the middle of a transfer.
    let locks = LockLayer::new(locker.clone(), per_account).on_disconnect(OnDisconnect::RunToEnd);
    let service = ServiceBuilder::new()
        // The layer cannot read or check hyper's body type. An unread body can block an HTTP/2
        // connection, and a cancelled upload can look complete.
        .map_request(|request: Request<Incoming>| request.map(RequestBody::new))
        .layer(locks)
        .service(service_fn(transfer));
    let service = TowerToHyperService::new(service);

    let mut server = auto::Builder::new(TokioExecutor::new());
    server.http1().half_close(std::env::var("HALF_CLOSE").is_ok_and(|value| value == "1"));

    let address = std::env::var("LISTEN").unwrap_or_else(|_| "127.0.0.1:3000".to_owned());
    let listener = TcpListener::bind(address).await?;
    let terminated = signals::termination()?;
    println!("listening on http://{}", listener.local_addr()?);
    let serve = async move |mut stop: StopSignal| -> std::io::Result<()> {
        let connections = GracefulShutdown::new();
        loop {
            let (stream, _) = tokio::select! {
                accepted = listener.accept() => accepted?,
                () = &mut stop => break,
            };
            let connection = server.serve_connection(TokioIo::new(stream), service.clone());
            let connection = connections.watch(connection.into_owned());
            tokio::spawn(async move {
                if let Err(error) = connection.await {
                    println!("connection: {error}");
                }
            });
        }
        drop(listener);
        connections.shutdown().await;
        Ok(())
    };
    locker.serve_until(terminated, Duration::from_secs(20), serve).await?;
    Ok(())
}
