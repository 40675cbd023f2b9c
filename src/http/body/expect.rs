//! Delays the discarding of a body whose client has sent `Expect: 100-continue`.
//!
//! Such a client may send its body anyway: curl does after 1 s. So the body has to be discarded
//! like any other. But the first read makes hyper send `100 Continue`, which would ask a patient
//! client for an upload that is already refused. Once the response has begun, hyper sends none.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http::header::{CONNECTION, EXPECT};
use http::request::Parts;
use http::{HeaderValue, Response, Version};
use tokio_util::sync::{CancellationToken, DropGuard};

/// Whether the client may wait for `100 Continue` before sending its body. hyper sends that
/// response only over HTTP/1.1.
pub(crate) fn awaits_continue(head: &Parts) -> bool {
    head.version == Version::HTTP_11 && head.headers.contains_key(EXPECT)
}

/// A request extension that connects the task that discards the body with the response.
#[derive(Clone, Default)]
pub(crate) struct Expectation {
    responded: CancellationToken,
    is_discarded: Arc<AtomicBool>,
}

/// A response extension. The server drops it when it writes the head of the response.
#[derive(Clone)]
struct Unsent {
    _signal: Arc<DropGuard>,
}

impl Expectation {
    pub(crate) fn add(head: &mut Parts) -> Option<Self> {
        let expectation = awaits_continue(head).then(Self::default)?;
        head.extensions.insert(expectation.clone());
        Some(expectation)
    }

    /// Announces that the body will be discarded, and returns the signal to begin.
    pub(super) fn before_discard(&self) -> CancellationToken {
        self.is_discarded.store(true, Ordering::Relaxed);
        self.responded.clone()
    }

    pub(crate) async fn observe<B, E>(
        self,
        request: impl Future<Output = Result<Response<B>, E>>,
    ) -> Result<Response<B>, E> {
        let signal = self.responded.drop_guard();
        let mut response = request.await?;
        if self.is_discarded.load(Ordering::Relaxed) {
            response.extensions_mut().insert(Unsent { _signal: Arc::new(signal) });
            // A client that withholds its body must not reuse the connection. Its next request
            // would be discarded as that body.
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response)
    }
}
