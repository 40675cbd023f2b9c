//! Shortens keys longer than 256 bytes, and limits the memory and CPU time spent on them.
//!
//! A client can make one request build many keys that all contain the same long part. Two limits
//! bound the cost. Memory: a shortened key keeps a copy of its full text, for joining with other
//! keys, only while a budget allows ([`WholeText`]). CPU time: the *allowance* limits how much a
//! request may hash ([`with_allowance`]).

use std::cell::Cell;
use std::fmt::Write as _;
use std::future::Future;
use std::panic::catch_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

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

/// The full escaped text of a key before it was shortened. Only
/// [`LockKey::join`](super::LockKey::join) needs this text.
pub(super) struct WholeText(pub(super) Box<[u8]>);

/// Key texts up to this length are always retained and do not count against the memory budget,
/// because they use only about as much memory as the lock itself.
const ALWAYS_KEPT: usize = 1024;
/// The process-wide memory budget, in bytes, for full key texts longer than `ALWAYS_KEPT`. A key
/// whose text does not fit cannot be joined with other keys. The value matches the default for
/// `max_buffered`, which also limits memory that clients control.
const MAX_KEPT: usize = 64 * 1024 * 1024;
/// The memory budget that replaces `MAX_KEPT` inside a key function (the callback that derives lock
/// keys from a request). Keys built there are rarely joined, so they seldom need their full text.
/// The lower budget stops clients from using up memory that other keys need for joining. The value
/// equals the default request body limit.
const MAX_KEPT_BY_KEY_FUNCTIONS: usize = 2 * 1024 * 1024;
/// The current total size of all retained key texts longer than [`ALWAYS_KEPT`] bytes.
static KEPT: AtomicUsize = AtomicUsize::new(0);

tokio::task_local! {
    /// The budget that applies instead of [`MAX_KEPT`] inside a key function or [`keeping_texts`].
    static KEEP_UP_TO: usize;
}

/// Runs `build` with the memory budget lifted, so that every key it creates retains its full text.
/// The extra memory is short-lived, because the caller joins and drops these keys immediately.
pub(crate) fn keeping_texts<T>(build: impl FnOnce() -> T) -> T {
    KEEP_UP_TO.sync_scope(usize::MAX, build)
}

impl WholeText {
    pub(super) fn keep(text: Vec<u8>) -> Option<Arc<Self>> {
        let text = Self(text.into());
        let most = KEEP_UP_TO.try_with(|most| *most).unwrap_or(MAX_KEPT);
        // Always add the size to `KEPT`, even if that exceeds the budget, because `Drop` always
        // subtracts it.
        let counted = text.counted();
        let fits = counted == 0 || KEPT.fetch_add(counted, Ordering::Relaxed) + counted <= most;
        fits.then(|| Arc::new(text))
    }

    fn counted(&self) -> usize {
        if self.0.len() > ALWAYS_KEPT { self.0.len() } else { 0 }
    }
}

impl Drop for WholeText {
    fn drop(&mut self) {
        KEPT.fetch_sub(self.counted(), Ordering::Relaxed);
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
    ALLOWANCE.scope(Cell::new(allowance), KEEP_UP_TO.scope(MAX_KEPT_BY_KEY_FUNCTIONS, work))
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

#[cfg(test)]
mod tests {
    use super::*;

    /// This test can safely exhaust the process-wide memory budget, because no other unit test
    /// needs to retain a key text longer than 1 KiB.
    #[test]
    fn full_text_of_a_long_key_is_dropped_beyond_a_64_mib_budget_unless_it_is_being_joined() {
        let keep = |mib: usize| WholeText::keep(vec![0; mib * 1024 * 1024]);
        let first = keep(60).expect("fits");
        assert!(keep(5).is_none());
        let beyond = keeping_texts(|| keep(5)).expect("is joined at once");
        assert!(WholeText::keep(vec![0; ALWAYS_KEPT]).is_some());
        drop((first, beyond));
        assert!(keep(60).is_some());
    }
}
