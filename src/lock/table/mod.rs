//! Which tokens of this process are on a key, and which of them may ask the store next.
//!
//! Each whole key has one entry with its claims, in order of arrival. A claim is a token in one
//! phase. Its *line* is what it wants: one place, as a key without a limit does, or any place
//! within a limit. The table sends nothing and waits for nothing, so it is tested without a store.
//!
//! ```text
//!            ┌─► Receiving ─┐                   ┌─► Lost ──────┐
//!            │              ▼                   │              ▼
//! enter ─► Waiting ─────► Asking ─────► Holding ┴─► Releasing ─► Leaving
//!                           └────────────────────────────────────▲
//! ```
//!
//! A claim can be removed in any phase in which the store is known not to have its token.
//!
//! # Rules
//!
//! 1. **The first waiter of a line asks** when no other claim of that line asks or, without a
//!    limit, holds the lock or sends its first release. So waiting costs no command, and the lock
//!    can be handed over. A claim that is overdue does not count: an application can stop polling
//!    a future without dropping it.
//! 2. **A request that is out of time asks beside the others,** unless the lock is known to be held.
//! 3. **No client is refused because of its own last request.** If a token whose request has gone
//!    on may explain a refusal, the claim waits for its removal, for up to three `command_timeout`s.
//!    A token that turns out not to have been stored explains nothing. See [`step`].
//! 4. **Each change ends in `Entry::advance`,** which alone picks the next claim to ask.
//! 5. **One [`Claim`](super::claim::Claim) owns each record,** and removes it.
//!
//! None of this decides who holds a lock: only the store does. A mistake here costs order or time.
//!
//! # The mutex protects data only
//!
//! While it is held, no `Weak` is upgraded, no task is woken and no error of a store is dropped.
//! Each of them can run other code, which can drop a guard and so come back to the table.

mod entry;
mod fairness;
#[cfg(tower_lock_shuttle)]
#[cfg(test)]
mod interleavings;
mod key;
mod record;
mod snapshot;
mod step;
#[cfg(not(tower_lock_shuttle))]
#[cfg(test)]
mod tests;

use std::collections::HashMap;
use std::hash::BuildHasherDefault;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::Notify;

use self::entry::Entry;
pub(crate) use self::entry::{Departure, Left, Successor};
use self::fairness::Recent;
use self::key::{KnownHash, TableKey};
pub(crate) use self::record::{Handed, HeldSnapshot, LocalHolder, Request};
use self::record::{Line, Record};
pub(crate) use self::snapshot::WaitingSnapshot;
pub(crate) use self::step::{Next, Step, Wait};
use crate::clock::Moment;
use crate::error::AcquireError;
use crate::key::LockKey;
use crate::lock::keeper::WakeUps;
use crate::store::OwnerToken;
use crate::store::queue::Turn;
use crate::sync::Mutex;

pub(crate) struct Table {
    state: Mutex<State>,
    /// For how many hand-overs, and for how long, this process may keep a lock from others.
    turn_limit: (u32, Duration),
}

#[derive(Default)]
struct State {
    /// Boxed, because a map is up to half empty.
    entries: HashMap<TableKey, Box<Entry>, BuildHasherDefault<KnownHash>>,
    recent: Recent,
    counts: Counts,
}

#[derive(Default)]
struct Counts {
    /// Numbers the arrivals and departures of all claims, which so have an order.
    events: u64,
    /// Claims that were admitted as waiters and have not ended their acquisition.
    waiters: usize,
}

/// Identifies the record of a claim.
#[derive(Clone, Debug)]
pub(crate) struct Ticket {
    key: TableKey,
    id: u64,
}

/// What a change of an entry needs, and what it leaves to do after the mutex is unlocked.
struct Change<'a> {
    now: Moment,
    counts: &'a mut Counts,
    turn_limit: (u32, Duration),
    after: &'a mut After,
}

/// Empty for a free lock, so it is made on demand.
#[derive(Default)]
struct After(Option<Box<Deferred>>);

#[derive(Default)]
struct Deferred {
    to_wake: Vec<Arc<Notify>>,
    to_drop: Vec<AcquireError>,
}

impl Drop for Deferred {
    fn drop(&mut self) {
        self.to_wake.iter().for_each(|task| task.notify_one());
    }
}

impl Change<'_> {
    fn deferred(&mut self) -> &mut Deferred {
        self.after.0.get_or_insert_default()
    }
}

impl Counts {
    fn next_event(&mut self) -> u64 {
        self.events += 1;
        self.events
    }
}

impl Ticket {
    /// The key that the claim wants, or the place that it holds.
    pub(crate) fn key(&self) -> &LockKey {
        &self.key.key
    }

    /// The store has given the claim this place of its key.
    pub(crate) fn took(&mut self, place: LockKey) {
        self.key.key = place;
    }

