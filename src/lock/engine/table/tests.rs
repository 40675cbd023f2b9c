//! Unit tests of the table, which need no store.

use std::time::Duration;

use tokio_util::task::TaskTracker;

use super::step::MAX_WAITERS;
use super::*;
use crate::store::{Holder, OwnerToken, StoreError, StoreErrorKind};

const SECOND: Duration = Duration::from_secs(1);
const NOW: Moment = Moment(1_000_000_000);

struct Rig(Table);

impl Rig {
    fn new() -> Self {
        Self(Table::new(StreakLimit { holds: u32::MAX, time: SECOND, is_queue_off: false }))
    }

    fn enter_at(&self, name: &str, max_wait: Duration, max_waiters: usize, now: Moment) -> (ClaimId, Step) {
        let options = AcquireOptions {
            lock: "orders",
            arrived: now,
            restarts: 0,
            extra_tolerance: Duration::ZERO,
            since: now,
            give_up_at: now + max_wait,
            if_held: IfHeld::Wait,
            if_down: IfDown::Fail,
            ttl: SECOND,
            command_timeout: SECOND,
            max_waiters,
            is_scheduled_job: false,
        };
        let token_state = TokenState::new(OwnerToken::random(), TaskTracker::new().token());
        let Entered { id, next, .. } =
            self.0.enter(LockKey::without_escaping(name).expect("valid"), token_state, &options, now);
        (id, next.step)
    }

    fn enter(&self, name: &str) -> (ClaimId, Step) {
        self.enter_at(name, SECOND * 60, 3, NOW)
    }

    /// Adds a request with a zero `max_wait`, removes it again, and returns the step it was given.
    fn try_once(&self) -> Step {
        let (id, step) = self.enter_at("a", Duration::ZERO, 3, NOW);
        self.leave(&id);
        step
    }

    fn attempts(&self, id: &ClaimId, now: Moment) -> bool {
        matches!(self.0.step(id, now).step, Step::Attempt)
    }

    fn leave(&self, id: &ClaimId) {
        assert!(self.0.end_claim(id, None, NOW).leftover.is_none());
    }

    /// Sets up a handover in progress, and returns the lock holder and the receiving waiter.
    fn hand_over(&self) -> (ClaimId, Box<Recipient>) {
        let (giver, _) = self.enter("a");
        assert!(self.0.hold(&giver, Weak::<()>::new(), None, Grant { sent: NOW, answered: NOW }));
        self.enter("a");
        let receiver = self.0.release(&giver, true, NOW).1.expect("a waiter");
        (giver, receiver)
    }

    fn check_empty(&self) {
        let state = self.0.state.lock();
        assert_eq!((state.queues.len(), state.counts.acquiring, state.counts.waiters), (0, 0, 0));
    }
}

fn contended() -> AcquireError {
    AcquireError::Contended(Holder::from_value(b"rival", None))
}

fn down() -> AcquireError {
    AcquireError::Store(StoreError::new(StoreErrorKind::Connect, "down"))
}

#[test]
fn waiters_try_the_store_in_arrival_order_even_if_one_leaves_the_queue() {
    let rig = Rig::new();
    let mut ids: Vec<_> = (0..4).map(|_| rig.enter("a").0).collect();
    rig.leave(&ids.remove(1));
    while !ids.is_empty() {
        let attempting: Vec<_> = ids.iter().map(|id| rig.attempts(id, NOW)).collect();
        assert!(attempting[0] && !attempting[1..].contains(&true), "{attempting:?}");
        rig.leave(&ids.remove(0));
    }
    rig.check_empty();
}

#[test]
fn full_wait_queue_refuses_new_waiters_only_for_its_own_key() {
    let rig = Rig::new();
    let _ids = ["a", "a", "a", "a", "b"].map(|name| rig.enter(name));
    assert!(matches!(rig.enter("a").1, Step::Refuse(AcquireError::QueueFull)));
    assert!(matches!(rig.enter("b").1, Step::Wait { .. }));
}

