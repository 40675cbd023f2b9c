//! The step of the startup check that finds several masters behind one address.
//!
//! A load balancer may route each connection to a different master. Every command still succeeds,
//! but two processes can hold the same lock. To detect this, several connections compete for one
//! test lock.

use std::time::Duration;

use futures_util::future::join_all;

use crate::key::LockKey;
use crate::store::redis::commands;
use crate::store::redis::connection::open::connector::Connector;
use crate::store::redis::routing::router::Router;
use crate::store::{Acquire, Attempt, Owned, OwnerToken, Release, Step, StoreError, Unanswered};

/// How many times new connections compete for the test lock. If a load balancer chooses between two
/// servers at random, the chance of missing the second server is 1 in 256.
const ROUNDS: usize = 2;
/// The number of new connections that compete for the test lock in each round. It is small, because
/// some hosted Redis plans permit only 20 connections.
const RIVALS: usize = 4;
/// The maximum number of attempts to release a test lock. A proxy may choose a server for each
/// command, so a single release can miss the server that has the lock.
const RELEASES: usize = 24;

/// Makes several connections compete for one lock, and fails if two of them held it at the same
/// time. Connection errors are ignored, because the server may merely be at its connection limit.
pub(super) async fn check(router: &Router, key: &LockKey, limit: Duration) -> Result<(), StoreError> {
    // Sentinel and Cluster need no test: they give the store each master's own address, so no load
    // balancer is in between.
    if !router.is_one_address() {
        return Ok(());
    }
    for _ in 0..ROUNDS {
        let rivals: Vec<_> = (0..RIVALS).map(|_| router.isolated(Connector::apart)).collect();
        let attempts = rivals.iter().chain([router]).map(|router| acquire(router, key, limit));
        let attempts = join_all(attempts).await;
        // Count the holders by releasing their locks. All acquires have finished by now, so two
        // successful releases prove that two tokens were stored at the same time. Two successful
        // acquires would prove nothing: the first lock may have expired, or been lost in a restart,
        // before the second acquire.
        let releases = attempts.iter().flatten().flatten().map(|holder| holder.release(key, limit));
        let holders = join_all(releases).await.into_iter().filter(|&was_held| was_held).count();
        if holders > 1 {
            let message = format!(
                "{holders} connections held the same lock at once: the address leads to several servers"
            );
            let advice = "use an address that leads to one master only";
            return Err(StoreError::two_holders(message)
                .at(Step::TestingExclusion)
                .with_advice(Some(advice)));
        }
        // Stop if an attempt failed. Another round would only time out again, or open more
        // connections to a server that is at its connection limit.
        if attempts.iter().any(Result::is_err) {
            break;
        }
    }
    Ok(())
}

/// A connection that acquired the test lock, and the token that it used.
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
    // The TTL is twice the timeout, so that the lock outlasts the slowest competing attempt. The
    // check counts only locks that still exist when all attempts have ended, so with a shorter TTL
    // it could miss a second holder.
    let attempt = Attempt::new(key, &token, limit * 2, limit, &unanswered);
    let acquired = router.run(key, limit, &commands::acquire(&attempt)).await?.acquired()?;
    Ok((acquired == Acquire::Acquired).then_some(Granted { router, token }))
}

impl Granted<'_> {
    /// Releases the test lock, and returns whether a server still had it under this token.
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