    /// The ticket of the claim that the lock of this one is handed over to.
    pub(crate) fn of(&self, successor: &Successor) -> Self {
        Self { key: self.key.clone(), id: successor.id }
    }
}

impl Table {
    pub(crate) fn new(turn_limit: (u32, Duration)) -> Self {
        Self { state: Mutex::default(), turn_limit }
    }

    /// Adds a claim, and returns its first step.
    pub(crate) fn enter(
        &self,
        key: LockKey,
        token: &OwnerToken,
        request: Request,
        now: Moment,
    ) -> (Ticket, Next) {
        let (key, mut after) = (TableKey::new(key), After::default());
        let mut record = Record::new(Line::of(&key.key), token.clone(), request);
        let (id, next) = {
            let State { entries, recent, counts } = &mut *self.state.lock();
            let entry =
                entries.entry(key.clone()).or_insert_with(|| Box::new(Entry::new(recent.get(key.hash))));
            record.id = counts.next_event();
            let (id, index) = (record.id, entry.push(record));
            (
                id,
                entry
                    .step(index, &mut Change { now, counts, turn_limit: self.turn_limit, after: &mut after }),
            )
        };
        (Ticket { key, id }, next)
    }

    /// What a claim does after it has waited.
    pub(crate) fn step(&self, ticket: &Ticket, now: Moment) -> Next {
        self.change(ticket, now, Entry::step).unwrap_or_default()
    }

    /// What a claim does after the store has refused it. With `is_last`, it asks again only by rule 3.
    pub(crate) fn refused(&self, ticket: &Ticket, error: AcquireError, is_last: bool, now: Moment) -> Next {
        let refused =
            |entry: &mut Entry, index, change: &mut Change<'_>| entry.refused(index, error, is_last, change);
        self.change(ticket, now, refused).unwrap_or_default()
    }

    /// A command that was `sent` has given the claim the lock. The next claim of its line that asks
    /// gets `wake_ups`, and so need not watch all places again.
    pub(crate) fn hold(
        &self,
        ticket: &Ticket,
        holder: Weak<dyn LocalHolder>,
        wake_ups: Option<WakeUps>,
        (sent, now): (Moment, Moment),
    ) {
        let place = ticket.key().place_number();
        self.change(ticket, now, |entry, index, change| {
            entry.hold(index, place, holder, wake_ups, sent, change)
        });
    }

    /// The lock is lost. Its token may stay in the store until the work has ended.
    pub(crate) fn lose(&self, ticket: &Ticket, now: Moment) {
        self.change(ticket, now, Entry::lose);
    }

    /// The holder has gone on, and does not wait for its release.
    pub(crate) fn go_on(&self, ticket: &Ticket, now: Moment) {
        self.change(ticket, now, Entry::go_on);
    }

    /// The release is about to be sent. Returns its turn in a queue, and the claim to which it must hand the lock over.
    pub(crate) fn release(
        &self,
        ticket: &Ticket,
        may_hand_over: bool,
        now: Moment,
    ) -> (Turn, Option<Box<Successor>>) {
        self.change(ticket, now, |entry, index, change| entry.release(index, may_hand_over, change))
            .unwrap_or((Turn::CLEAN_UP, None))
    }

    /// Tells the successor of a claim what became of the hand-over. Returns the successor if its
    /// request has left: the caller owns that claim now.
    pub(crate) fn handed_over(&self, ticket: &Ticket, handed: Handed, now: Moment) -> Option<Successor> {
        self.change(ticket, now, |entry, index, change| entry.handed_over(index, handed, change))?
    }

    /// Removes a claim, or keeps it as `Leaving` while a clean-up removes its token.
    pub(crate) fn depart(&self, ticket: &Ticket, departure: Departure, now: Moment) -> Left {
        self.change(ticket, now, |entry, index, change| entry.depart(index, departure, change))
            .unwrap_or_default()
    }

    /// `None` if the claim was removed before, by another sender of its release.
    fn change<T>(
        &self,
        ticket: &Ticket,
        now: Moment,
        apply: impl FnOnce(&mut Entry, usize, &mut Change<'_>) -> T,
    ) -> Option<T> {
        // Declared first, so that it is dropped after the mutex is unlocked.
        let mut after = After::default();
        let State { entries, recent, counts } = &mut *self.state.lock();
        let entry = entries.get_mut(&ticket.key)?;
        let index = entry.index_of(ticket.id)?;
        let mut change = Change { now, counts, turn_limit: self.turn_limit, after: &mut after };
        let result = apply(entry, index, &mut change);
        entry.advance(&mut change);
        if entry.records.is_empty()
            && let Some(ended) = entries.remove(&ticket.key)
        {
            recent.keep(ticket.key.hash, ended.fairness, now);
        }
        Some(result)
    }
}
