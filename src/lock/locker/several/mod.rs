//! Defines the order in which a call acquires multiple keys.
//!
//! A key with an `at_most` limit is a semaphore. Each of its permits, called a *place*, has a key
//! of its own. A caller passes the `at_most` key to get any free place, or a place's key to get
//! that specific place.
//!
//! 1. **Exclusive keys come first, in sorted order.** Each stays held while the next is awaited.
//!    If all keys are ordinary, the call first tries them together (see [`free_keys`]).
//! 2. **Keys that belong to the same semaphore are acquired together** (see [`places`]). This
//!    covers both specific places and the `at_most` key.
//! 3. **A call avoids holding one semaphore's place while waiting for another's.** Given
//!    semaphores A and B, the call waits for A and then tries B once. If B is full, the call
//!    releases A, waits for B, and tries A once. This could go on forever if both have waiters, so
//!    after two rounds the call keeps its places while it waits. Specific places follow rule 2
//!    instead.
//! 4. **Any remaining deadlock is broken by a timeout.** Suppose that a call holds key B and waits
//!    for semaphore A, while a second call holds A and waits for B. After the timeout, the first
//!    call releases every key that sorts after A. This deadlock requires that the second call uses
//!    A without `at_most`, or lists specific places.

mod free_keys;
mod places;

use std::num::NonZeroU8;
use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use super::Locker;
use super::acquire::{Call, acquire_among_several};
use super::holding::Holding;
use super::provisional::ProvisionalLocks;
use crate::error::AcquireError;
use crate::key::LockKey;
use crate::lock::engine::{AcquireOptions, IfHeld, LongWait};
use crate::lock::work::{Locks, Reference};
use crate::store::{StoreError, StoreErrorKind};

/// A call that has no time to wait tries its keys one at a time for this long, and only then in
/// batches. Such batches are a last resort, because two competing calls can each win some of the
/// keys and both fail. One at a time, in sorted order, one call wins them all.
const MIN_ONE_BY_ONE: Duration = Duration::from_millis(100);
/// The most keys that a call tries concurrently. Smaller batches would need more round trips, and
/// larger ones would flood the store with commands.
const BATCH: usize = 128;
/// A call suspects a deadlock after waiting this long for a semaphore, or for half of its remaining
/// `max_wait` if that is shorter. The call then releases the keys that it acquired out of order:
/// those that sort after the semaphore. Most waits end before this timeout.
const OUT_OF_ORDER: Duration = Duration::from_secs(1);

/// The state of one attempt to acquire a whole set of keys. Methods refer to a key by its index in
/// `keys`.
struct Several<'a> {
    locker: &'a Locker,
    /// The keys, sorted and deduplicated. Keys of the same semaphore are adjacent: first those that
    /// name a specific place, then the `at_most` key, which asks for any free place.
    keys: &'a [Key<'a>],
    locks: &'a ProvisionalLocks,
    call: Call<'a>,
    options: AcquireOptions,
}

struct Key<'a> {
    prefixed: LockKey,
    /// The key as the caller passed it, for use in errors.
    given: &'a LockKey,
}

struct Refused {
    /// The index of the key that was not acquired.
    index: usize,
    error: AcquireError,
}

/// Acquires all keys. Returns one lock per distinct key, sorted by key.
pub(super) async fn acquire_all(
    locker: &Locker,
    keys: &[LockKey],
    mut options: AcquireOptions,
    holding: Holding<'_>,
) -> Result<Locks, AcquireError> {
    let mut keys: Vec<_> = keys.iter().map(|given| Key { prefixed: locker.prefixed(given), given }).collect();
    // If the caller lists a key both with and without an `at_most` limit, lock only the plain key.
    // The plain key doubles as the semaphore's first place, so it satisfies both entries. Likewise,
    // the lower of two limits satisfies both.
    keys.sort_unstable_by(|one, other| by_name(&one.prefixed).cmp(&by_name(&other.prefixed)));
    keys.dedup_by(|one, other| one.prefixed == other.prefixed);
    // Within each semaphore, sort the `at_most` key last. That key takes any free place. If it
    // went first, it could take a place that the caller also requested by number.
    keys.sort_by(|one, other| limit_last(&one.prefixed).cmp(&limit_last(&other.prefixed)));
    let wait = LongWait::new(options.arrived);
    loop {
        // Reserve one extra slot for the gate: an internal lock that lets only one call at a time
        // wait for multiple places of a semaphore.
        let locks = ProvisionalLocks::new(locker, keys.len() + 1, &options);
        let call = Call { wait: &wait, holding: Holding { earlier_keys: Some(&locks), ..holding } };
        let several = Several { locker, keys: &keys, locks: &locks, call, options };
        let result = match locks.while_polled(several.acquire_all()).await {
            Ok(Ok(())) => locks.into_locks().await,
            Ok(Err(Refused { index, error })) => {
                // On failure, release the locks acquired so far and await the releases, so that the
                // next call finds the locks free. After a store error, release them in the
                // background instead.
                if !matches!(error, AcquireError::Store(_)) {
                    release(locks.take(0..=keys.len())).await;
                }
                return Err(error.of_key(keys[index].given));
            }
            Err(revoked) => Err(revoked),
        };
        match result {
            Ok(locks) => {
                debug_assert_eq!(locks.len(), keys.len(), "a call returns one lock for each key");
                let Some(reason) = locks.iter().find_map(|lock| lock.hold().lost_reason()) else {
                    return Ok(locks.into());
                };
                release(locks).await;
                return Err(AcquireError::lost_before_work(reason));
            }
            Err(interruption) => options.restart(interruption, locker.now())?,
        }
    }
}