#[test]
fn flood_of_waiters_on_300_keys_still_lets_a_request_queue_for_another_key() {
    let rig = Rig::new();
    for name in (0..100).flat_map(|_| 0..300) {
        if let (id, Step::Refuse(_)) = rig.enter_at(&name.to_string(), SECOND, 100, NOW) {
            rig.leave(&id);
        }
    }
    assert!((MAX_WAITERS / 2..MAX_WAITERS).contains(&rig.0.state.lock().counts.waiters));
    rig.enter("honest");
    assert!(matches!(rig.enter("honest").1, Step::Wait { .. }));
}

#[test]
fn first_active_waiter_overtakes_waiters_that_are_no_longer_polled() {
    let rig = Rig::new();
    let [stuck, _parked, first, second] = [(); 4].map(|()| rig.enter("a").0);
    let late = NOW + SECOND * 2;
    assert!(!rig.attempts(&first, NOW + SECOND));
    // The first waiter yields once before it overtakes the requests that are no longer polled.
    let attempts = [&second, &first, &first].map(|id| rig.attempts(id, late));
    assert_eq!(attempts, [false, false, true]);
    rig.leave(&stuck);
    assert!(!rig.attempts(&second, late));
}

#[test]
fn handover_to_a_dropped_waiter_needs_cleanup_unless_the_store_refused_it() {
    for (result, has_lock) in
        [(Handover::Done { sent: NOW }, true), (Handover::Unanswered, true), (Handover::Refused, false)]
    {
        let rig = Rig::new();
        let (giver, receiver) = rig.hand_over();
        rig.leave(&receiver.id);
        let leftover = rig.0.handed_over(&receiver, result, NOW).leftover;
        assert_eq!(leftover.is_some(), has_lock, "{result:?}");
        if let Some(leftover) = leftover {
            assert_eq!(leftover.token_state.traces().giver.is_some(), result == Handover::Unanswered);
            rig.0.report(&leftover.id, Presence::Gone, NOW);
        }
        rig.leave(&giver);
        rig.check_empty();
    }
}

#[test]
fn handed_over_lock_is_revoked_if_the_waiter_does_not_claim_it_in_time() {
    let rig = Rig::new();
    let (giver, receiver) = rig.hand_over();
    assert!(rig.0.handed_over(&receiver, Handover::Done { sent: NOW }, NOW).leftover.is_none());
    rig.leave(&giver);
    let (leftover, next) = rig.0.revoke(NOW + POLL_TOLERANCE / 2, false);
    assert_eq!((leftover.len(), next), (0, Some(NOW + POLL_TOLERANCE)));
    let late = NOW + POLL_TOLERANCE;
    let (leftover, _) = rig.0.revoke(late, false);
    assert!(matches!(rig.0.step(&receiver.id, late).step, Step::Revoked));
    assert!(!rig.0.hold(&receiver.id, Weak::<()>::new(), None, Grant { sent: NOW, answered: late }));
    rig.0.report(&leftover[0].0.id, Presence::Gone, late);
    rig.leave(&receiver.id);
    rig.check_empty();
    assert_eq!(rig.0.revoke(late, false).1, None);
}

#[test]
fn late_handover_result_is_ignored_after_the_waiter_restarts_with_a_new_token() {
    let rig = Rig::new();
    let (giver, first) = rig.hand_over();
    rig.leave(&giver);
    let late = NOW + SECOND * 10;
    rig.0.revoke(NOW + SECOND * 5, false);
    let (leftover, _) = rig.0.revoke(late, false);
    rig.0.report(&leftover[0].0.id, Presence::Gone, late);
    let (next_giver, _) = rig.enter_at("a", SECOND * 60, 3, late);
    assert!(rig.0.hold(&next_giver, Weak::<()>::new(), None, Grant { sent: late, answered: late }));
    let token_state = TokenState::new(OwnerToken::random(), TaskTracker::new().token());
    let _ = rig.0.restart(&first.id, token_state, &AcquireOptions { since: late, ..first.options });
    assert!(rig.0.release(&next_giver, true, late).1.is_some());
    let _ = rig.0.handed_over(&first, Handover::Done { sent: NOW }, late);
    assert!(matches!(rig.0.step(&first.id, late).step, Step::Wait { reason: WaitReason::Handover, .. }));
}

