//! Coordinates the graceful shutdown of a server and its locker: [`Locker::serve_until`].

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::maybe_done;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{Locker, ShutdownReport};
use crate::lock::work::boxed_work;
use crate::telemetry::{Details, Event};

impl Locker {
    /// Runs a server or a [worker](crate::guide::jobs#a-queue-worker) until `signal` resolves, then shuts it down and
    /// [drains](Self::drain) this locker. Docker and Kubernetes [need settings](crate::guide::deployment#shutdown) for that.
    ///
    /// The `server` closure receives a future that resolves when the server must stop accepting
    /// connections. The closure returns the server's future, which should complete once the last
    /// response is sent. This example handles SIGTERM and Ctrl-C on Unix. On other systems, pass only
    /// `ctrl_c()`.
    ///
    /// ```
    /// use std::time::Duration;
    /// use tokio::net::TcpListener;
    /// use tokio::signal::{ctrl_c, unix::SignalKind, unix::signal};
    /// use tower_redis_lock::Locker;
    ///
    /// async fn serve(listener: TcpListener, app: axum::Router, locker: Locker) -> std::io::Result<()> {
    ///     let mut terminate = signal(SignalKind::terminate())?;
    ///     let shutdown = async {
    ///         tokio::select! { _ = terminate.recv() => {}, _ = ctrl_c() => {} }
    ///     };
    ///     let server = |stop| axum::serve(listener, app).with_graceful_shutdown(stop);
    ///     locker.serve_until(shutdown, Duration::from_secs(20), server).await?;
    ///     Ok(())
    /// }
    /// ```
    ///
    /// After the shutdown signal, [jobs](Self::run_on_schedule) start no new runs and standbys do
    /// not become [leader](Self::run_as_leader). Shutdown then has three phases, each of which ends
    /// early if there is nothing left to wait for:
    ///
    /// 1. The server gets a tenth of `limit` to finish in-flight requests. Requests waiting for a
    ///    lock can still acquire it.
    /// 2. The locker drains for the rest of `limit`: new work is refused, while running work,
    ///    including jobs, continues. Any work left at the end, such as an open stream, is stopped
    ///    and its locks expire. [`drain`](Self::drain) lists the work that it cannot stop.
    /// 3. The server gets an additional tenth of `limit` to send its last responses.
    ///
    /// For example, with a `limit` of 20 s, this returns at most 22 s after the shutdown signal.
    /// Stopping the remaining work can take 0.5 s plus two `command_timeout`s, so a short `limit`
    /// can be exceeded by more than a tenth. A server that is still running after phase 3 is
    /// dropped, and a warning is logged.
    ///
    /// A server waits for its response streams, so end those at [`shutting_down`](Self::shutting_down).
    /// axum does not wait for upgraded connections, such as WebSockets, so phase 1 can end while their
    /// messages still wait for locks. Let the server's future
    /// [wait for its sockets too](crate::guide::streams#websockets).
    ///
    /// On a route with two lock layers, the client can get HTTP 500 even though the handler
    /// finished just before `limit`.
    ///
    /// Two servers in one process must share one call. Start both in the `server` closure, give each a
    /// clone of `stop.shared()` (from `futures::FutureExt`), and join their futures. The drain includes
    /// the clones of this locker, but not lockers that you built separately.
    ///
    /// # Errors
    ///
    /// Returns the server's error, if any. If the server exits before the shutdown signal, the
    /// locker is still drained before this returns.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the server, but does not undo a shutdown in progress. If the
    /// shutdown signal has arrived, jobs and standby leaders do not resume. If the drain has begun,
    /// the locker keeps rejecting new work.
    pub fn serve_until<S, E>(
        &self,
        signal: impl Future,
        limit: Duration,
        server: impl FnOnce(StopSignal) -> S,
    ) -> impl Future<Output = Result<ShutdownReport, E>>
    where
        S: IntoFuture<Output = Result<(), E>>,
    {
        self.serve(boxed_work(|| signal), limit, server)
    }

    async fn serve<S, E>(
        &self,
        signal: impl Future,
        limit: Duration,
        server: impl FnOnce(StopSignal) -> S,
    ) -> Result<ShutdownReport, E>
    where
        S: IntoFuture<Output = Result<(), E>>,
    {
        let (is_serving, stop) = oneshot::channel();
        let mut server = boxed_work(|| maybe_done(server(StopSignal(Some(stop))).into_future()));
        tokio::select! {
            _ = signal => {}
            () = &mut server => {}
        }
        drop(is_serving);
        self.stop_requested().cancel();
        let signalled = self.now();
        let tenth = limit / 10;
        let _ = timeout(tenth, &mut server).await;
        let rest = limit.saturating_sub(self.now().since(signalled));
        // Keep polling the server during the drain, because some servers run their handlers inside
        // their own future instead of spawning them. On timeout, drop the server, which releases
        // any locks that those handlers still hold.
        let last_responses = async move {
            if timeout(rest.saturating_add(tenth), &mut server).await.is_err() {
                self.metrics().log().write(Event::ServerDropped, Details::default());
            }
            server.as_mut().take_output()
        };
        let (report, result) = tokio::join!(self.drain(rest), last_responses);
        result.unwrap_or(Ok(()))?;
        Ok(report)
    }
}

/// A future that resolves when the server run by [`Locker::serve_until`] must stop accepting
/// connections.
#[derive(Debug)]
#[must_use = "a server that ignores this keeps accepting requests until the limit"]
pub struct StopSignal(Option<oneshot::Receiver<()>>);

impl Future for StopSignal {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        // A `select!` loop may poll this future after completion, but a completed oneshot receiver
        // must not be polled again.
        if self.0.as_mut().is_some_and(|stop| Pin::new(stop).poll(cx).is_pending()) {
            return Poll::Pending;
        }
        self.0 = None;
        Poll::Ready(())
    }
}
