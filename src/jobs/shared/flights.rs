//! Coordinates callers in this process that are waiting for the same missing cache value.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use crate::clock::Moment;
use crate::key::LockKey;
use crate::lock::Locker;

/// The maximum number of callers waiting for one key. This bounds the burst of cache reads when the
/// value becomes available and they all wake up.
const MAX_OF_KEY: usize = 10_000;
/// A soft limit on waiting callers across all keys, to bound memory use. The first caller for a key
/// is accepted even beyond this limit, so that a few hot keys cannot starve the others.
const MAX_OF_ALL: usize = 50_000;
/// How often a waiting caller checks whether the store is down, and whether it can take over an
/// expired `FillTurn` from another caller.
const READ_EVERY: Duration = Duration::from_millis(250);
/// How long a `FillTurn` stays valid. Only the caller that has the turn may try to acquire the
/// lock. The expiry lets the next caller take over if the holder's future stops being polled.
const TURN_LENGTH: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(crate) struct Flights(Mutex<State>);

#[derive(Default)]
struct State {
    flights: HashMap<LockKey, Joined>,
    callers: usize,
}

#[derive(Default)]
struct Joined {
    flight: Arc<Flight>,
    callers: usize,
}

#[derive(Default)]
struct Flight {
    /// When the current turn to fill the cache expires, or `None` if no caller has the turn.
    turn: Mutex<Option<Moment>>,
    turn_ended: Notify,
    /// When a caller last knew that a fill was running.
    fill_seen_at: Mutex<Option<Moment>>,
    fills: watch::Sender<Filled>,
}

/// The reason why callers waiting for a cache value should check the cache again.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Filled {
    /// Another caller in this process found the value in the cache.
    Found,
    /// A caller in this process computed the missing value, which should now be cached.
    Here,
    /// The value may be cached by now. A local caller saw that the lock for computing the value may
    /// be free again, but does not know whether the computation succeeded.
    #[default]
    Perhaps,
}

/// A caller's turn to try to acquire the lock for computing a missing cache value. Among the local
/// callers waiting for the same value, only one has the turn at a time. The turn passes to
/// the next caller when it is dropped or expires.
///
/// The turn only reduces load: the distributed lock is what prevents duplicate computation. A
/// mutex with a timeout would not work here, because if its owner went unpolled, all callers would time
/// out together and hit the store simultaneously.
pub(crate) struct FillTurn<'a> {
    flight: &'a Flight,
    pub(crate) expires: Moment,
}

/// Why a caller stopped waiting for the turn to fill the cache after a miss.
pub(crate) enum Woken<'a> {
    Turn(FillTurn<'a>),
    Filled(Filled),
    Outage,
}

/// A caller's membership in a *flight*: the group of callers waiting for the same cache value. The
/// caller leaves the group when this handle is dropped.
pub(crate) struct Caller<'a> {
    flights: &'a Flights,
    key: LockKey,
    flight: Arc<Flight>,
}

impl Flights {
    /// Registers a caller as waiting for the value of `key`. Returns `None` if too many callers are
    /// already waiting.
    pub(crate) fn join(&self, key: LockKey) -> Option<Caller<'_>> {
        let State { flights, callers } = &mut *self.0.lock();
        let joined = flights.entry(key.clone()).or_default();
        if joined.callers >= MAX_OF_KEY || (joined.callers > 0 && *callers >= MAX_OF_ALL) {
            return None;
        }
        joined.callers += 1;
        *callers += 1;
        Some(Caller { flights: self, key, flight: Arc::clone(&joined.flight) })
    }
}

impl Caller<'_> {
    /// Waits for the turn that allows this caller to try to acquire the lock. Callers are served
    /// in arrival order. Returns early if the value may now be cached, or if the store is down.
    ///
    /// Set `has_waited` if the caller was woken before and still got a cache miss. The caller is
    /// then told to re-read the cache only once another caller has found the value there
    /// (`Filled::Found`). This keeps each failed computation from making all callers re-read.
    pub(crate) async fn wait(&self, locker: &Locker, has_waited: bool) -> Woken<'_> {
        let mut fills = self.flight.fills.subscribe();
        let announced = async {
            while fills.changed().await.is_ok() && has_waited && *fills.borrow() != Filled::Found {}
            *fills.borrow()
        };
        let turn = async {
            let mut returned = pin!(self.flight.turn_ended.notified());
            loop {
                // Register for the notification before checking the turn, so that the wakeup is
                // not lost if the turn ends right after the check.
                returned.as_mut().enable();
                if let Some(turn) = self.flight.take_turn(locker.now()) {
                    return Woken::Turn(turn);
                }
                if locker.is_store_down() {
                    return Woken::Outage;
                }
                tokio::select! {
                    () = &mut returned => returned.set(self.flight.turn_ended.notified()),
                    () = sleep(READ_EVERY) => {}
                }
            }
        };
        tokio::select! {
            biased;
            filled = announced => Woken::Filled(filled),
            woken = turn => woken,
        }
    }

    /// Notes that the lock was held at `now`.
    pub(crate) fn saw_fill(&self, now: Moment) {
        *self.flight.fill_seen_at.lock() = Some(now);
    }

    /// By when a caller will have looked at the lock again, if one has seen a fill.
    pub(crate) fn next_look(&self) -> Option<Moment> {
        self.flight.fill_seen_at.lock().map(|at| at + TURN_LENGTH)
    }

    /// Wakes the callers waiting for this value so that they re-read the cache. A caller that
    /// already got a cache miss after an earlier wakeup responds only to `Filled::Found`.
    pub(crate) fn announce(&self, filled: Filled) {
        self.flight.fills.send_replace(filled);
    }
}

impl Flight {
    fn take_turn(&self, now: Moment) -> Option<FillTurn<'_>> {
        let mut turn = self.turn.lock();
        turn.is_none_or(|expires| now >= expires)
            .then(|| FillTurn { flight: self, expires: *turn.insert(now + TURN_LENGTH) })
    }
}

impl Drop for FillTurn<'_> {
    fn drop(&mut self) {
        // Clear the entry only if it is still ours. If our turn expired, the entry may now belong
        // to another caller.
        self.flight.turn.lock().take_if(|expires| *expires == self.expires);
        self.flight.turn_ended.notify_one();
    }
}

impl Drop for Caller<'_> {
    fn drop(&mut self) {
        let State { flights, callers } = &mut *self.flights.0.lock();
        *callers -= 1;
        match flights.get_mut(&self.key) {
            Some(joined) if joined.callers > 1 => joined.callers -= 1,
            _ => drop(flights.remove(&self.key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_flight_at_its_caller_limit_accepts_only_the_first_caller_of_a_new_key() {
        let flights = Flights::default();
        let join =
            |number: usize| flights.join(LockKey::without_escaping(number.to_string()).expect("valid"));
        let callers: Vec<_> = (0..MAX_OF_ALL).map(|number| join(number % 10).expect("room")).collect();
        let first = join(10).expect("the first of its key");
        assert!(join(10).is_none());
        drop((callers, first));
        let state = flights.0.lock();
        assert_eq!((state.flights.len(), state.callers), (0, 0));
    }
}
