//! The options of all layers with a key function.

use std::sync::Arc;
use std::time::Duration;

use http::request::Parts;

use super::LockLayer;
use crate::http::key_fn::FromFn;
use crate::http::key_fn::keys::MAX_LISTED;

/// Options of a layer with a key function.
impl<B> LockLayer<FromFn<B>> {
    /// The maximum number of distinct keys per request. A request with more keys gets 400. Default
    /// 100.
    ///
    /// A key list with duplicates is also rejected with 400 if it has over 10,000 entries, or if
    /// its long keys (over 256 bytes) both outnumber this limit and total over 16 MiB.
    ///
    /// # Panics
    ///
    /// If `keys` is zero or above 10,000.
    #[must_use]
    #[track_caller]
    pub fn max_keys(self, keys: usize) -> Self {
        assert!((1..=MAX_LISTED).contains(&keys), "max_keys must be 1 to {MAX_LISTED}");
        self.change_keys(|source| source.limits.max_keys = keys)
    }

    /// The maximum size of a request body. A larger body gets 413, and the remainder is
    /// [discarded](LockLayer#request-bodies). Default 2 MiB.
    ///
    /// With [`from_fn`](LockLayer::from_fn), the default comes from a `DefaultBodyLimit` outside
    /// this layer, and a limit that is set here also applies to axum's extractors.
    #[must_use]
    pub fn body_limit(self, bytes: usize) -> Self {
        self.change_keys(|source| source.limits.body_limit = Some(bytes))
    }

    /// How long the client may take to upload the whole body. After that, it gets 408. Default 30 s.
    ///
    /// If the body is streamed, time spent waiting for the lock or in the handler does not count.
    #[must_use]
    pub fn body_timeout(self, timeout: Duration) -> Self {
        self.change_keys(|source| source.limits.body_timeout = timeout)
    }

    /// The memory limit for the bodies of all requests that are uploading or waiting for a lock,
    /// across this layer and its clones. Default 64 MiB, or twice the
    /// [`body_limit`](Self::body_limit) if that is more.
    ///
    /// If the memory is full and the key function needs the body, the slowest upload gets 503. A
    /// body of up to 64 KiB is still accepted, and one that can never fit gets 413. If the key
    /// function does not need the body, the body is streamed to the handler, under the lock.
    ///
    /// The limit is approximate, and excludes the server's own buffers, so limit connections too.
    /// With 1,000 waiting requests, the peak memory usage of `examples/orders` grows by 30 MiB for
    /// bodies of 1 KiB, and by 130 MiB for 60 kB (HTTP/1, debug build, Linux).
    #[must_use]
    pub fn max_buffered(self, bytes: usize) -> Self {
        self.change_keys(|source| {
            source.limits.max_buffered = Some(bytes);
            source.limits.memory = Default::default();
        })
    }

    /// Reads the body before the lock only if `condition` returns `true`. Default: always.
    ///
    /// Use it for large uploads and streams from gRPC clients, whose key is not in the body. The
    /// key function then sees an empty body, and the handler reads the real one while it holds the
    /// lock. The layer applies no limit of size or time to such a body, and does not read it while
    /// the request waits, which can [delay other requests](LockLayer#request-bodies) over HTTP/2.
    #[must_use]
    pub fn read_body_if(self, condition: impl Fn(&Parts) -> bool + Send + Sync + 'static) -> Self {
        self.change_keys(|source| source.limits.read_body_if = Some(Arc::new(condition)))
    }
}