fn by_name(key: &LockKey) -> (&LockKey, &LockKey, Option<NonZeroU8>) {
    (key.whole(), key, key.limit())
}

fn limit_last(key: &LockKey) -> (&LockKey, bool) {
    (key.whole(), key.has_limit())
}

async fn release(locks: Vec<Reference>) {
    join_all(locks.into_iter().map(Reference::release)).await;
}

/// Runs the acquisitions of one batch concurrently.
async fn send_batch(batch: Vec<impl Future<Output = Result<(), Refused>>>) -> Result<(), Refused> {
    // If several keys in the batch failed, prefer to report contention over a store error.
    // Contention proves that the call could not have succeeded, whereas a store error leaves the
    // key's state unknown.
    let errors = join_all(batch).await.into_iter().filter_map(Result::err);
    errors.min_by_key(|refused| matches!(refused.error, AcquireError::Store(_))).map_or(Ok(()), Err)
}

impl Several<'_> {
    async fn acquire_all(&self) -> Result<(), Refused> {
        let acquired = self.acquire_free().await?;
        self.acquire_exclusive(acquired).await?;
        self.acquire_limited().await
    }

    /// Acquires the keys from `index` on in sorted order, except for the semaphores that
    /// `acquire_limited` handles afterwards (rules 1 and 2 at the top of this file).
    async fn acquire_exclusive(&self, mut index: usize) -> Result<(), Refused> {
        let mut one_by_one = Vec::new();
        while index < self.keys.len() {
            let group = self.group_of(index);
            index = group.end;
            if group.len() > 1 && self.has_time() {
                self.acquire_each(&std::mem::take(&mut one_by_one), self.options).await?;
                self.acquire_together(group).await?;
            } else if !self.keys[group.start].prefixed.has_limit() {
                one_by_one.extend(group);
            }
        }
        self.acquire_each(&one_by_one, self.options).await
    }

    /// Returns the options for trying a key once, without waiting. Before `max_wait` has elapsed, a
    /// busy key is not yet a failure, because the call can wait for it later. The metrics then
    /// count the attempt as skipped instead of contended.
    fn try_only(&self) -> AcquireOptions {
        let if_held = if self.has_time() { IfHeld::Skip } else { self.options.if_held };
        AcquireOptions { if_held, ..self.options.without_time() }
    }

    /// Acquires one place from each `at_most` semaphore. Waits for one semaphore, then tries each
    /// of the others once. If any is full, the call releases its places so that other callers can
    /// use them, and waits for the full semaphore instead. After two such rounds, the call holds on
    /// to its places while waiting (rule 3 in the module docs).
    async fn acquire_limited(&self) -> Result<(), Refused> {
        let limited = self.missing(LockKey::has_limit);
        let Some(mut awaited) = limited.first().copied() else { return Ok(()) };
        for _ in 0..2 {
            self.wait_for(awaited).await?;
            let options = self.try_only();
            let has_time = options.if_held != self.options.if_held;
            match self.acquire_each(&self.missing(|_| true), options).await {
                Err(Refused { index, error }) if has_time && may_pass(&error) => awaited = index,
                result => return result,
            }
            release(self.locks.take(limited.iter().copied())).await;
        }
        while self.has_time()
            && let Some(first) = (0..self.keys.len()).find(|index| !self.locks.has(*index))
        {
            self.wait_for(first).await?;
        }
        self.acquire_each(&self.missing(|_| true), self.options).await
    }

    fn time_left(&self) -> Duration {
        self.options.give_up_at.since(self.locker.now())
    }

    fn has_time(&self) -> bool {
        !self.time_left().is_zero()
    }

    /// Returns the indexes of the keys that match `is_wanted` and have not been acquired yet.
    fn missing(&self, is_wanted: impl Fn(&LockKey) -> bool) -> Vec<usize> {
        let is_missing = |index: &usize| !self.locks.has(*index) && is_wanted(&self.keys[*index].prefixed);
        (0..self.keys.len()).filter(is_missing).collect()
    }

    async fn acquire_one(&self, key: LockKey, options: AcquireOptions) -> Result<Reference, AcquireError> {
        let options = AcquireOptions { since: self.locker.now(), ..options };
        acquire_among_several(self.locker, key, options, self.call).await
    }

    /// Acquires the key at `index` and adds the lock to those acquired so far.
    async fn acquire_key(&self, index: usize, options: AcquireOptions) -> Result<(), Refused> {
        self.put(index, self.acquire_one(self.keys[index].prefixed.clone(), options).await)
    }

    fn put(&self, index: usize, result: Result<Reference, AcquireError>) -> Result<(), Refused> {
        self.locks.put(index, result.map_err(|error| Refused { index, error })?);
        Ok(())
    }

    /// Returns the index range of all keys that belong to the same semaphore as the key at `index`.
    /// For an ordinary key, the range contains only `index`.
    fn group_of(&self, index: usize) -> Range<usize> {
        let whole = self.keys[index].prefixed.whole();
        let is_in_group = |other: &&Key<'_>| other.prefixed.whole() == whole;
        let before = self.keys[..index].iter().rev().take_while(is_in_group).count();
        index - before..index + self.keys[index..].iter().take_while(is_in_group).count()
    }

    /// Acquires the key at `index`, together with any other keys of the same semaphore (rule 2 in
    /// the module docs). If the wait is long, releases the keys that sort later to break a possible
    /// deadlock (rule 4).
    async fn wait_for(&self, index: usize) -> Result<(), Refused> {
        let group = self.group_of(index);
        let later = group.end..self.keys.len();
        let mut acquiring = Box::pin(async {
            if group.len() == 1 {
                return self.acquire_key(index, self.options).await;
            }
            // Release our places of this semaphore before queueing for its gate, the lock that
            // admits one multi-place call at a time. The gate's holder may be waiting for our
            // places, so keeping them could deadlock.
            release(self.locks.take(group.clone())).await;
            self.acquire_together(group).await
        });
        match timeout((self.time_left() / 2).min(OUT_OF_ORDER), &mut acquiring).await {
            Ok(result) => result,
            Err(_) if !self.has_time() => acquiring.await,
            Err(_) => tokio::join!(acquiring, release(self.locks.take(later))).0,
        }
    }

    /// Acquires the keys at the indexes in `left`, one at a time. Once `max_wait` has elapsed, the
    /// remaining keys are tried in concurrent batches. Those attempts never wait for a holder, so
    /// they cannot deadlock.
    async fn acquire_each(&self, mut left: &[usize], options: AcquireOptions) -> Result<(), Refused> {
        let batches_from = self.options.give_up_at.max(self.options.since + MIN_ONE_BY_ONE);
        let mut has_sent_batch = false;
        while let [first, ..] = *left {
            let now = self.locker.now();
            if has_sent_batch && now >= batches_from + self.locker.settings().command_timeout() {
                let message = "max_wait passed before all keys of the request could be locked: raise max_wait, \
                     or lock fewer keys";
                return Err(Refused {
                    index: first,
                    error: AcquireError::Store(StoreError::new(StoreErrorKind::Timeout, message).key_only()),
                });
            }
            has_sent_batch = now >= batches_from;
            let batch;
            (batch, left) = left.split_at(if has_sent_batch { left.len().min(BATCH) } else { 1 });
            send_batch(batch.iter().map(|index| self.acquire_key(*index, options)).collect()).await?;
        }
        Ok(())
    }
}

/// Whether `error` is temporary, so that waiting and retrying could succeed.
fn may_pass(error: &AcquireError) -> bool {
    error.is_busy() || matches!(error, AcquireError::Store(error) if error.is_transient())
}
