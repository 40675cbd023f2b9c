//! The step of the start-up check that finds several masters behind one address.
//!
//! A load balancer gives each connection one of its servers. Every command then works, but two
//! processes can hold the same lock. So this step lets several connections compete for one lock.

use std::time::Duration;

use futures_util::future::join_all;

use crate::key::LockKey;
use crate::store::redis::commands;
use crate::store::redis::connection::connector::Connector;
use crate::store::redis::diagnosis::SEVERAL_SERVERS;
use crate::store::redis::routing::router::Router;
use crate::store::{Acquire, Attempt, Owned, OwnerToken, Release, StoreError, StoreErrorKind, Unanswered};

/// If a load balancer chooses between two servers at random, one check in 256 misses the second.
const ROUNDS: usize = 2;
/// New connections in each round. They are few, because small plans of providers permit only 20.
const RIVALS: usize = 4;
/// A proxy may choose a server for each command, so a release can miss the server with the lock.
const RELEASES: usize = 24;

/// Fails only if two connections have provably held one lock at the same time. A connection that
/// cannot be opened proves nothing: the server may be full.
pub(super) async fn check(router: &Router, key: &LockKey, limit: Duration) -> Result<(), StoreError> {
    // Sentinels and the nodes of a cluster name each master by an address of its own.
    if !router.is_one_address() {
        return Ok(());
    }
    for _ in 0..ROUNDS {
        let rivals: Vec<_> = (0..RIVALS).map(|_| router.isolated(Connector::apart)).collect();
        let attempts = rivals.iter().chain([router]).map(|router| acquire(router, key, limit));
        let attempts = join_all(attempts).await;
        // All attempts have ended before the first release, and a release succeeds only if its token
        // is still stored. A lock that expired, or was lost in a restart, therefore does not count.
        let releases = attempts.iter().flatten().flatten().map(|holder| holder.release(key, limit));
        let holders = join_all(releases).await.into_iter().filter(|&was_held| was_held).count();
        if holders > 1 {
            let message = format!("{holders} connections held the same lock at once: {SEVERAL_SERVERS}");
            let advice = "use an address that leads to one master only";
            return Err(StoreError::new(StoreErrorKind::Server, message).with_advice(Some(advice)));
        }
        // A further round would wait for the same time-out, or burden a full server again.
        if attempts.iter().any(Result::is_err) {
            break;
        }
    }
    Ok(())
}

/// A connection that was granted the lock.
struct Granted<'a> {
    router: &'a Router,
    token: OwnerToken,
}

async fn acquire<'a>(
    router: &'a Router,
    key: &LockKey,
    limit: Duration,
) -> Result<Option<Granted<'a>>, StoreError> {
    let (token, unanswered) = (OwnerToken::random(), Unanswered::new());
    // The lock has to outlast the slowest of the other attempts.
    let attempt = Attempt::new(key, &token, limit * 2, limit, &unanswered);
    let acquired = router.run(key, limit, &commands::acquire(&attempt)).await?.acquired()?;
    Ok((acquired == Acquire::Acquired).then_some(Granted { router, token }))
}

impl Granted<'_> {
    /// Returns whether the token was still stored.
    async fn release(&self, key: &LockKey, limit: Duration) -> bool {
        let release = commands::release(Owned::new(key, &self.token, limit));
        for _ in 0..RELEASES {
            match self.router.run(key, limit, &release).await.and_then(|reply| reply.released()) {
                Ok(Release::Released) => return true,
                Ok(_) => {}
                Err(_) => break,
            }
        }
        false
    }
}
