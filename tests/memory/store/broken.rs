//! Tests of the contract suite: for each requirement, a store that violates it, and the test that must fail.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tower_redis_lock::LockKey;
use tower_redis_lock::store::custom::{
    Acquire, AcquirePlace, Attempt, ChangeSink, Check, Fence, OpenedWatch, Owned, Renewal, ServerMonitor,
    Unanswered,
};
use tower_redis_lock::store::{
    Holder, LockStore, MemoryStore, OwnerToken, Release, StoreError, StoreErrorKind, contract,
};

/// The defect of a [`Broken`] store.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    Nothing,
    EveryAttemptSucceeds,
    HolderIsUnknown,
    HolderIsTheRequester,
    NoExpiry,
    HalfTheTtl,
    OwnTokenIsRefused,
    OwnTokenKeepsItsTtl,
    RenewalCreates,
    RenewalForAll,
    RenewalWithoutEffect,
    ReleaseForAll,
    ReleaseReturnsWrongResult,
    HandOverForAll,
    HandOverIsARelease,
    HandOverKeepsTheTtl,
    FenceForAll,
    FenceRepeats,
    FenceCountsForEachHolder,
    KeysEndAtNul,
    KeysIgnoreCase,
    KeysAreCut,
    CleanUpDoesNothing,
    CleanUpForAll,
    HolderMissesHandOvers,
    HolderOutlivesItsTtl,
    HolderHasNoExpiry,
    ReadingExtends,
    ReadingAcquires,
    DroppedCommandsBlock,
    IsolatedStoreIsSeparate,
    LimitIsIgnored,
    OwnPlaceIsForgotten,
    HandOverSucceedsOnce,
    ExpiredPlacesStayTaken,
}

#[derive(Clone, Debug)]
struct Broken {
    fault: Fault,
    inner: MemoryStore,
    seen: Arc<Mutex<Seen>>,
}

#[derive(Debug, Default)]
struct Seen {
    /// The last holder of each key, so that a command can use its token.
    holders: HashMap<LockKey, OwnerToken>,
    under_way: usize,
    minted: u64,
}

impl Broken {
    fn new(fault: Fault) -> Self {
        Self { fault, inner: MemoryStore::new(), seen: Arc::default() }
    }

    fn key(&self, key: &LockKey) -> LockKey {
        let bytes = match self.fault {
            Fault::KeysAreCut => &key.as_bytes()[..key.as_bytes().len().min(200)],
            _ => key.as_bytes(),
        };
        let own_part = bytes.windows(9).position(|w| w == b"contract:").unwrap_or(0);
        let (name, rest) = bytes.split_at(own_part);
        let name = match self.fault {
            Fault::KeysEndAtNul => name.split(|b| *b == 0).next().unwrap_or_default().to_vec(),
            Fault::KeysIgnoreCase => name.to_ascii_lowercase(),
            _ => name.to_vec(),
        };
        LockKey::without_escaping([&name, rest].concat()).unwrap()
    }

    fn holder(&self, key: &LockKey, token: &OwnerToken) -> OwnerToken {
        self.seen.lock().holders.get(key).unwrap_or(token).clone()
    }

    /// Awaits once, between sending a command and its answer.
    async fn send(&self) -> Result<(), StoreError> {
        self.seen.lock().under_way += 1;
        if self.fault == Fault::DroppedCommandsBlock && self.seen.lock().under_way > 1 {
            return Err(StoreError::new(StoreErrorKind::Server, "blocked by an earlier command"));
        }
        tokio::task::yield_now().await;
        self.seen.lock().under_way -= 1;
        Ok(())
    }
}

const LONG: Duration = Duration::from_secs(3600);

/// An acquire that was sent. It is executed even if its future is dropped.
struct SentAcquire<'a> {
    store: &'a Broken,
    key: LockKey,
    token: OwnerToken,
    ttl: Duration,
    executed: bool,
}

impl SentAcquire<'_> {
    async fn execute(mut self) -> Result<Acquire, StoreError> {
        self.executed = true;
        let acquired = self
            .store
            .inner
            .acquire(Attempt::new(
                &self.key,
                &self.token,
                self.ttl,
                Duration::from_secs(1),
                &Unanswered::new(),
            ))
            .await?;
        if acquired == Acquire::Acquired {
            self.store.seen.lock().holders.insert(self.key.clone(), self.token.clone());
        }
        Ok(acquired)
    }
}

