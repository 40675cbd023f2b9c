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
    /// Two more limits apply to the list before duplicates are removed. A request gets 400 if the
    /// list has over 10,000 entries. It also gets 400 if the long entries (over 256 bytes each)
    /// both number more than `keys` and total more than 16 MiB.
    ///
    /// If the client sends a list, return an iterator from the key function, as in
    /// `items.into_iter().map(move |item| lock_key!("stock", item))`. The layer can then reject a
    /// huge list without building every key.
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
    /// [discarded](crate::RequestBody#unread-bodies). Default 2 MiB.
    ///
    /// With [`from_fn`](LockLayer::from_fn), the default is taken from any `DefaultBodyLimit`
    /// outside this layer. Setting a limit here also sets it for axum's extractors.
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
    /// When memory is full, the outcome depends on whether the key function needs the body. If it
    /// does, the slowest upload is rejected with 503 to make room. If it does not, the body is
    /// streamed to the handler while the lock is held.
    ///
    /// Bodies of up to 64 KiB are accepted even when memory is full. If the key function needs a
    /// body that is larger than the entire limit, the client gets 413.
    ///
    /// The limit is approximate and excludes the server's own buffers, so also limit the number of
    /// connections.
    #[must_use]
    pub fn max_buffered(self, bytes: usize) -> Self {
        self.change_keys(|source| {
            source.limits.max_buffered = Some(bytes);
            source.limits.memory = Default::default();
        })
    }

    /// Buffers the body before locking only if `condition` returns `true`. By default, every body
    /// is buffered.
    ///
    /// Return `false` for large uploads and gRPC client streams when the key does not depend on the
    /// body. The key function then sees an empty body, and the handler reads the real one under the
    /// lock. The layer applies no size or time limit to such a body. While the request is waiting,
    /// the layer [buffers what arrives](crate::RequestBody#unread-bodies), without waiting for
    /// the end.
    #[must_use]
    pub fn read_body_if(self, condition: impl Fn(&Parts) -> bool + Send + Sync + 'static) -> Self {
        self.change_keys(|source| source.limits.read_body_if = Some(Arc::new(condition)))
    }
}
