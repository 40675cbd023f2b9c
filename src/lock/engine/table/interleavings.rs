//! Tests the table under many thread interleavings, using the `shuttle` crate.
//!
//! The store is modelled as a single cell holding an optional token. The clock is frozen, so a
//! missed wakeup leaves a request waiting forever, which shuttle reports as a deadlock.

use std::time::Duration;

use shuttle::future::block_on;
use shuttle::rand::{Rng, thread_rng};
use shuttle::thread;
use tokio_util::task::TaskTracker;

use super::*;
use crate::store::{Holder, OwnerToken};

const ITERATIONS: usize = 3_000;
const NOW: Moment = Moment(1);

struct Model {
    table: Table,
    /// The token that holds the lock in the store.
    store: Mutex<Option<OwnerToken>>,
    holds: Mutex<usize>,
}

fn chance(probability: f64) -> bool {
    thread_rng().gen_bool(probability)
}

impl Model {
    /// Ends a claim and removes its token, as dropping a real `Claim` does.
    fn leave(&self, id: &ClaimId) {
        self.clean_up(self.table.end_claim(id, None, NOW));
    }

    fn clean_up(&self, follow_up: FollowUp) {
        let Some(Leftover { id, token_state, .. }) = follow_up.leftover else { return };
        thread::yield_now();
        self.store.lock().take_if(|holder| *holder == token_state.token);
        self.table.report(&id, Presence::Gone, NOW);
    }

    fn request(&self) {
        let (token, waits, hour) = (OwnerToken::random(), chance(0.8), Duration::from_hours(1));
        let options = AcquireOptions {
            lock: "model",
            arrived: NOW,
            restarts: 0,
            since: NOW,
            give_up_at: if waits { NOW + hour } else { NOW },
            if_held: IfHeld::Wait,
            if_down: IfDown::Fail,
            extra_tolerance: Duration::ZERO,
            ttl: hour,
            command_timeout: hour,
            max_waiters: 100,
            is_scheduled_job: false,
        };
        let token_state = TokenState::new(token.clone(), TaskTracker::new().token());
        let Entered { id, mut next, .. } =
            self.table.enter(LockKey::new("k").expect("valid"), Arc::clone(&token_state), &options, NOW);
        loop {
            match next.step {
                Step::Attempt => {
                    token_state.begin_attempt().expect("no claim is unpolled");
                    let holder = self.store.lock().get_or_insert(token.clone()).clone();
                    if holder == token {
                        token_state.end_attempt(AttemptEnd::Granted { until: NOW + hour });
                        break;
                    }
                    token_state.end_attempt(AttemptEnd::Refused { is_queued: false });
                    let error = AcquireError::Contended(Holder::new(holder, None));
                    next = self.table.refused(&id, Refusal { error, is_last: !waits }, NOW);
                    continue;
                }
                Step::Take { .. } => break,
                Step::Wait { .. } if chance(0.2) => {
                    thread::yield_now();
                    return self.leave(&id);
                }
                // Wait without a timeout. In this model, every holder uses the same table, so each
                // release must wake the next waiter.
                Step::Wait { woken, .. } => block_on(woken.notified()),
                Step::Refuse(_) | Step::RefuseFor(_) => return self.leave(&id),
                Step::Revoked => panic!("no claim is unpolled"),
            }
            next = self.table.step(&id, NOW);
        }
        assert!(self.table.hold(&id, Weak::<()>::new(), None, Grant { sent: NOW, answered: NOW }));
        *self.holds.lock() += 1;
        self.release(&id, &token_state);
    }

    fn release(&self, id: &ClaimId, token_state: &TokenState) {
        if chance(0.5) {
            self.table.request_ended(id, NOW);
        }
        let (_, receiver) = self.table.release(id, true, NOW);
        let (is_executed, is_answered) = (chance(0.8), chance(0.7));
        let mut store = self.store.lock();
        assert_eq!(store.as_ref(), Some(&token_state.token), "the holder in the store");
        if is_executed || is_answered {
            *store = receiver.as_ref().filter(|_| is_executed).map(|receiver| receiver.token.clone());
        }
        drop(store);
        let result = match (is_answered, is_executed) {
            (false, _) => Handover::Unanswered,
            (true, true) => Handover::Done { sent: NOW },
            (true, false) => Handover::Refused,
        };
        if let Some(receiver) = receiver {
            self.clean_up(self.table.handed_over(&receiver, result, NOW));
        }
        if is_answered {
            token_state.not_stored();
        }
        self.leave(id);
    }
}

fn check(requests: usize) {
    let table = Table::new(StreakLimit { holds: u32::MAX, time: Duration::MAX, is_queue_off: false });
    let model = Arc::new(Model { table, store: Mutex::new(None), holds: Mutex::new(0) });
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
    assert!(
        state.counts.acquiring + state.counts.waiters == 0 && state.queues.is_empty(),
        "no claim is left"
    );
    drop(state);
    assert!(*model.holds.lock() >= 1);
}

#[test]
fn lock_stays_exclusive_and_leaks_no_state_under_random_thread_schedules() {
    shuttle::check_random(|| check(5), ITERATIONS);
}

#[test]
fn lock_stays_exclusive_and_leaks_no_state_under_schedules_with_few_preemptions() {
    shuttle::check_pct(|| check(4), ITERATIONS, 3);
}
