//! Releases any lock that an unanswered acquire attempt may have taken.
//!
//! Such an attempt may still be in flight, so the release is sent behind it on the same connection.
//! On another connection, the release could arrive first, and the late attempt would then leave the
//! key locked until its TTL expires.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use super::connection::link::{Order, Reply, Sent};
use super::connection::reconnect::unresponsive::until_silent;
use super::protocol::request::Request;
use crate::store::{Attempt, Release, StoreError, StoreErrorKind, Unanswered};

/// If a cleanup's connection answers nothing for this time plus two round trips, the connection is
/// marked for replacement. The value equals the default command timeout.
const SILENT_AFTER: Duration = Duration::from_millis(500);

/// Returns `result`, the parsed reply to an acquire attempt, unchanged. If the reply could not be
/// parsed, the attempt is recorded as unanswered, so that its token is cleaned up later.
pub(super) fn note_if_unanswered<T>(
    attempt: &Attempt<'_>,
    reply: &Reply,
    result: Result<T, StoreError>,
) -> Result<T, StoreError> {
    // An unparsable reply may belong to a different command. In that case, the acquire attempt may
    // still be in flight and could take the lock later.
    result.inspect_err(|_| attempt.unanswered.add(reply.link.sent()))
}

/// Sends `release` on each connection that has an unanswered acquire attempt, so that Redis
/// executes the release after the attempt.
///
/// `usual` is the fallback: an ordinary release on the current connection. It runs if an attempt
/// has finished, but the attempt's connection could not execute `release`. Using another connection
/// is safe at that point, because there is no attempt left to overtake.
pub(super) async fn clean_up(
    release: &Request<'_>,
    limit: Duration,
    unanswered: &Unanswered,
    usual: impl Future<Output = Result<Release, StoreError>>,
) -> Result<Release, StoreError> {
    let attempts = unanswered.connections().into_iter().filter_map(|connection| connection.downcast().ok());
    let mut attempts: Vec<Arc<Sent>> = attempts.collect();
    attempts.sort_unstable_by_key(|sent| sent.link.as_ptr());
    attempts.dedup_by_key(|sent| sent.link.as_ptr());
    // Use `EVAL` instead of `EVALSHA`. These connections may never deliver another reply, so the
    // cleanup might not see a `NOSCRIPT` error and could not retry.
    let release = &release.as_source();
    let answers =
        join_all(attempts.iter().map(|sent| timeout(limit, release_after_attempt(sent, release, limit))))
            .await;
    let answers =
        answers.into_iter().map(|answer| answer.unwrap_or_else(|_| Err(order_is_lost("no answer"))));
    let mut answers = answers.collect::<Result<Vec<_>, _>>()?;
    if answers.contains(&None) {
        answers.push(Some(usual.await?));
    }
    Ok(answers
        .into_iter()
        .flatten()
        .max_by_key(|release| release.has_ended_lock())
        .unwrap_or(Release::Missing))
}

/// Sends `release` on the connection that carried an unanswered acquire attempt, and returns the
/// outcome. Fails if the attempt may still be in flight.
///
/// `None` means that the attempt is no longer in flight, but the release was not executed. The
/// caller must then send an ordinary release, in case the attempt took the lock.
async fn release_after_attempt(
    sent: &Sent,
    release: &Request<'_>,
    limit: Duration,
) -> Result<Option<Release>, StoreError> {
    let mut order = sent.order.clone();
    let ended = async {
        match order.wait_for(|order| *order != Order::Open).await.as_deref() {
            Ok(Order::Settled) => Ok(None),
            _ => Err(order_is_lost("the connection has ended")),
        }
    };
    let Some(link) = sent.link.upgrade() else { return ended.await };
    let answered = async {
        let mut reply = pin!(Arc::clone(&link).request(release, limit));
        let reply = tokio::select! {
            biased;
            reply = &mut reply => reply,
            () = until_silent(|| Some(link.replies()), SILENT_AFTER + link.round_trip() * 2) => {
                // Mark the connection as unresponsive, so that the next command reconnects. A
                // request that times out normally does this. But if callers always cancel their
                // requests before the timeout, only this cleanup notices the dead connection.
                link.suspect();
                reply.await
            }
        };
        match reply.and_then(|reply| reply.released()) {
            Ok(release) => Ok(Some(release)),
            // Redis rejected the release. Commands on one connection run in order, so the earlier
            // acquire attempt has already been processed and cannot arrive late. A TLS alert
            // instead of the reply proves no such thing, so its error is unresolved.
            Err(error) if error.kind().is_refusal() && !error.is_unresolved() => Ok(None),
            Err(error) => Err(order_is_lost(&error.to_string())),
        }
    };
    tokio::select! {
        biased;
        // `ended` fails if the connection was dropped with commands pending, so no reply will come.
        // `Ok` is ignored on purpose: the connection was drained (`Order::Settled`), so `answered`
        // will still report the outcome of the release.
        Err(error) = ended => Err(error),
        answered = answered => answered,
    }
}

/// The error for a cleanup that cannot make sure that its release runs after the attempt. The
/// contract of `LockStore::clean_up` requires the error kind `Connect` in this case.
fn order_is_lost(cause: &str) -> StoreError {
    StoreError::new(
        StoreErrorKind::Connect,
        format!("an earlier command to acquire the lock may still reach Redis: {cause}"),
    )
}
