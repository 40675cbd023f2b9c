//! Runs several handshakes for one connection, and uses the first that succeeds.
//!
//! After a failover, a holder has to reach the new master about as soon as any other process, which
//! could take its locks there. A handshake that began before the failover may hang on the old
//! master, and TCP retransmits with exponential backoff. New handshakes therefore keep starting, at
//! the times that [`Pace`] sets.

use std::pin::pin;
use std::sync::Arc;

use futures_util::future::FusedFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

use super::pace::{Conditions, Pace, Start};
use crate::clock::Moment;
use crate::store::redis::protocol::classify::is_full;
use crate::store::{StoreError, StoreErrorKind};

/// Starts handshakes until one of them succeeds or fails, and then cancels the others. The first
/// handshake is not replaced, so it can be as slow as the caller's timeout allows. `handshake` gets
/// the number of rounds that `pace` has granted since this call, which is 0 at first.
pub(super) async fn race<T, F: Future<Output = Result<T, StoreError>>>(
    handshake: impl Fn(usize) -> F,
    pace: &Arc<Pace>,
    conditions: impl Fn() -> Conditions,
) -> Result<T, StoreError> {
    let mut reconnect = pace.join();
    let first_began = reconnect.newest;
    let mut first = pin!(handshake(0).fuse());
    let mut extras = FuturesUnordered::new();
    loop {
        let (began, result) = tokio::select! {
            biased;
            result = &mut first => (first_began, result),
            Some(ended) = extras.next() => match ended {
                Some(ended) => ended,
                None => continue,
            },
            start = reconnect.next_start(&conditions) => {
                extras.push(until_cancelled(handshake(start.rounds), start));
                continue;
            }
        };
        let has_first = !first.is_terminated();
        // A full TLS server or proxy closes the connection without a message, so any refusal of an
        // extra handshake may be due to the other extra ones.
        let may_be_crowded = has_first
            && reconnect.sees_extra_handshakes()
            && result.as_ref().is_err_and(|error| error.kind() == StoreErrorKind::Connect);
        match result {
            Ok(connection) => {
                reconnect.succeeded(began);
                return Ok(connection);
            }
            // One of our other handshakes may have taken the server's last free connection, so wait
            // for them. Do not wait forever: they may all hang on the old master.
            Err(error) if is_full(&error) && (has_first || !extras.is_empty()) => {
                reconnect.server_is_full(conditions().usual_handshake);
            }
            // Giving up would cancel a slow handshake that can still succeed. If the server refuses
            // every connection, the slots empty, and the last refusal is returned.
            Err(_) if may_be_crowded => {}
            Err(error) => return Err(error),
        }
    }
}

/// Returns when the handshake began and its result, or `None` if it has lost its slot.
async fn until_cancelled<F: Future>(handshake: F, start: Start) -> Option<(Moment, F::Output)> {
    tokio::select! {
        biased;
        result = handshake => Some((start.began, result)),
        _ = start.cancelled => None,
    }
}

#[cfg(test)]
mod tests;
