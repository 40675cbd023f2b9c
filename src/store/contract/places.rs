//! Tests for semaphores, which several tokens may hold concurrently. The API calls a semaphore
//! permit a *place*.

use std::num::NonZeroU8;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::sleep;

use super::claim::{Claim, LONG_TTL, SHORT_TTL, STEP_TIMEOUT, done};
use crate::clock::Clock;
use crate::key::LockKey;
use crate::store::{Acquire, AcquirePlace, LockStore, Release, Renewal};

const THREE: NonZeroU8 = NonZeroU8::MIN.saturating_add(2);

impl<'a, S: LockStore> Claim<'a, S> {
    fn on_three_places(store: &'a S) -> Self {
        let claim = Self::on(store, "places");
        Self { key: claim.key.clone().at_most(THREE), ..claim }
    }

    async fn acquire_place(&self, ttl: Duration) -> AcquirePlace {
        done("acquire_place", self.store.acquire_place(self.attempt(ttl)).await)
    }

    /// Acquires a semaphore place, and returns a contender whose key is that place's key.
    async fn lock_place(&self, ttl: Duration) -> Self {
        match self.acquire_place(ttl).await {
            AcquirePlace::Acquired(key) => {
                let (token, unanswered) = (self.token.clone(), self.unanswered.take());
                Self { store: self.store, key, token, unanswered }
            }
            AcquirePlace::Full(holder) => panic!("{:?} has a free place, not {holder:?}", self.key),
        }
    }
}

/// A semaphore admits one holder per place, and a released place can be acquired again.
pub async fn a_limited_key_has_as_many_holders_as_places<S: LockStore>(store: &S) {
    let first = Claim::on_three_places(store);
    let mut held = Vec::new();
    for ttl in [LONG_TTL * 2, LONG_TTL, LONG_TTL * 3] {
        held.push(first.rival().lock_place(ttl).await);
    }
    let taken: Vec<_> = held.iter().map(|claim| claim.key.clone()).collect();
    assert_eq!(taken, first.key.places());
    let next = first.rival();
    match next.acquire_place(LONG_TTL).await {
        AcquirePlace::Full(holder) => {
            assert_eq!(holder.token(), Some(&held[1].token), "the holder whose lock expires first");
            assert!(holder.remaining().is_some_and(|remaining| remaining <= LONG_TTL), "{holder:?}");
        }
        AcquirePlace::Acquired(place) => panic!("a fourth token got {place:?}, one of three places"),
    }
    assert_eq!(held[2].renew(SHORT_TTL).await, Renewal::Renewed, "a place is an ordinary lock");
    assert_eq!(held[1].release().await, Release::Released);
    assert_eq!(next.lock_place(LONG_TTL).await.key, held[1].key);
}

/// When many attempts race for a semaphore, exactly one succeeds per place.
pub async fn of_concurrent_attempts_as_many_succeed_as_there_are_places<S: LockStore>(store: &S) {
    let first = Claim::on_three_places(store);
    let claims: Vec<_> = (0..32).map(|_| first.rival()).collect();
    let answers = join_all(claims.iter().map(|claim| claim.acquire_place(LONG_TTL))).await;
    let acquired = answers.iter().filter(|answer| matches!(answer, AcquirePlace::Acquired(_))).count();
    assert_eq!(acquired, 3, "winners of 32 concurrent attempts on 3 places");
}

/// A retry gets the place that its token already holds, even if a lower-numbered place has become
/// free.
pub async fn a_token_that_holds_a_place_gets_the_same_place_again<S: LockStore>(store: &S) {
    let first = Claim::on_three_places(store);
    let (earlier, holder) = (first.rival().lock_place(LONG_TTL).await, first.lock_place(STEP_TIMEOUT).await);
    assert_eq!(earlier.release().await, Release::Released);
    let again = first.lock_place(LONG_TTL).await;
    assert_eq!(again.key, holder.key);
    assert!(again.rival().refused().await > STEP_TIMEOUT, "the ttl was not renewed");
    assert_eq!(again.release().await, Release::Released);
}

/// A semaphore place that is never released becomes free when its TTL expires.
pub async fn a_place_is_free_when_its_lock_has_expired<S: LockStore>(store: &S) {
    let first = Claim::on_three_places(store);
    let mut held = Vec::new();
    for ttl in [LONG_TTL, LONG_TTL, SHORT_TTL] {
        held.push(first.rival().lock_place(ttl).await);
    }
    let clock = Clock::system();
    let start = clock.now();
    let place = loop {
        if let AcquirePlace::Acquired(place) = first.acquire_place(LONG_TTL).await {
            break place;
        }
        assert!(clock.now().since(start) < STEP_TIMEOUT, "a place of {:?} did not expire", first.key);
        sleep(Duration::from_millis(5)).await;
    };
    assert_eq!(place, held[2].key);
}

/// Locking a semaphore's key as a plain lock, as an older application version might, takes the
/// first place.
pub async fn the_first_place_is_the_key_without_its_limit<S: LockStore>(store: &S) {
    let first = Claim::on_three_places(store);
    let key = LockKey::without_escaping(first.key.as_bytes()).unwrap_or_else(|error| panic!("{error}"));
    let exclusive = Claim { key, ..first.rival() };
    exclusive.lock(LONG_TTL).await;
    let place = first.lock_place(LONG_TTL).await;
    assert_eq!(place.key, first.key.places()[1]);
    assert_eq!(exclusive.release().await, Release::Released);
    assert_eq!(first.rival().lock_place(LONG_TTL).await.key, exclusive.key);
    assert!(matches!(exclusive.acquire(LONG_TTL).await, Acquire::Held(_)));
}

/// `hand_over` (transferring a lock to another token) is idempotent, so it can be retried after a
/// lost reply.
pub async fn a_hand_over_that_is_sent_again_succeeds_again<S: LockStore>(store: &S) {
    let holder = Claim::on(store, "hand-over-again");
    let next = holder.rival();
    holder.lock(LONG_TTL).await;
    for _ in 0..2 {
        assert_eq!(holder.hand_over(&next, LONG_TTL).await, Release::Released);
    }
    assert_eq!(next.release().await, Release::Released);
    assert_eq!(holder.hand_over(&next, LONG_TTL).await, Release::Missing, "a hand-over created a lock");
}
