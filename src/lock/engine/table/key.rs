//! The table's key type. Each request looks up its key four times, so the key caches its hash.

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hash, Hasher};
use std::sync::LazyLock;

use crate::key::LockKey;

/// A random hash seed. Lock keys can come from clients, who could flood the table with colliding
/// keys if the seed were predictable.
static SEED: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// A lock key with its precomputed hash. Equality ignores `at_most` limits and place numbers, so
/// all requests for the same lock key share one queue.
#[derive(Clone, Debug, Eq)]
pub(super) struct TableKey {
    pub(super) hash: u64,
    pub(super) key: LockKey,
}

impl TableKey {
    pub(super) fn new(key: LockKey) -> Self {
        // Write the bytes to the hasher directly. Going through the `Hash` trait would also hash
        // their length, which is needless work on every request.
        let mut hasher = SEED.build_hasher();
        hasher.write(key.whole().as_bytes());
        Self { hash: hasher.finish(), key }
    }
}

impl PartialEq for TableKey {
    fn eq(&self, other: &Self) -> bool {
        self.hash == other.hash && self.key.whole() == other.key.whole()
    }
}

impl Hash for TableKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.hash);
    }
}

/// An identity hasher that returns the hash already cached in a [`TableKey`].
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct KnownHash(u64);

impl Hasher for KnownHash {
    fn write(&mut self, bytes: &[u8]) {
        for &byte in bytes {
            self.0 = self.0.rotate_left(8) ^ u64::from(byte);
        }
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
