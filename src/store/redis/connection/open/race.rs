//! Runs several handshakes for one connection, and uses the first that succeeds.
//!
//! After a failover, a holder has to reach the new master about as soon as any other process, which
//! could take its locks there. A handshake that began before the failover may hang on the old
//! master, and TCP retransmits with exponential backoff. New handshakes therefore keep starting.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{Fuse, FusedFuture, select_all};
use tokio::time::sleep;

use crate::store::{StoreError, StoreErrorKind};

/// The interval at which extra handshakes start.
///
/// If the store has never connected, the interval doubles each time, up to `LAST_PAUSE`. Once it
/// has connected, the interval is at least twice the duration of its fastest handshake.
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const LAST_PAUSE: Duration = Duration::from_secs(1);
/// How many extra handshakes run alongside the first. The documentation of `RedisStore` states the
/// resulting number of connections.
const SLOTS: usize = 4;
/// How long no handshake starts after a server reported its connection limit. A new handshake could
/// cancel the one that has the last free connection, so this is as long as any slot keeps one.
const PAUSE_WHEN_FULL: Duration = Duration::from_secs(2);

/// The slot for the extra handshake with this `number`, which counts from 1. The handshake that is
/// in that slot is cancelled.
///
/// The slots take turns as 0, 1, 0, 2, 0, 1, 0, 3, so they keep a handshake for 0.5, 1, 2 and 2 s.
/// If a new master needs less than 2 s, the wait for a handshake that is kept long enough is at
/// most as long as that handshake, or 250 ms. With a single slot, each handshake of over 250 ms
/// would be cancelled.
fn slot(number: u32) -> usize {
    (number.trailing_zeros() as usize).min(SLOTS - 1)
}

/// Whether this handshake is the first in an additional slot, and so needs one more socket.
fn adds_slot(number: u32) -> bool {
    number.is_power_of_two() && (1..SLOTS).contains(&(number.ilog2() as usize))
}

/// Calls `start` with 0, 1, 2 and so on, until one of these handshakes succeeds or fails, and then
/// cancels the others. Handshake 0 is not replaced, so it can be as slow as the caller's timeout
/// allows. `usual` returns `Connector::usual_handshake`.
pub(super) async fn race<T, F: Future<Output = Result<T, StoreError>>>(
    start: impl Fn(u32) -> F,
    usual: impl Fn() -> Duration,
) -> Result<T, StoreError> {
    let start = |number| start(number).map(move |result| (number, result)).fuse();
    let empty_slots = || [(); SLOTS].map(|()| Box::pin(Fuse::terminated()));
    let mut first = pin!(start(0));
    let mut extras = empty_slots();
    let mut has_room_for_slots = true;
    let mut started = 0;
    let mut pause = FIRST_PAUSE;
    let mut next_start = pin!(sleep(pause.max(usual())));
    loop {
        let (number, result) = tokio::select! {
            biased;
            ended = &mut first => ended,
            ended = select_all(&mut extras).map(|(ended, ..)| ended) => ended,
            () = &mut next_start => {
                started += 1;
                let slot = if has_room_for_slots { slot(started) } else { 0 };
                extras[slot].set(start(started));
                if usual().is_zero() {
                    pause = (pause * 2).min(LAST_PAUSE);
                }
                next_start.set(sleep(pause.max(usual())));
                continue;
            }
        };
        let has_first = !first.is_terminated();
        let has_extra = extras.iter().any(|extra| !extra.is_terminated());
        // A full TLS server or proxy closes the connection without a message, so any refusal of an
        // extra handshake may be due to the other extra ones.
        let may_be_crowded = has_first
            && has_extra
            && result.as_ref().is_err_and(|error| error.kind() == StoreErrorKind::Connect);
        match result {
            // There is no room for more slots. Free the connections that they use, because those
            // may count against the limit of a proxy in front of a fast new master.
            Err(_) if may_be_crowded && adds_slot(number) => {
                has_room_for_slots = false;
                extras = empty_slots();
            }
            // One of our other handshakes may have taken the server's last free connection, so wait
            // for them. Do not wait forever: they may all hang on the old master.
            Err(error) if is_full(&error) && (has_first || has_extra) => {
                next_start.set(sleep(PAUSE_WHEN_FULL.max(usual())));
            }
            // Giving up would cancel a slow handshake that can still succeed. If the server refuses
            // every connection, the slots empty, and the last refusal is returned.
            Err(_) if may_be_crowded => {}
            result => return result,
        }
    }
}

pub(super) fn is_full(error: &StoreError) -> bool {
    error.to_string().contains("max number of clients")
}

#[cfg(test)]
mod tests;
