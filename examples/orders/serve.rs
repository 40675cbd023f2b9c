//! The server: HTTP/1.1 and cleartext HTTP/2 on one port, drained on SIGTERM.

use std::io;
use std::time::Duration;

use axum::Router;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tower_redis_lock::Locker;

/// For requests that wait for their lock, which `drain` would refuse.
const TO_WAIT: Duration = Duration::from_secs(2);
/// For the responses of handlers that `drain` has stopped.
const TO_RESPOND: Duration = Duration::from_secs(3);

pub(crate) async fn until_terminated(
    listener: TcpListener,
    app: Router,
    locker: &Locker,
    limit: Duration,
) -> io::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (is_open, closed) = oneshot::channel::<()>();
    let mut server = JoinSet::new();
    server.spawn(axum::serve(listener, app).with_graceful_shutdown(async { _ = closed.await }).into_future());
    tokio::select! {
        _ = terminate.recv() => {}
        _ = interrupt.recv() => {}
    }
    drop(is_open);
    let _ = timeout(TO_WAIT, server.join_next()).await;
    let (report, _) =
        tokio::join!(locker.drain(limit), timeout(limit.saturating_add(TO_RESPOND), server.join_next()));
    if report.unfinished() > 0 {
        tracing::warn!(unfinished = report.unfinished(), "locks are left to expire");
    }
    Ok(())
}