impl Drop for SentAcquire<'_> {
    fn drop(&mut self) {
        if !self.executed {
            let SentAcquire { store, key, token, ttl, .. } = self;
            let late =
                SentAcquire { store, key: key.clone(), token: token.clone(), ttl: *ttl, executed: true };
            let _ = futures_util::FutureExt::now_or_never(late.execute());
        }
    }
}

impl LockStore for Broken {
    async fn acquire(&self, attempt: Attempt<'_>) -> Result<Acquire, StoreError> {
        let key = self.key(attempt.key);
        let ttl = match self.fault {
            Fault::HalfTheTtl => attempt.ttl / 2,
            Fault::NoExpiry => Duration::from_secs(365 * 24 * 3600),
            _ => attempt.ttl,
        };
        let is_ours = self.seen.lock().holders.get(&key) == Some(attempt.token);
        let sent = SentAcquire { store: self, key, token: attempt.token.clone(), ttl, executed: false };
        self.send().await?;
        if is_ours && self.fault == Fault::OwnTokenKeepsItsTtl {
            std::mem::forget(sent);
            return Ok(Acquire::Acquired);
        }
        match (sent.execute().await?, self.fault) {
            (Acquire::Held { .. }, Fault::EveryAttemptSucceeds) => Ok(Acquire::Acquired),
            (Acquire::Held(_), Fault::NoExpiry) => Ok(Acquire::Held(unknown(None))),
            (Acquire::Held(holder), Fault::HolderIsUnknown) => Ok(Acquire::Held(unknown(holder.remaining()))),
            (Acquire::Held(holder), Fault::HolderIsTheRequester) => {
                Ok(Acquire::Held(Holder::new(attempt.token.clone(), holder.remaining())))
            }
            (Acquire::Acquired, Fault::OwnTokenIsRefused) if is_ours => {
                Ok(Acquire::Held(unknown(Some(attempt.ttl))))
            }
            (answer, _) => Ok(answer),
        }
    }

    async fn acquire_place(&self, attempt: Attempt<'_>) -> Result<AcquirePlace, StoreError> {
        self.send().await?;
        let another = OwnerToken::random();
        let is_forgotten = self.fault == Fault::OwnPlaceIsForgotten;
        let token = if is_forgotten { &another } else { attempt.token };
        let attempt = Attempt::new(attempt.key, token, attempt.ttl, attempt.timeout, attempt.unanswered);
        match (self.inner.acquire_place(attempt).await?, self.fault) {
            (AcquirePlace::Full(_), Fault::LimitIsIgnored) => Ok(AcquirePlace::Acquired(attempt.key.clone())),
            (AcquirePlace::Acquired(place), Fault::ExpiredPlacesStayTaken) => {
                if self.holder(&place, token) != *token {
                    return Ok(AcquirePlace::Full(unknown(Some(Duration::ZERO))));
                }
                self.seen.lock().holders.insert(place.clone(), token.clone());
                Ok(AcquirePlace::Acquired(place))
            }
            (answer, _) => Ok(answer),
        }
    }

    async fn renew(&self, owned: Owned<'_>, ttl: Duration) -> Result<Renewal, StoreError> {
        self.send().await?;
        let key = self.key(owned.key);
        let owned = Owned::new(&key, owned.token, owned.timeout);
        if self.fault == Fault::RenewalWithoutEffect
            && matches!(self.inner.fence(owned).await?, Fence::Minted(_))
        {
            return Ok(Renewal::Renewed);
        }
        match (self.inner.renew(owned, ttl).await?, self.fault) {
            (Renewal::Missing, Fault::RenewalCreates) => {
                self.inner
                    .acquire(Attempt::new(&key, owned.token, ttl, owned.timeout, &Unanswered::new()))
                    .await?;
                Ok(Renewal::Renewed)
            }
            (Renewal::NotOwned, Fault::RenewalForAll) => {
                let holder = self.holder(&key, owned.token);
                self.inner.renew(Owned::new(&key, &holder, owned.timeout), ttl).await
            }
            (answer, _) => Ok(answer),
        }
    }

