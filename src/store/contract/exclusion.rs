//! Tests for mutual exclusion.

use futures_util::future::join_all;

use super::claim::{Claim, LONG_TTL, STEP_TIMEOUT, done, drop_after, key};
use crate::store::{Acquire, Attempt, LockStore, OwnerToken, Release, Renewal, Unanswered};

/// A lock has one holder at a time.
pub async fn other_tokens_are_refused_until_the_lock_is_released<S: LockStore>(store: &S) {
    let holder = Claim::on(store, "exclusive");
    let rival = holder.rival();
    holder.lock(LONG_TTL).await;
    rival.refused().await;
    assert_eq!(holder.release().await, Release::Released);
    rival.lock(LONG_TTL).await;
    holder.refused().await;
    assert_eq!(rival.release().await, Release::Released);
}

/// Concurrent attempts have one winner.
pub async fn of_concurrent_attempts_exactly_one_wins<S: LockStore>(store: &S) {
    let first = Claim::on(store, "concurrent");
    for _ in 0..20 {
        let claims: Vec<_> = (0..32).map(|_| first.rival()).collect();
        let answers = join_all(claims.iter().map(|claim| claim.acquire(LONG_TTL))).await;
        let winners = answers.iter().filter(|answer| **answer == Acquire::Acquired).count();
        assert_eq!(winners, 1, "exactly one of 32 concurrent attempts must win");
        let releases = join_all(claims.iter().map(Claim::release)).await;
        let released = releases.iter().filter(|release| **release == Release::Released).count();
        assert_eq!(released, 1, "32 releases of one lock: {releases:?}");
    }
}

/// A token that already holds the lock can acquire it again, which resets the TTL.
pub async fn a_token_that_holds_the_lock_acquires_it_again_with_a_fresh_ttl<S: LockStore>(store: &S) {
    let holder = Claim::on(store, "again");
    let again = async |ttl, attempt: Attempt<'_>| {
        assert_eq!(
            done("acquire", store.acquire(attempt).await),
            Acquire::Acquired,
            "a token must be able to acquire its own lock again"
        );
        let remaining = holder.rival().refused().await;
        assert!(
            remaining <= ttl && remaining + STEP_TIMEOUT > ttl,
            "{remaining:?} of {ttl:?} after another attempt"
        );
    };
    holder.lock(STEP_TIMEOUT * 3).await;
    again(LONG_TTL, holder.attempt(LONG_TTL).next()).await;
    // The holder must be able to reacquire even with `attempt.number == 1`, because a store may
    // resend its first attempt after a disconnect.
    again(LONG_TTL * 2, holder.attempt(LONG_TTL * 2)).await;
    assert_eq!(holder.release().await, Release::Released);
}

/// Keys are compared as bytes.
pub async fn keys_are_kept_apart_byte_by_byte<S: LockStore>(store: &S) {
    let long = vec![b'x'; 100_000];
    let longer = vec![b'x'; 100_001];
    let names: [&[u8]; 24] = [
        b"a",
        b"A",
        b"a ",
        b" a",
        b"a\0",
        b"a\0b",
        b"a\r\n",
        b"a\n",
        b"a\r\nDEL a\r\n",
        b"{a}",
        b"{a}b",
        b"a{",
        b"a}",
        b"}{",
        b"{}",
        b"{}a",
        b"a%00",
        b"*",
        b"\xff\xfe",
        "e\u{301}".as_bytes(),
        "é".as_bytes(),
        "🔒".as_bytes(),
        &long,
        &longer,
    ];
    let base = Claim::on(store, "bytes");
    let claims = names.map(|name| {
        // Put the name first, so that any braces in it become the hash tag. Redis Cluster considers
        // only a key's first pair of braces.
        let key = key(&[name, base.key.as_bytes()]);
        Claim { key, token: OwnerToken::random(), store, unanswered: Unanswered::new() }
    });
    for claim in &claims {
        claim.lock(LONG_TTL).await;
    }
    for claim in &claims {
        claim.rival().refused().await;
        assert_eq!(claim.renew(LONG_TTL).await, Renewal::Renewed, "{:?}", claim.key);
        claim.number().await;
    }
    for claim in &claims {
        assert_eq!(claim.release().await, Release::Released, "{:?}", claim.key);
    }
}

/// The handle that `isolated` returns can renew and release locks that the original store acquired.
pub async fn an_isolated_store_sees_the_same_locks<S: LockStore>(store: &S) {
    let keeper = store.isolated();
    let holder = Claim::on(store, "keeper");
    let kept = Claim {
        store: &keeper,
        key: holder.key.clone(),
        token: holder.token.clone(),
        unanswered: Unanswered::new(),
    };
    holder.lock(STEP_TIMEOUT * 3).await;
    kept.rival().refused().await;
    assert_eq!(kept.renew(LONG_TTL).await, Renewal::Renewed);
    assert!(holder.rival().refused().await > STEP_TIMEOUT * 3);
    let earlier = holder.number().await;
    assert!(kept.number().await > earlier, "fencing tokens do not grow across the two stores");
    assert_eq!(kept.release().await, Release::Released);
    assert_eq!(holder.renew(LONG_TTL).await, Renewal::Missing);
    let late = holder.rival();
    let answer = drop_after(1, store.acquire(late.attempt(LONG_TTL))).await;
    let late_kept = Claim {
        store: &keeper,
        key: late.key.clone(),
        token: late.token.clone(),
        unanswered: late.unanswered.take(),
    };
    if answer.is_none() {
        late_kept.clean_up_unknown().await;
    }
}
