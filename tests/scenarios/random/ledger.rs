//! What the calls of a run do, and whether their tokens are stored while they work.
//!
//! Each call has an owner label of its own, such as `call-17`, so a token names its call.

use std::collections::HashSet;
use std::fmt::{Display, Write};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use test_support::doubles::key;
use test_support::eventually::secs;
use tokio::time::{Instant, sleep};
use tower_redis_lock::store::custom::Owned;
use tower_redis_lock::store::{LockStore, OwnerToken};
use tower_redis_lock::{HeldLock, LockKey};

/// The subject of the events that belong to no call.
pub(crate) const FAULT: &str = "fault";
/// How many faults a failure shows.
const SHOWN_FAULTS: usize = 12;

/// How long after a cut the test checks that the work's tokens are still stored. It then deletes them
/// in place of their expiry, which would block the few keys for the rest of the run.
const EXPIRY: Duration = Duration::from_millis(60);

/// What becomes of the locks if the work is dropped while it waits.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfDropped {
    Expire,
    Released,
}

/// Clones share their entries.
#[derive(Clone)]
pub(crate) struct Ledger<D> {
    /// Reaches the locks without meeting a fault.
    direct: D,
    seed: u64,
    start: Instant,
    entries: Arc<Mutex<Entries>>,
}

#[derive(Default)]
struct Entries {
    /// The time, the call or [`FAULT`], and what has happened.
    events: Vec<(Duration, String, String)>,
    /// The places on which a call works.
    running: Vec<(LockKey, String)>,
    /// The places from which the test has deleted the token of a call.
    deleted: HashSet<(LockKey, String)>,
    /// The calls whose work was cut.
    cut: HashSet<String>,
    runs: usize,
    /// The first one, with its trace. Work runs in tasks whose panic would not fail the test.
    failure: Option<String>,
}

/// Work on some places. It ends when this is dropped.
struct Visit<D: LockStore + Clone> {
    ledger: Ledger<D>,
    call: String,
    places: Vec<LockKey>,
    _locks: Vec<HeldLock>,
    /// `None` once the work has finished.
    if_dropped: Option<IfDropped>,
}

/// All places of the keys of a run, as they are stored.
fn places() -> Vec<LockKey> {
    let names = ["p:a", "p:place:2:{p:a}", "p:place:3:{p:a}", "p:b", "p:place:2:{p:b}", "p:place:3:{p:b}"];
    names.map(key).to_vec()
}

/// The locks that a call holds while it collects several places of a semaphore. No work runs on a
/// gate, but a late attempt can store its token there, as in a place.
fn gates() -> [LockKey; 2] {
    ["p:place:0:{p:a}", "p:place:0:{p:b}"].map(key)
}

/// The call that has made the token.
pub(crate) fn call_of(token: &OwnerToken) -> String {
    token.label().and_then(|label| label.rsplit('/').next()).expect("the label of a call").to_owned()
}

impl<D: LockStore + Clone> Ledger<D> {
    pub(crate) fn new(direct: D, seed: u64) -> Self {
        Self { direct, seed, start: Instant::now(), entries: Arc::default() }
    }

    pub(crate) fn note(&self, subject: &str, event: impl Display) {
        self.entries.lock().events.push((self.start.elapsed(), subject.to_owned(), event.to_string()));
    }

    /// Notes a failure, with the events of `call` and the first faults since its start.
    fn fail(&self, call: &str, what: impl Display) {
        let entries = &mut *self.entries.lock();
        let mut text = format!("seed {}, at {:.0?}: {call} {what}\n", self.seed, self.start.elapsed());
        let mut faults = 0;
        for (at, subject, event) in entries.events.iter().skip_while(|(_, subject, _)| subject != call) {
            faults += usize::from(subject == FAULT);
            if subject == call || subject == FAULT && faults <= SHOWN_FAULTS {
                writeln!(text, "{:>6} ms  {subject}: {event}", at.as_millis()).unwrap();
            }
        }
        entries.failure.get_or_insert(text);
    }

    async fn token_in(&self, place: &LockKey) -> Option<OwnerToken> {
        self.direct.holder(place, secs(10)).await.unwrap()?.token().cloned()
    }

    /// The work of each call. Checks at its start and its end that the tokens of `locks` are stored.
    pub(crate) async fn work(
        self,
        call: String,
        locks: Vec<HeldLock>,
        time: Duration,
        if_dropped: IfDropped,
    ) {
        let mut visit = Visit::begin(self, call, locks, if_dropped);
        visit.check_tokens().await;
        sleep(time).await;
        visit.check_tokens().await;
        visit.if_dropped = None;
    }

