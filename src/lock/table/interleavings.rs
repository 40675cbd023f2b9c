//! The table under many interleavings of threads, chosen by shuttle.
//!
//! The store is a model: one cell that contains a token or nothing. Time stands still, so a claim
//! that is not woken waits forever, which shuttle reports as a deadlock.

use shuttle::future::block_on;
use shuttle::rand::{Rng, thread_rng};
use shuttle::thread;

use super::*;
use crate::lock::keeper::Observer;
use crate::store::{Holder, Owned, Ownership};

const ITERATIONS: usize = 3_000;
const NOW: Moment = Moment(1);

struct Model {
    table: Table,
    /// Who holds the lock in the store.
    store: Mutex<Option<OwnerToken>>,
    turns: Mutex<usize>,
}

/// The table never looks at a holder.
enum NoHolder {}

impl Observer for NoHolder {
    fn owned(&self) -> Owned<'_> {
        match *self {}
    }

    fn is_interested(&self) -> bool {
        match *self {}
    }

    fn found(&self, _: Ownership) {}
}

impl LocalHolder for NoHolder {
    fn holder(&self) -> Holder {
        match *self {}
    }

    fn snapshot(&self) -> Option<HeldSnapshot> {
        None
    }
}

fn chance(probability: f64) -> bool {
    thread_rng().gen_bool(probability)
}

impl Model {
    /// What a claim does when it ends, with its clean-up.
    fn depart(&self, ticket: &Ticket, token: &OwnerToken, departure: Departure) {
        let left = self.table.depart(ticket, departure, NOW);
        assert!(left.orphan.is_none(), "each hand-over was reported");
        if (departure.needs_clean_up || left.was_handed_over) && !left.is_orphan {
            thread::yield_now();
            let was_removed = self.store.lock().take_if(|holder| holder == token).is_some();
            self.table.depart(ticket, Departure { was_removed, ..Departure::default() }, NOW);
        }
    }

    fn request(&self) {
        let (token, waits, hour) = (OwnerToken::random(), chance(0.8), Duration::from_secs(3600));
        let request = Request {
            lock: "model",
            since: NOW,
            give_up: if waits { NOW + hour } else { NOW },
            unless_held: false,
            ttl: hour,
            command_timeout: hour,
            max_waiters: 100,
        };
        let (ticket, mut next) = self.table.enter(LockKey::new("k").expect("valid"), &token, request, NOW);
        let mut departure = Departure::default();
        loop {
            match next.step {
                Step::Ask => {
                    let holder = self.store.lock().get_or_insert(token.clone()).clone();
                    if holder == token {
                        break;
                    }
                    let error = AcquireError::Contended(Holder::new(holder, None));
                    next = self.table.refused(&ticket, error, !waits, NOW);
                    continue;
                }
                Step::Take(Handed::Yes(_)) => break,
                Step::Take(_) => departure.needs_clean_up = true,
                Step::Wait(..) if chance(0.2) => {
                    thread::yield_now();
                    return self.depart(&ticket, &token, departure);
                }
                // Each holder is a claim of this table, so no wait needs a timer.
                Step::Wait(woken, ..) => block_on(woken.notified()),
                Step::Refuse(_) | Step::RefuseFor(_) => return self.depart(&ticket, &token, departure),
            }
            next = self.table.step(&ticket, NOW);
        }
        self.table.hold(&ticket, Weak::<NoHolder>::new(), None, (NOW, NOW));
        *self.turns.lock() += 1;
        self.release(&ticket, &token);
    }

    fn release(&self, ticket: &Ticket, token: &OwnerToken) {
        if chance(0.5) {
            self.table.go_on(ticket, NOW);
        }
        let next = self.table.release(ticket, true, NOW).1.map(|next| next.token);
        let (is_executed, is_answered) = (chance(0.8), chance(0.7));
        let mut store = self.store.lock();
        assert_eq!(store.as_ref(), Some(token), "the holder in the store");
        if is_executed || is_answered {
            *store = next.filter(|_| is_executed);
        }
        drop(store);
        let handed = match (is_answered, is_executed) {
            (false, _) => Handed::Maybe,
            (true, true) => Handed::Yes(NOW),
            (true, false) => Handed::No,
        };
        if let Some(orphan) = self.table.handed_over(ticket, handed, NOW) {
            self.depart(&ticket.of(&orphan), &orphan.token, Departure::default());
        }
        let departure =
            Departure { needs_clean_up: !is_answered, was_removed: is_answered, ..Departure::default() };
        self.depart(ticket, token, departure);
    }
}

fn check(requests: usize) {
    let table = Table::new((u32::MAX, Duration::MAX));
    let model = Arc::new(Model { table, store: Mutex::new(None), turns: Mutex::new(0) });
    let threads: Vec<_> = (0..requests)
        .map(|_| {
            let model = Arc::clone(&model);
            thread::spawn(move || model.request())
        })
        .collect();
    for thread in threads {
        thread.join().expect("no request fails");
    }
    assert!(model.store.lock().is_none(), "the lock is free in the end");
    let state = model.table.state.lock();
    assert!(state.counts.waiters == 0 && state.entries.is_empty(), "no claim is left");
    drop(state);
    assert!(*model.turns.lock() >= 1);
}

#[test]
fn each_request_holds_the_lock_alone_and_nothing_is_left_with_random_schedules() {
    shuttle::check_random(|| check(5), ITERATIONS);
}

#[test]
fn each_request_holds_the_lock_alone_and_nothing_is_left_with_few_preemptions() {
    shuttle::check_pct(|| check(4), ITERATIONS, 3);
}
