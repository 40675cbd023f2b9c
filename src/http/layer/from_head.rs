//! [`LockLayer::new`].

use std::sync::Arc;

use super::LockLayer;
use crate::http::extractor::KeyExtractor;
use crate::http::request::acquire::FromHead;
use crate::lock::Locker;

impl LockLayer {
    /// Locks the key that `extractor` derives from the request.
    ///
    /// # Panics
    ///
    /// If a parameter of a key template lacks its type. [`KeyExtractor::check`] returns that error
    /// instead. A key inside a closure [fails at each use](crate::PathKey::typed).
    #[track_caller]
    pub fn new(locker: Locker, extractor: impl KeyExtractor) -> Self {
        if let Err(error) = extractor.check() {
            panic!("{error}");
        }
        Self::with_keys(locker, FromHead(Arc::new(extractor)))
    }
}
