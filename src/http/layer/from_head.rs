//! [`LockLayer::new`].

use std::sync::Arc;

use super::LockLayer;
use crate::http::extractor::KeyExtractor;
use crate::http::request::acquire::FromHead;
use crate::lock::Locker;

impl LockLayer {
    /// Locks the key that `extractor` derives from the request.
    pub fn new(locker: Locker, extractor: impl KeyExtractor) -> Self {
        Self::with_keys(locker, FromHead(Arc::new(extractor)))
    }
}