    async fn release(&self, owned: Owned<'_>) -> Result<Release, StoreError> {
        self.send().await?;
        let key = self.key(owned.key);
        let owned = Owned::new(&key, owned.token, owned.timeout);
        match (self.inner.release(owned).await?, self.fault) {
            (Release::NotOwned, Fault::ReleaseForAll) => {
                let holder = self.holder(&key, owned.token);
                self.inner.release(Owned::new(&key, &holder, owned.timeout)).await
            }
            (Release::NotOwned, Fault::ReleaseReturnsWrongResult) => Ok(Release::Missing),
            (Release::Released, Fault::ExpiredPlacesStayTaken) => {
                self.seen.lock().holders.remove(&key);
                Ok(Release::Released)
            }
            (answer, _) => Ok(answer),
        }
    }

    async fn hand_over(
        &self,
        owned: Owned<'_>,
        next: &OwnerToken,
        ttl: Duration,
    ) -> Result<Release, StoreError> {
        self.send().await?;
        let key = self.key(owned.key);
        let owned = Owned::new(&key, owned.token, owned.timeout);
        let ttl = if self.fault == Fault::HandOverKeepsTheTtl { LONG } else { ttl };
        let answer = match self.fault {
            Fault::HandOverIsARelease => return self.inner.release(owned).await,
            Fault::HandOverSucceedsOnce if !matches!(self.inner.fence(owned).await?, Fence::Minted(_)) => {
                return Ok(Release::NotOwned);
            }
            _ => self.inner.hand_over(owned, next, ttl).await?,
        };
        match (answer, self.fault) {
            (Release::NotOwned, Fault::HandOverForAll) => {
                let holder = self.holder(&key, owned.token);
                self.inner.hand_over(Owned::new(&key, &holder, owned.timeout), next, ttl).await
            }
            (answer, _) => Ok(answer),
        }
    }

    async fn fence(&self, owned: Owned<'_>) -> Result<Fence, StoreError> {
        self.send().await?;
        let key = self.key(owned.key);
        let owned = Owned::new(&key, owned.token, owned.timeout);
        match (self.inner.fence(owned).await?, self.fault) {
            (Fence::NotOwned | Fence::Missing, Fault::FenceForAll) => Ok(Fence::Minted(u64::MAX)),
            (Fence::Minted(_), Fault::FenceRepeats) => Ok(Fence::Minted(7)),
            (Fence::Minted(_), Fault::FenceCountsForEachHolder) => {
                let minted = self.seen.lock().minted;
                self.seen.lock().minted = (minted + 1) % 2;
                Ok(Fence::Minted(minted + 1))
            }
            (answer, _) => Ok(answer),
        }
    }

    async fn clean_up(&self, owned: Owned<'_>, _: &Unanswered) -> Result<Release, StoreError> {
        match self.fault {
            Fault::CleanUpDoesNothing => Ok(Release::Missing),
            Fault::CleanUpForAll => {
                let holder = self.holder(owned.key, owned.token);
                self.inner.release(Owned::new(owned.key, &holder, owned.timeout)).await
            }
            _ => self.release(owned).await,
        }
    }

    async fn holder(&self, key: &LockKey, timeout: Duration) -> Result<Option<Holder>, StoreError> {
        self.send().await?;
        let key = self.key(key);
        let found = self.inner.holder(&key, timeout).await?;
        let last = self.seen.lock().holders.get(&key).cloned();
        match (&found, last, self.fault) {
            (Some(info), Some(last), Fault::HolderMissesHandOvers) => {
                Ok(Some(Holder::new(last, info.remaining())))
            }
            (None, Some(last), Fault::HolderOutlivesItsTtl) => Ok(Some(Holder::new(last, None))),
            (Some(info), _, Fault::HolderHasNoExpiry) => {
                Ok(info.token().cloned().map(|token| Holder::new(token, None)))
            }
            (Some(info), _, Fault::ReadingExtends) => {
                let token = info.token().unwrap();
                self.inner.renew(Owned::new(&key, token, timeout), LONG).await?;
                Ok(found)
            }
            (None, _, Fault::ReadingAcquires) => {
                let token = OwnerToken::random();
                self.inner.acquire(Attempt::new(&key, &token, LONG, timeout, &Unanswered::new())).await?;
                Ok(found)
            }
            _ => Ok(found),
        }
    }

    async fn open_watch(&self, _: ChangeSink) -> OpenedWatch {
        Ok(None)
    }

    async fn check(&self, _: Check<'_>) -> Result<(), StoreError> {
        Ok(())
    }

