//! The callers of this process that wait for the same value of a cache.

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use super::Engine;
use crate::clock::Moment;
use crate::key::LockKey;

/// Most callers for one key.
const MAX_OF_KEY: usize = 10_000;
/// From this number of callers for all keys, only the first one for each key is accepted.
const MAX_OF_ALL: usize = 50_000;
/// How often callers look at the turn and for an outage, and its owner shows that it is still polled.
const LOOK_EVERY: Duration = Duration::from_millis(250);
/// A turn that is not extended ends after this time.
const TURN: Duration = Duration::from_secs(1);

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
    /// The number of the last turn, and when it ends.
    turn: Mutex<(u64, Moment)>,
    turn_ended: Notify,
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
///
/// It only saves commands. So it is a lease and no mutex: a caller that is stuck loses it.
pub(crate) struct Turn<'a> {
    flight: &'a Flight,
    number: u64,
}

/// Why a caller has stopped waiting.
pub(crate) enum Woken<'a> {
    Turn(Turn<'a>),
    Filled(Filled),
    Outage,
}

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
    /// Waits for the turn, in order of arrival, unless a fill is announced or the store is down. Cancel safe.
    ///
    /// A caller that `has_waited` and missed again waits until the value is found. Otherwise each
    /// fill that leaves no value would cause a look-up of every caller.
    pub(crate) async fn turn(&self, engine: &Engine, has_waited: bool) -> Woken<'_> {
        let mut fills = self.flight.fills.subscribe();
        let announced = async {
            while fills.changed().await.is_ok() && has_waited && *fills.borrow() != Filled::Found {}
            *fills.borrow()
        };
        let turn = async {
            let mut ended = pin!(self.flight.turn_ended.notified());
            loop {
                ended.as_mut().enable();
                if let Some(turn) = self.flight.take_turn(engine.clock.now()) {
                    return Woken::Turn(turn);
                }
                if engine.is_down() {
                    return Woken::Outage;
                }
                tokio::select! {
                    () = &mut ended => ended.set(self.flight.turn_ended.notified()),
                    () = sleep(LOOK_EVERY) => {}
                }
            }
        };
        tokio::select! {
            biased;
            filled = announced => Woken::Filled(filled),
            woken = turn => woken,
        }
    }

    /// Wakes all callers that wait for the turn.
    pub(crate) fn announce(&self, filled: Filled) {
        self.flight.fills.send_replace(filled);
    }
}

impl Flight {
    fn take_turn(&self, now: Moment) -> Option<Turn<'_>> {
        let (number, end) = &mut *self.turn.lock();
        (now >= *end).then(|| {
            (*number, *end) = (*number + 1, now + TURN);
            Turn { flight: self, number: *number }
        })
    }
}

/// Keeps the turn, if there is one, while `work` is polled and `is_useful`.
pub(crate) async fn during<F: Future>(
    turn: Option<&Turn<'_>>,
    engine: &Engine,
    is_useful: impl Fn() -> bool,
    work: F,
) -> F::Output {
    let extend = async {
        if let Some(turn) = turn {
            while is_useful() {
                turn.ends_at(engine.clock.now() + TURN);
                sleep(LOOK_EVERY).await;
            }
            turn.ends_at(Moment(0));
        }
        pending::<Infallible>().await
    };
    tokio::select! {
        biased;
        output = work => output,
        never = extend => match never {},
    }
}

impl Turn<'_> {
    fn ends_at(&self, moment: Moment) {
        let (number, end) = &mut *self.flight.turn.lock();
        if *number == self.number {
            *end = moment;
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.ends_at(Moment(0));
        self.flight.turn_ended.notify_one();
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