    async fn expire(self, call: String, places: Vec<LockKey>) {
        sleep(EXPIRY).await;
        for place in &places {
            match self.token_in(place).await.filter(|token| call_of(token) == call) {
                Some(token) => self.delete(place, &token).await,
                None if !self.was_deleted(place, &call) => {
                    self.fail(&call, format_args!("was cut, but its token is gone from {place:?}"));
                }
                None => {}
            }
        }
    }

    /// Deletes the token of a random place, as a failover or an operator does.
    pub(crate) async fn delete_a_token(&self, random: &mut fastrand::Rng) {
        let place = random.choice(places()).unwrap();
        let Some(token) = self.token_in(&place).await else { return };
        self.delete(&place, &token).await;
    }

    async fn delete(&self, place: &LockKey, token: &OwnerToken) {
        self.note(&call_of(token), format_args!("the test deletes its token from {place:?}"));
        self.entries.lock().deleted.insert((place.clone(), call_of(token)));
        self.direct.release(Owned::new(place, token, secs(10))).await.unwrap();
    }

    pub(crate) fn deletions(&self) -> usize {
        self.entries.lock().deleted.len()
    }

    pub(crate) fn runs(&self) -> usize {
        self.entries.lock().runs
    }

    /// Panics if a token was missing under running work, or if one is still stored after `bound`.
    pub(crate) async fn check(&self, bound: Duration) {
        let end = Instant::now() + bound;
        while let Some((place, token)) = self.any_token().await {
            // Nothing removes what a late attempt of a cut call stores, so that token expires too.
            if self.entries.lock().cut.contains(&call_of(&token)) {
                self.delete(&place, &token).await;
            } else if Instant::now() >= end {
                self.fail(&call_of(&token), format_args!("holds {place:?} {bound:?} after the last fault"));
                break;
            }
            sleep(bound / 100).await;
        }
        if let Some(failure) = self.entries.lock().failure.take() {
            panic!("{failure}");
        }
    }

    async fn any_token(&self) -> Option<(LockKey, OwnerToken)> {
        for place in places().into_iter().chain(gates()) {
            if let Some(token) = self.token_in(&place).await {
                return Some((place, token));
            }
        }
        None
    }

    fn was_deleted(&self, place: &LockKey, call: &str) -> bool {
        self.entries.lock().deleted.contains(&(place.clone(), call.to_owned()))
    }
}

impl<D: LockStore + Clone> Visit<D> {
    fn begin(ledger: Ledger<D>, call: String, locks: Vec<HeldLock>, if_dropped: IfDropped) -> Self {
        let places: Vec<_> = locks.iter().map(|lock| lock.key().clone()).collect();
        ledger.note(&call, format_args!("work starts on {places:?}"));
        // Work that is dropped does not reach its second check, so an overlap is checked as well.
        let running = ledger.entries.lock().running.clone();
        for (place, other) in running.iter().filter(|(place, _)| places.contains(place)) {
            if !ledger.was_deleted(place, other) && !ledger.was_deleted(place, &call) {
                ledger.fail(other, format_args!("still works on {place:?} when {call} starts"));
            }
        }
        let mut entries = ledger.entries.lock();
        entries.running.extend(places.iter().map(|place| (place.clone(), call.clone())));
        entries.runs += 1;
        drop(entries);
        Self { ledger, call, places, _locks: locks, if_dropped: Some(if_dropped) }
    }

    async fn check_tokens(&self) {
        let Self { ledger, call, places, .. } = self;
        for place in places {
            let holder = ledger.token_in(place).await.as_ref().map(call_of);
            if holder.as_ref() != Some(call) && !ledger.was_deleted(place, call) {
                ledger.fail(call, format_args!("works on {place:?}, whose holder is {holder:?}"));
            }
        }
    }
}

impl<D: LockStore + Clone> Drop for Visit<D> {
    fn drop(&mut self) {
        self.ledger.note(&self.call, "work ends");
        self.ledger.entries.lock().running.retain(|(_place, call)| *call != self.call);
        if self.if_dropped == Some(IfDropped::Expire) {
            self.ledger.note(&self.call, "was cut");
            self.ledger.entries.lock().cut.insert(self.call.clone());
            tokio::spawn(self.ledger.clone().expire(self.call.clone(), self.places.clone()));
        }
    }
}
