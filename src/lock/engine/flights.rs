//! The callers of this process that wait for the same value of a cache.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, MutexGuard, watch};

use crate::key::LockKey;

/// Most callers for one key.
const MAX_OF_KEY: usize = 10_000;
/// From this number of callers for all keys, only the first one for each key is accepted.
const MAX_OF_ALL: usize = 50_000;

#[derive(Default)]
pub(crate) struct Flights(Mutex<State>);

#[derive(Default)]
struct State {
    /// Each flight with the number of its callers.
    flights: HashMap<LockKey, (Arc<Flight>, usize)>,
    callers: usize,
}

#[derive(Default)]
struct Flight {
    turn: AsyncMutex<()>,
    fills: watch::Sender<Filled>,
}

/// Why the value may be in the cache now.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Filled {
    /// A caller of this process has found it there.
    Found,
    /// A fill of this process has succeeded.
    Here,
    /// The lock was held, and may be free now.
    #[default]
    Perhaps,
}

/// Its owner is the one caller of a flight that uses the store. Dropped, it goes to the next one.
pub(crate) type Turn<'a> = MutexGuard<'a, ()>;

/// Counts as a caller of a flight until it is dropped.
pub(crate) struct Caller<'a> {
    flights: &'a Flights,
    key: LockKey,
    flight: Arc<Flight>,
}

impl Flights {
    /// `None` if too many callers wait.
    pub(crate) fn join(&self, key: LockKey) -> Option<Caller<'_>> {
        let State { flights, callers } = &mut *self.0.lock();
        let (flight, of_key) = flights.entry(key.clone()).or_default();
        if *of_key >= MAX_OF_KEY || (*of_key > 0 && *callers >= MAX_OF_ALL) {
            return None;
        }
        *of_key += 1;
        *callers += 1;
        Some(Caller { flights: self, key, flight: Arc::clone(flight) })
    }
}

impl Caller<'_> {
    /// Waits for the turn, in order of arrival, unless a fill is announced first. Cancel safe.
    ///
    /// A caller that `has_waited` and missed again waits until the value is found. Otherwise each
    /// fill that leaves no value would cause a look-up of every caller.
    pub(crate) async fn turn(&self, has_waited: bool) -> Result<Turn<'_>, Filled> {
        let mut fills = self.flight.fills.subscribe();
        let announced = async {
            while fills.changed().await.is_ok() && has_waited && *fills.borrow() != Filled::Found {}
            *fills.borrow()
        };
        tokio::select! {
            biased;
            filled = announced => Err(filled),
            turn = self.flight.turn.lock() => Ok(turn),
        }
    }

    /// Wakes all callers that wait for the turn.
    pub(crate) fn announce(&self, filled: Filled) {
        self.flight.fills.send_replace(filled);
    }
}

impl Drop for Caller<'_> {
    fn drop(&mut self) {
        let State { flights, callers } = &mut *self.flights.0.lock();
        *callers -= 1;
        match flights.get_mut(&self.key) {
            Some((_, of_key @ 2..)) => *of_key -= 1,
            _ => drop(flights.remove(&self.key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_process_accepts_only_the_first_caller_of_a_key_and_keeps_nothing() {
        let flights = Flights::default();
        let join = |number: usize| flights.join(LockKey::new(number.to_string()).expect("valid"));
        let callers: Vec<_> = (0..MAX_OF_ALL).map(|number| join(number % 10).expect("room")).collect();
        let first = join(10).expect("the first of its key");
        assert!(join(10).is_none());
        drop((callers, first));
        let state = flights.0.lock();
        assert_eq!((state.flights.len(), state.callers), (0, 0));
    }
}
