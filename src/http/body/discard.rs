//! Reads and discards a rejected request's body in a background task.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;
use http_body::Body;
use http_body_util::BodyExt;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::coop::consume_budget;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::expect::Expectation;
use crate::http::{BoxBody, content_length, data_length, is_grpc};

/// The maximum number of bodies that one layer discards concurrently. Each keeps a connection or a
/// stream open.
const MAX_BODIES: usize = 1024;
/// The maximum number of bytes to read from one body.
const MAX_BYTES: u64 = 64 * 1024 * 1024;
/// A lower [`MAX_BYTES`] for a body of unknown length. An outer layer may be decompressing such a
/// body, and 64 MiB would cost the client only 70 kB.
const MAX_BYTES_IF_UNKNOWN: u64 = 8 * 1024 * 1024;
/// Each frame counts as at least this many bytes towards `MAX_BYTES`, which bounds the CPU time
/// spent on tiny frames.
const MIN_FRAME: u64 = 256;
/// The maximum time spent discarding one body. Discarding only has to last until a reverse proxy
/// has read our response, because the proxy then stops uploading.
const MAX_DISCARD_TIME: Duration = Duration::from_secs(2);
/// A shorter [`MAX_DISCARD_TIME`] for shutdown, when open connections delay the server's exit. Must not be
/// zero, or a proxy would see a connection reset and return 502 instead of our 503.
const MAX_DISCARD_TIME_IN_SHUTDOWN: Duration = Duration::from_millis(250);

/// Discards bodies for one layer and its clones.
#[derive(Clone)]
pub(crate) struct Discarder {
    shared: Arc<Shared>,
    /// These two describe one request, see [`for_request`](Self::for_request).
    declared_length: Option<u64>,
    expectation: Option<Expectation>,
}

struct Shared {
    bodies: Arc<Semaphore>,
    shutdown: CancellationToken,
}

impl Discarder {
    pub(crate) fn new(shutdown: CancellationToken) -> Self {
        let shared = Arc::new(Shared { bodies: Arc::new(Semaphore::new(MAX_BODIES)), shutdown });
        Self { shared, declared_length: None, expectation: None }
    }

    /// Returns the discarder to use for this request, or `None` for a gRPC call. gRPC clients
    /// expect a rejection to reset the stream, and may keep sending messages as long as the body is
    /// being read.
    pub(crate) fn for_request(&self, head: &Parts) -> Option<Self> {
        (!is_grpc(head)).then(|| Self {
            shared: Arc::clone(&self.shared),
            declared_length: content_length(&head.headers),
            expectation: head.extensions.get().cloned(),
        })
    }

    /// Spawns a task on the current runtime to read and discard `body`. `Locker::drain` does not
    /// wait for this task. If there is no runtime, or `MAX_BODIES` is reached, the body is dropped
    /// unread.
    pub(crate) fn discard(&self, body: BoxBody) {
        if body.is_end_stream() {
            return;
        }
        let Ok(runtime) = Handle::try_current() else { return };
        let Ok(permit) = Arc::clone(&self.shared.bodies).try_acquire_owned() else { return };
        let shutdown = self.shared.shutdown.clone();
        let responded = self.expectation.as_ref().map(Expectation::before_discard);
        // Outer layers can hide the size hint of a large upload. A small `content-length` proves
        // nothing, because it may be that of the compressed body.
        let is_known =
            body.size_hint().exact().is_some() || self.declared_length > Some(MAX_BYTES_IF_UNKNOWN);
        let limit = if is_known { MAX_BYTES } else { MAX_BYTES_IF_UNKNOWN };
        runtime.spawn(async move {
            let shutdown = async {
                shutdown.cancelled().await;
                sleep(MAX_DISCARD_TIME_IN_SHUTDOWN).await;
            };
            let mut shutdown = pin!(shutdown);
            if let Some(responded) = responded {
                tokio::select! {
                    () = &mut shutdown => return,
                    () = sleep(MAX_DISCARD_TIME) => return,
                    () = responded.cancelled() => {}
                }
            }
            // Poll the timers first. A fast body exhausts tokio's cooperative scheduling budget, so
            // a timer polled after the body would never fire.
            tokio::select! {
                biased;
                () = sleep(MAX_DISCARD_TIME) => {}
                () = shutdown => {}
                () = read_to_end(body, limit) => {}
            }
            drop(permit);
        });
    }
}

async fn read_to_end(mut body: BoxBody, limit: u64) {
    let mut bytes = 0;
    while bytes < limit {
        match body.frame().await {
            Some(Ok(frame)) => bytes += data_length(&frame).max(MIN_FRAME),
            Some(Err(_)) | None => return,
        }
        // Yield periodically, or a body that is always ready would keep the server from sending the
        // response.
        consume_budget().await;
    }
}