#[test]
fn new_request_overtakes_an_unpolled_request_even_with_max_waiters_zero() {
    let rig = Rig::new();
    rig.enter("a");
    assert!(matches!(rig.enter_at("a", SECOND, 0, NOW + SECOND * 2).1, Step::Attempt));
}

#[test]
fn non_waiting_request_queries_the_store_unless_the_lock_is_known_to_be_held() {
    let rig = Rig::new();
    let (first, _) = rig.enter("a");
    assert!(matches!(rig.try_once(), Step::Attempt));
    rig.0.refused(&first, Refusal { error: contended(), is_last: false }, NOW);
    assert!(matches!(rig.try_once(), Step::Refuse(AcquireError::Contended(_))));
    rig.0.refused(&first, Refusal { error: down(), is_last: false }, NOW);
    assert!(matches!(rig.try_once(), Step::Attempt));
}

/// Another thread can enter between a request's refusal and the end of its claim.
#[test]
fn non_waiting_request_does_not_share_the_refusal_of_another_non_waiting_request() {
    let rig = Rig::new();
    let (first, _) = rig.enter_at("a", Duration::ZERO, 3, NOW);
    rig.0.refused(&first, Refusal { error: contended(), is_last: true }, NOW);
    assert!(matches!(rig.try_once(), Step::Attempt));
}

#[test]
fn waiter_that_times_out_does_not_share_the_refusal_of_a_non_waiting_request() {
    let rig = Rig::new();
    let (first, _) = rig.enter_at("a", Duration::ZERO, 3, NOW);
    let (waiter, _) = rig.enter_at("a", SECOND / 2, 3, NOW);
    rig.0.refused(&first, Refusal { error: contended(), is_last: true }, NOW);
    assert!(rig.attempts(&waiter, NOW + SECOND / 2));
}

#[test]
fn removed_leftover_is_forgotten_when_the_attempts_before_its_removal_have_ended() {
    let rig = Rig::new();
    let at = |millis| NOW + Duration::from_millis(millis);
    let attempt = |millis| rig.enter_at("a", Duration::ZERO, 3, at(millis)).0;
    // Attempts overlap, so the key's queue never becomes empty.
    let mut in_flight = attempt(0);
    for millis in 1..100 {
        let (cancelled, next) = (attempt(millis), attempt(millis));
        rig.0.report(&cancelled, Presence::CleaningUp, at(millis));
        rig.leave(&std::mem::replace(&mut in_flight, next));
        rig.0.report(&cancelled, Presence::Gone, at(millis));
        let state = rig.0.state.lock();
        assert_eq!(state.queues[&in_flight.key].removed_leftovers.len(), 1, "after {millis} ms");
    }
}

#[test]
fn waiter_that_times_out_returns_the_last_store_error_seen_by_its_queue() {
    let rig = Rig::new();
    let [first, _second] = [(); 2].map(|()| rig.enter("a").0);
    let (third, _) = rig.enter_at("a", SECOND / 2, 3, NOW);
    rig.0.refused(&first, Refusal { error: down(), is_last: true }, NOW);
    rig.leave(&first);
    assert!(matches!(rig.0.step(&third, NOW + SECOND / 2).step, Step::Refuse(AcquireError::Store(_))));
}

#[test]
fn snapshot_shows_the_queue_position_and_refusal_count_of_each_waiter() {
    let rig = Rig::new();
    let seen = || rig.0.snapshot().0.iter().map(|seen| (seen.position, seen.refusals)).collect::<Vec<_>>();
    let (first, _) = rig.enter("a");
    let (second, _) = rig.enter_at("a", Duration::ZERO, 3, NOW);
    let _waiters = [rig.enter("a"), rig.enter("a")];
    (0..2).for_each(|_| drop(rig.0.refused(&first, Refusal { error: contended(), is_last: false }, NOW)));
    assert_eq!(seen(), [(0, 2), (0, 0), (1, 0), (2, 0)]);
    [first, second].iter().for_each(|id| rig.leave(id));
    assert_eq!(seen(), [(0, 0), (1, 0)]);
}
