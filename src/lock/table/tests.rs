//! The table without a store.

use super::step::MAX_WAITERS;
use super::*;
use crate::store::{Holder, StoreError, StoreErrorKind};

const SECOND: Duration = Duration::from_secs(1);
const NOW: Moment = Moment(1_000_000_000);

struct Rig(Table);

impl Rig {
    fn new() -> Self {
        Self(Table::new((u32::MAX, SECOND)))
    }

    fn enter_at(&self, name: &str, max_wait: Duration, max_waiters: usize, now: Moment) -> (Ticket, Step) {
        let request = Request {
            lock: "orders",
            since: now,
            give_up: now + max_wait,
            unless_held: false,
            ttl: SECOND,
            command_timeout: SECOND,
            max_waiters,
        };
        let (ticket, next) =
            self.0.enter(LockKey::new(name).expect("valid"), &OwnerToken::random(), request, now);
        (ticket, next.step)
    }

    fn enter(&self, name: &str) -> (Ticket, Step) {
        self.enter_at(name, SECOND * 60, 3, NOW)
    }

    /// The first step of a request that does not wait. It leaves at once.
    fn try_once(&self) -> Step {
        let (ticket, step) = self.enter_at("a", Duration::ZERO, 3, NOW);
        self.leave(&ticket);
        step
    }

    fn asks(&self, ticket: &Ticket, now: Moment) -> bool {
        matches!(self.0.step(ticket, now).step, Step::Ask)
    }

    fn leave(&self, ticket: &Ticket) {
        self.0.depart(ticket, Departure::default(), NOW);
    }

    fn check_empty(&self) {
        let state = self.0.state.lock();
        assert_eq!((state.entries.len(), state.counts.waiters), (0, 0));
    }
}

fn contended() -> AcquireError {
    AcquireError::Contended(Holder::from_value(b"rival", None))
}

fn down() -> AcquireError {
    AcquireError::Store(StoreError::new(StoreErrorKind::Connect, "down"))
}

#[test]
fn waiters_ask_in_order_of_arrival_and_one_that_leaves_leaves_no_gap() {
    let rig = Rig::new();
    let mut tickets: Vec<_> = (0..4).map(|_| rig.enter("a").0).collect();
    rig.leave(&tickets.remove(1));
    while !tickets.is_empty() {
        let asking: Vec<_> = tickets.iter().map(|ticket| rig.asks(ticket, NOW)).collect();
        assert!(asking[0] && !asking[1..].contains(&true), "{asking:?}");
        rig.leave(&tickets.remove(0));
    }
    rig.check_empty();
}

#[test]
fn full_line_refuses_and_other_keys_are_not_affected() {
    let rig = Rig::new();
    let _tickets = ["a", "a", "a", "a", "b"].map(|name| rig.enter(name));
    assert!(matches!(rig.enter("a").1, Step::Refuse(AcquireError::QueueFull)));
    assert!(matches!(rig.enter("b").1, Step::Wait(..)));
}

#[test]
fn many_waiters_for_some_keys_leave_room_for_others() {
    let rig = Rig::new();
    for name in (0..100).flat_map(|_| 0..300) {
        if let (ticket, Step::Refuse(_)) = rig.enter_at(&name.to_string(), SECOND, 100, NOW) {
            rig.leave(&ticket);
        }
    }
    assert!((MAX_WAITERS / 2..MAX_WAITERS).contains(&rig.0.state.lock().counts.waiters));
    rig.enter("honest");
    assert!(matches!(rig.enter("honest").1, Step::Wait(..)));
}

#[test]
fn claim_that_takes_no_step_is_passed_by_the_first_waiter_only() {
    let rig = Rig::new();
    let [stuck, first, second] = [(); 3].map(|()| rig.enter("a").0);
    let late = NOW + SECOND * 2;
    assert!(!rig.asks(&first, NOW + SECOND));
    assert_eq!([rig.asks(&second, late), rig.asks(&first, late)], [false, true]);
    rig.leave(&stuck);
    assert!(!rig.asks(&second, late));
}

#[test]
fn claim_that_takes_no_step_is_passed_although_no_request_may_wait() {
    let rig = Rig::new();
    rig.enter("a");
    assert!(matches!(rig.enter_at("a", SECOND, 0, NOW + SECOND * 2).1, Step::Ask));
}

#[test]
fn request_that_does_not_wait_asks_unless_the_lock_is_known_to_be_held() {
    let rig = Rig::new();
    let (first, _) = rig.enter("a");
    assert!(matches!(rig.try_once(), Step::Ask));
    rig.0.refused(&first, contended(), false, NOW);
    assert!(matches!(rig.try_once(), Step::Refuse(AcquireError::Contended(_))));
    rig.0.refused(&first, down(), false, NOW);
    assert!(matches!(rig.try_once(), Step::Ask));
}

#[test]
fn waiter_that_gives_up_reports_the_last_answer_to_its_line() {
    let rig = Rig::new();
    let [first, _second] = [(); 2].map(|()| rig.enter("a").0);
    let (third, _) = rig.enter_at("a", SECOND, 3, NOW);
    rig.0.refused(&first, down(), true, NOW);
    rig.leave(&first);
    assert!(matches!(rig.0.step(&third, NOW + SECOND).step, Step::Refuse(AcquireError::Store(_))));
}

#[test]
fn snapshot_shows_position_and_refusals() {
    let rig = Rig::new();
    let seen = || rig.0.snapshot().0.iter().map(|seen| (seen.position, seen.refusals)).collect::<Vec<_>>();
    let (first, _) = rig.enter("a");
    let (beside, _) = rig.enter_at("a", Duration::ZERO, 3, NOW);
    let _waiters = [rig.enter("a"), rig.enter("a")];
    (0..2).for_each(|_| drop(rig.0.refused(&first, contended(), false, NOW)));
    assert_eq!(seen(), [(0, 2), (0, 0), (1, 0), (2, 0)]);
    [first, beside].iter().for_each(|ticket| rig.leave(ticket));
    assert_eq!(seen(), [(0, 0), (1, 0)]);
}
