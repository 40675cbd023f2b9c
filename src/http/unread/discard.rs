//! Reads and discards a rejected request's body in a background task.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Version;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http_body::Body;
use http_body_util::BodyExt;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::coop::consume_budget;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::http::BoxBody;

/// The maximum number of bodies that one layer discards concurrently. Each keeps a connection or a
/// stream open.
const MAX_BODIES: usize = 1024;
/// The maximum number of bytes to read from one body.
const MAX_BYTES: usize = 64 * 1024 * 1024;
/// Each frame counts as at least this many bytes towards `MAX_BYTES`, which bounds the CPU time
/// spent on tiny frames.
const MIN_FRAME: usize = 256;
/// The maximum time spent discarding one body. Discarding only has to last until a reverse proxy
/// has read our response, because the proxy then stops uploading.
const MAX_TIME: Duration = Duration::from_secs(2);
/// A shorter [`MAX_TIME`] for shutdown, when open connections delay the server's exit. Must not be
/// zero, or a proxy would see a connection reset and return 502 instead of our 503.
const MAX_TIME_IN_SHUTDOWN: Duration = Duration::from_millis(250);

/// Discards bodies for one layer and its clones.
#[derive(Clone)]
pub(crate) struct Discarder(Arc<Shared>);

struct Shared {
    bodies: Arc<Semaphore>,
    shutdown: CancellationToken,
}

impl Discarder {
    pub(crate) fn new(shutdown: CancellationToken) -> Self {
        Self(Arc::new(Shared { bodies: Arc::new(Semaphore::new(MAX_BODIES)), shutdown }))
    }

    /// Returns the discarder to use for this request, or `None` for a gRPC call. gRPC clients
    /// expect a rejection to reset the stream, and may keep sending messages as long as the body is
    /// being read.
    pub(crate) fn for_request(&self, head: &Parts) -> Option<Self> {
        let is_grpc = head.version == Version::HTTP_2
            && head
                .headers
                .get(CONTENT_TYPE)
                .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        (!is_grpc).then(|| self.clone())
    }

    /// Spawns a task on the current runtime to read and discard `body`. `Locker::drain` does not
    /// wait for this task. If there is no runtime, or `MAX_BODIES` is reached, the body is dropped
    /// unread.
    pub(crate) fn discard(&self, body: BoxBody) {
        if body.is_end_stream() {
            return;
        }
        let Ok(runtime) = Handle::try_current() else { return };
        let Ok(permit) = Arc::clone(&self.0.bodies).try_acquire_owned() else { return };
        let shutdown = self.0.shutdown.clone();
        runtime.spawn(async move {
            let shutdown = async {
                shutdown.cancelled().await;
                sleep(MAX_TIME_IN_SHUTDOWN).await;
            };
            // Poll the timers first. A fast body exhausts tokio's cooperative scheduling budget, so
            // a timer polled after the body would never fire.
            tokio::select! {
                biased;
                () = sleep(MAX_TIME) => {}
                () = shutdown => {}
                () = read_to_end(body) => {}
            }
            drop(permit);
        });
    }
}

async fn read_to_end(mut body: BoxBody) {
    let mut bytes = 0;
    while bytes < MAX_BYTES {
        match body.frame().await {
            Some(Ok(frame)) => bytes += frame.data_ref().map_or(0, Bytes::len).max(MIN_FRAME),
            Some(Err(_)) | None => return,
        }
        // Yield periodically, or a body that is always ready would keep the server from sending the
        // response.
        consume_budget().await;
    }
}