    fn server_monitor(&self) -> Option<ServerMonitor> {
        None
    }

    fn isolated(&self) -> Self {
        match self.fault {
            Fault::IsolatedStoreIsSeparate => Self::new(self.fault),
            _ => self.clone(),
        }
    }
}

mod without_a_fault {
    use super::{Broken, Fault};

    tower_redis_lock::store_contract!(|| async { Broken::new(Fault::Nothing) });
}

/// Asserts that each of the tests fails on a store with the defect.
macro_rules! check_detected {
    ($($fault:ident by $($clause:ident)+;)+) => {
        $($(
            let store = Broken::new(Fault::$fault);
            let result = tokio::spawn(async move { contract::$clause(&store).await }).await;
            let is_detected = result.is_err_and(|error| error.is_panic());
            assert!(is_detected, "{:?} was not detected by {}", Fault::$fault, stringify!($clause));
        )+)+
    };
}

#[tokio::test]
async fn store_contract_tests_detect_each_injected_store_defect() {
    check_detected! {
        EveryAttemptSucceeds by other_tokens_are_refused_until_the_lock_is_released
            of_concurrent_attempts_exactly_one_wins;
        HolderIsUnknown by a_refusal_names_the_holder;
        HolderIsTheRequester by a_refusal_names_the_holder;
        NoExpiry by every_lock_has_an_expiry_from_its_first_moment;
        HalfTheTtl by a_lock_expires_after_its_ttl_and_not_before;
        OwnTokenIsRefused by a_token_that_holds_the_lock_acquires_it_again_with_a_fresh_ttl;
        OwnTokenKeepsItsTtl by a_token_that_holds_the_lock_acquires_it_again_with_a_fresh_ttl;
        RenewalCreates by a_renewal_never_creates_a_lock;
        RenewalForAll by a_renewal_never_extends_the_lock_of_another;
        RenewalWithoutEffect by a_renewal_replaces_the_ttl an_isolated_store_sees_the_same_locks;
        ReleaseForAll by a_release_never_frees_the_lock_of_another;
        ReleaseReturnsWrongResult by a_release_frees_the_lock_once;
        HandOverForAll by a_hand_over_gives_the_lock_to_the_next_holder_in_one_step;
        HandOverIsARelease by a_hand_over_gives_the_lock_to_the_next_holder_in_one_step;
        HandOverKeepsTheTtl by a_hand_over_gives_the_lock_to_the_next_holder_in_one_step;
        FenceForAll by only_the_holder_gets_a_fencing_token fencing_tokens_grow_over_an_expiry;
        FenceRepeats by fencing_tokens_grow_strictly_over_all_holders;
        FenceCountsForEachHolder by fencing_tokens_grow_strictly_over_all_holders;
        KeysEndAtNul by keys_are_kept_apart_byte_by_byte;
        KeysIgnoreCase by keys_are_kept_apart_byte_by_byte;
        KeysAreCut by keys_are_kept_apart_byte_by_byte;
        CleanUpDoesNothing by a_clean_up_covers_an_acquire_that_was_dropped;
        CleanUpForAll by a_clean_up_of_an_unknown_token_does_not_free_the_lock;
        HolderMissesHandOvers by holder_returns_the_token_and_the_remaining_time;
        HolderOutlivesItsTtl by holder_returns_the_token_and_the_remaining_time;
        HolderHasNoExpiry by holder_returns_the_token_and_the_remaining_time;
        ReadingExtends by holder_does_not_change_the_lock;
        ReadingAcquires by holder_does_not_change_the_lock;
        DroppedCommandsBlock by a_future_dropped_at_any_poll_leaves_the_store_usable;
        IsolatedStoreIsSeparate by an_isolated_store_sees_the_same_locks;
        LimitIsIgnored by a_limited_key_has_as_many_holders_as_places
            of_concurrent_attempts_as_many_succeed_as_there_are_places;
        OwnPlaceIsForgotten by a_token_that_holds_a_place_gets_the_same_place_again;
        ExpiredPlacesStayTaken by a_place_is_free_when_its_lock_has_expired;
        HandOverSucceedsOnce by a_hand_over_that_is_sent_again_succeeds_again;
    }
}

fn unknown(remaining: Option<std::time::Duration>) -> Holder {
    Holder::from_value(b"", remaining)
}
