//! Shortens keys longer than 256 bytes, and limits the CPU time spent on them.
//!
//! A client can make one request build many keys that all contain the same long part. The
//! *allowance* limits how much a request may hash ([`with_allowance`]).

use std::cell::Cell;
use std::fmt::Write as _;
use std::panic::catch_unwind;
use std::sync::atomic::{AtomicU64, Ordering};

use sha2::{Digest, Sha256};

use super::error::KeyError;

/// The maximum length, in bytes, of a key that is stored without shortening. The limit fits typical
/// identifiers while keeping commands small. Changing it would change the stored names of long
/// keys.
pub(super) const MAX_LEN: usize = 256;
/// The length of a SHA-256 digest in hexadecimal.
const DIGEST_LEN: usize = 64;

/// Shortens `text` to its first [`MAX_LEN`] bytes, followed by `#` and a digest of the whole text.
pub(super) fn shortened(text: &[u8]) -> Result<Box<[u8]>, KeyError> {
    spend(text.len())?;
    Ok([&text[..MAX_LEN], b"#", digest(text).as_bytes()].concat().into())
}

pub(super) fn digest(bytes: &[u8]) -> String {
    let mut hex = String::with_capacity(DIGEST_LEN);
    for byte in Sha256::digest(bytes) {
        let _ = write!(hex, "{byte:02x}");
    }
    hex
}

/// Warns that a key that is not escaped was shortened. Only the 1st, 2nd, 4th, 8th… call is logged,
/// because a client could otherwise flood the log.
pub(super) fn warn_of_shortening(length: usize) {
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed) + 1;
    if count.is_power_of_two() {
        let _ = catch_unwind(|| {
            tracing::warn!(
                length,
                count,
                "lock key shortened, because it exceeds 256 bytes. Use LockKey::exact if another program \
                 must lock the same full key. Otherwise use lock_key! or LockKey::from_parts"
            );
        });
    }
}

/// How many bytes of long keys one request may hash. Hashing this much takes tens of milliseconds.
/// A request with at most `max_keys` long keys is exempt.
pub(crate) const MAX_HASHED: usize = 16 * 1024 * 1024;

/// A request's remaining budget for long keys, as a key count and a byte count. Each field becomes
/// `None` once its limit is exceeded. Long keys are rejected only when both fields are `None`.
#[derive(Clone, Copy)]
struct Allowance {
    keys: Option<usize>,
    bytes: Option<usize>,
}

tokio::task_local! {
    static ALLOWANCE: Cell<Allowance>;
}

/// Runs `work` with a budget for long keys. `work` may build either up to `keys` long keys of any
/// size, or any number of long keys totalling at most [`MAX_HASHED`] bytes.
///
/// Returns `None` if `work` exceeded the limit. The output is discarded because `work` may have
/// ignored the key errors, which would let the request run without some of its locks.
pub(crate) fn with_allowance<F: Future>(keys: usize, work: F) -> impl Future<Output = Option<F::Output>> {
    let allowance = Allowance { keys: Some(keys), bytes: Some(MAX_HASHED) };
    let work = async {
        let output = work.await;
        check_allowance().ok().map(|()| output)
    };
    ALLOWANCE.scope(Cell::new(allowance), work)
}

/// Fails if this task has exhausted its allowance for long keys. Call this before copying a long
/// key part.
pub(super) fn check_allowance() -> Result<(), KeyError> {
    match ALLOWANCE.try_with(Cell::get) {
        Ok(Allowance { keys: None, bytes: None }) => Err(KeyError::Invalid(
            "the request has too many long keys: building them would exceed the size limit for \
             one request"
                .into(),
        )),
        _ => Ok(()),
    }
}

/// Subtracts one key of `length` bytes from the allowance, before the key is hashed or copied.
/// Fails if the allowance is used up. Outside [`with_allowance`], there is no limit.
pub(super) fn spend(length: usize) -> Result<(), KeyError> {
    let _ = ALLOWANCE.try_with(|left| {
        let Allowance { keys, bytes } = left.get();
        let keys = keys.and_then(|keys| keys.checked_sub(1));
        left.set(Allowance { keys, bytes: bytes.and_then(|bytes| bytes.checked_sub(length)) });
    });
    check_allowance()
}
