//! A hyper service with a locked route, a health check, `/metrics` and a graceful shutdown. To copy
//! this file, take the dependencies from `guide/hyper_and_tonic.md`.
//!
//! `REDIS_URL=redis://127.0.0.1/ cargo run --example hyper`, and then twice at the same time:
//! `curl -i -X POST http://127.0.0.1:3000/accounts/7/transfer`
//!
//! Set `HALF_CLOSE=1` only for clients that close their sending side after the request, such as
//! `nc -N`, which otherwise get no response. hyper then cannot notice that a client has left, so a
//! transfer that was abandoned while waiting for its lock still runs.

#![allow(clippy::print_stdout, missing_docs, reason = "a program, not a library")]
#![allow(clippy::disallowed_methods, reason = "a program has tasks of its own")]

use std::convert::Infallible;
use std::env;
use std::error::Error;
use std::io::{self, IsTerminal};
use std::time::Duration;

use http_body_util::Either;
use hyper::body::Incoming;
use hyper::header::{ALLOW, CONTENT_TYPE};
use hyper::{Request, Response, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::{conn::auto, graceful::GracefulShutdown};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::sleep;
use tower::{ServiceBuilder, ServiceExt, util::BoxCloneService};
use tower_redis_lock::{ConfigError, LockLayer, LockedBody, PathKey, RequestBody};
use tower_redis_lock::{Locker, MemoryStore, RedisStore, StopSignal, with_buckets};

/// Only the account in the path is locked. To change a second account, lock both with
/// `LockLayer::from_body_fn`, as `examples/grpc` does.
///
/// A handler that reads its body also needs the idle timeout for uploads, which the guide shows.
async fn transfer(_request: Request<RequestBody>) -> Result<Response<String>, Infallible> {
    sleep(Duration::from_secs(2)).await; // the work
    Ok(Response::new("transferred\n".to_owned()))
}

type Locked = BoxCloneService<Request<Incoming>, Response<LockedBody<String>>, Infallible>;

fn locked_transfers(locker: Locker) -> Result<Locked, ConfigError> {
    let per_account = PathKey::new("/accounts/{id}/transfer", "account:{id}")?.typed::<u64>("id")?;
    let locks = LockLayer::new(locker, per_account).max_wait(Duration::from_millis(500));
    Ok(ServiceBuilder::new()
        .map_request(|request: Request<Incoming>| request.map(RequestBody::new)) // detects a cut-off upload
        .layer(locks)
        .service_fn(transfer)
        .boxed_clone())
}

async fn route(
    request: Request<Incoming>,
    transfers: Locked,
    metrics: PrometheusHandle,
) -> http::Result<Response<Either<LockedBody<String>, String>>> {
    let segments: Vec<_> = request.uri().path().split('/').skip(1).collect();
    let reply = |status: u16| Response::builder().status(status);
    let text = |text: &str| Either::Right(text.to_owned());
    match (request.method().as_str(), &segments[..]) {
        (_, ["accounts", "", "transfer"]) => reply(404).body(text("")),
        ("POST", ["accounts", _, "transfer"]) => Ok(transfers.oneshot(request).await?.map(Either::Left)),
        (_, ["accounts", _, "transfer"]) => reply(405).header(ALLOW, "POST").body(text("")),
        ("GET" | "HEAD", ["healthz"]) => reply(200).body(text("ok\n")),
        // In production, serve the metrics on a private port.
        ("GET" | "HEAD", ["metrics"]) => {
            reply(200).header(CONTENT_TYPE, "text/plain; version=0.0.4").body(text(&metrics.render()))
        }
        (_, ["healthz" | "metrics"]) => reply(405).header(ALLOW, "GET, HEAD").body(text("")),
        _ => reply(404).body(text("")),
    }
}

/// Accepts connections until `stop`, and then waits for their last responses.
async fn serve(listener: TcpListener, transfers: Locked, metrics: PrometheusHandle, mut stop: StopSignal) {
    let service = service_fn(move |request| route(request, transfers.clone(), metrics.clone()));
    let mut server = auto::Builder::new(TokioExecutor::new());
    server.http1().half_close(env::var("HALF_CLOSE").is_ok_and(|value| value == "1"));
    // Closes an HTTP/1 connection whose next request head is not complete after 30 s. hyper needs
    // the timer for that. The timeout also closes idle kept-alive connections, so a load balancer
    // should close them sooner. It does not cover request bodies, responses or HTTP/2.
    server.http1().timer(TokioTimer::new()).header_read_timeout(Duration::from_secs(30));

    let connections = GracefulShutdown::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = &mut stop => break,
        };
        let stream = match accepted {
            Ok((stream, _)) => stream,
            // Usually the process has no free file descriptor, so an immediate retry would spin.
            Err(error) => {
                tracing::error!(%error, "accept failed");
                sleep(Duration::from_millis(500)).await;
                continue;
            }
        };
        // Without this option, the end of a streamed response can wait 40 ms for the client's ACK.
        let _ = stream.set_nodelay(true);
        let connection = server.serve_connection(TokioIo::new(stream), service.clone());
        let connection = connections.watch(connection.into_owned());
        tokio::spawn(async move {
            if let Err(error) = connection.await {
                tracing::info!(%error, "connection closed");
            }
        });
    }
    drop(listener);
    connections.shutdown().await;
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // The log says why requests are refused.
    tracing_subscriber::fmt().with_writer(io::stderr).with_ansi(io::stderr().is_terminal()).init();
    let metrics = with_buckets!(PrometheusBuilder::new())?.install_recorder()?;
    // Without upkeep, the recorder keeps every histogram sample until the next scrape.
    let recorder = metrics.clone();
    tokio::spawn(async move {
        loop {
            sleep(Duration::from_secs(5)).await;
            recorder.run_upkeep();
        }
    });

    let locker = match env::var("REDIS_URL") {
        Ok(url) => Locker::new(RedisStore::new(&url)?, "accounts:")?,
        Err(_) => {
            eprintln!("using in-memory locks; set REDIS_URL to share them between instances");
            Locker::new(MemoryStore::new(), "accounts:")?
        }
    };
    // Before `check`, which can take seconds: process 1 of a container ignores unhandled signals.
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    locker.check().await?; // fails if Redis is unusable
    let transfers = locked_transfers(locker.clone())?;

    // On SIGTERM or Ctrl-C, running transfers get 20 s to finish.
    let shutdown = async {
        tokio::select! { _ = terminate.recv() => {}, _ = interrupt.recv() => {} }
    };
    let listener = TcpListener::bind(env::var("LISTEN").unwrap_or("127.0.0.1:3000".into())).await?;
    println!("listening on http://{}", listener.local_addr()?);
    let server = async |stop| {
        serve(listener, transfers, metrics, stop).await;
        io::Result::Ok(())
    };
    locker.serve_until(shutdown, Duration::from_secs(20), server).await?;
    Ok(())
}
