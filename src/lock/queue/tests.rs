//! The queues without a store.

use super::*;

const MAX: usize = 3;
const TTL: Duration = Duration::from_secs(1);

fn requester(since: Moment) -> Requester {
    Requester { lock: "orders", since, reports_every: TTL }
}

struct Rig {
    queues: Queues,
    clock: Clock,
}

impl Rig {
    fn new() -> Self {
        let clock = Clock::system();
        Self { queues: Queues::new(clock.clone(), (2, TTL)), clock }
    }

    fn enter(&self, name: &str) -> Result<Entered, QueueFull> {
        self.enter_at(name, self.clock.now())
    }

    fn enter_at(&self, name: &str, since: Moment) -> Result<Entered, QueueFull> {
        self.queues.enter(&key(name), (&OwnerToken::random(), TTL), MAX, requester(since))
    }

    fn first(&self, name: &str) -> QueueHead {
        match self.enter(name) {
            Ok(Entered::First(head)) => head,
            _ => panic!("{name} has a head already"),
        }
    }

    fn behind(&self, name: &str) -> QueuePosition {
        match self.enter(name) {
            Ok(Entered::Behind(position, _)) => position,
            _ => panic!("{name} has no head"),
        }
    }

    fn check_idle(&self) {
        let state = self.queues.0.state.lock();
        assert_eq!((state.queues.len(), state.waiting, state.unqueued.len()), (0, 0, 0));
    }

    /// Start of the wait, position and refusals of each request that waits.
    fn waiting(&self) -> Vec<(u64, usize, u32)> {
        let (waiting, held) = self.queues.snapshot();
        assert!(held.iter().all(|hold| hold.upgrade().is_none()), "no lock is held");
        let mut waiting: Vec<_> =
            waiting.iter().map(|seen| (seen.requester.since.0, seen.position, seen.refusals)).collect();
        waiting.sort_unstable();
        waiting
    }
}

fn key(name: &str) -> LockKey {
    LockKey::new(name).expect("valid")
}

fn turn(position: &mut QueuePosition) -> Option<Turn> {
    position.turn.try_recv().ok()
}

fn contended() -> AcquireError {
    AcquireError::Contended(Holder::from_value(b"", None))
}

#[test]
fn waiters_become_head_in_order_of_arrival() {
    let rig = Rig::new();
    let head = rig.first("a");
    let mut waiters: Vec<_> = (0..3).map(|_| rig.behind("a")).collect();
    drop(head);
    for index in 0..3 {
        for later in &mut waiters[index + 1..] {
            assert!(turn(later).is_none());
        }
        assert!(matches!(turn(&mut waiters[index]), Some(Turn::Compete { in_doubt: None, .. })));
    }
    drop(waiters);
    rig.check_idle();
}

#[test]
fn waiter_that_leaves_before_or_after_its_turn_leaves_no_gap() {
    let rig = Rig::new();
    let head = rig.first("a");
    let gone_before = rig.behind("a");
    let gone_after = rig.behind("a");
    let mut last = rig.behind("a");
    drop(gone_before);
    drop(head);
    drop(gone_after);
    drop(turn(&mut last).expect("it is its turn"));
    drop(last);
    rig.check_idle();
}

#[test]
fn request_replaces_an_inactive_head_although_a_waiter_has_left() {
    let rig = Rig::new();
    let _head = rig.first("a");
    drop(rig.behind("a"));
    assert!(matches!(rig.enter("a"), Ok(Entered::Behind(..))), "the head is active");
    assert!(matches!(rig.enter_at("a", rig.clock.now() + TTL * 2), Ok(Entered::First(_))));
}

#[test]
fn full_queue_refuses_and_other_keys_are_not_affected() {
    let rig = Rig::new();
    let _heads = [rig.first("a"), rig.first("b")];
    let mut waiters: Vec<_> = (0..MAX).map(|_| rig.behind("a")).collect();
    assert!(rig.enter("a").is_err());
    waiters.push(rig.behind("b"));
    drop(waiters);
    rig.behind("a");
}

#[test]
fn many_waiters_for_some_keys_leave_places_for_others() {
    let rig = Rig::new();
    let names: Vec<_> = (0..300).map(|number| number.to_string()).collect();
    let enter = |name: &String| {
        let requester = requester(rig.clock.now());
        rig.queues.enter(&key(name), (&OwnerToken::random(), TTL), 100, requester)
    };
    let mut entered = Vec::new();
    for _ in 0..100 {
        entered.extend(names.iter().filter_map(|name| enter(name).ok()));
    }
    assert!(entered.len() > MAX_WAITERS / 2 && entered.len() < MAX_WAITERS);
    let _head = rig.first("honest");
    rig.behind("honest");
}

#[test]
fn lock_is_handed_over_until_the_turns_of_this_process_are_over() {
    let rig = Rig::new();
    let head = rig.first("a");
    let _waiters: Vec<_> = (0..3).map(|_| rig.behind("a")).collect();
    let now = rig.clock.now();
    let mut head = Some(head);
    for _ in 0..2 {
        head = Successor::of(&mut head, None, || now).expect("a request waits").into_head();
    }
    assert!(Successor::of(&mut head, None, || now).is_none(), "two turns are over");
    head.as_mut().expect("still the head").released(now, Duration::from_millis(1));
    drop(head);
}

#[test]
fn late_leaver_does_not_affect_the_next_queue_of_its_key() {
    let rig = Rig::new();
    let head = rig.first("a");
    let mut late = rig.behind("a");
    drop(head);
    drop(turn(&mut late));
    let head = rig.first("a");
    let mut next = rig.behind("a");
    drop(late);
    drop(head);
    assert!(turn(&mut next).is_some());
    drop(next);
    rig.check_idle();
}

#[test]
fn head_that_does_not_report_is_passed() {
    let rig = Rig::new();
    let early = Moment(0);
    let Ok(Entered::First(stuck)) = rig.enter_at("a", early) else { panic!("first") };
    let Ok(Entered::Behind(mut waiter, _)) = rig.enter_at("a", early) else { panic!("behind") };
    waiter.pass_inactive_head();
    let Some(Turn::Compete { head, .. }) = turn(&mut waiter) else { panic!("its turn") };
    // What the passed head does now has no effect on the queue.
    stuck.refused(AcquireError::QueueFull, early);
    drop(stuck);
    let mut next = rig.behind("a");
    next.pass_inactive_head();
    assert!(turn(&mut next).is_none(), "the new head is active");
    drop(head);
    assert!(turn(&mut next).is_some());
}

#[test]
fn head_that_does_not_report_is_replaced_if_no_request_may_wait() {
    let rig = Rig::new();
    let enter = |since| rig.queues.enter(&key("a"), (&OwnerToken::random(), TTL), 0, requester(since));
    let Ok(Entered::First(_stuck)) = enter(Moment(0)) else { panic!("first") };
    assert!(enter(Moment(0)).is_err(), "the head is active");
    assert!(matches!(enter(rig.clock.now()), Ok(Entered::First(_))));
}

#[test]
fn request_that_does_not_wait_learns_what_is_known() {
    let rig = Rig::new();
    let try_enter = || rig.queues.try_enter(&key("a"), requester(rig.clock.now()));
    let TryEnter::First(head) = try_enter() else { panic!("no other request") };
    assert!(matches!(try_enter(), TryEnter::Unknown(_)));
    head.refused(contended(), rig.clock.now());
    assert!(matches!(try_enter(), TryEnter::Held(AcquireError::Contended(_))));
    head.refused(AcquireError::ShuttingDown, rig.clock.now());
    assert!(matches!(try_enter(), TryEnter::Unknown(_)));
}

#[test]
fn waiter_that_times_out_before_any_answer_reports_contention() {
    let rig = Rig::new();
    let _head = rig.first("a");
    assert!(matches!(rig.behind("a").error(), AcquireError::Contended(_)));
}

#[test]
fn snapshot_shows_position_and_refusals() {
    let rig = Rig::new();
    let start = rig.clock.now().0;
    let enter = |offset| rig.enter_at("a", Moment(start + offset)).expect("the queue is not full");
    let Entered::First(head) = enter(10) else { panic!("first") };
    let TryEnter::Unknown(unqueued) = rig.queues.try_enter(&key("a"), requester(Moment(start))) else {
        panic!("the store has not answered")
    };
    let (second, third) = (enter(20), enter(30));
    head.refused(contended(), Moment(start));
    head.refused(contended(), Moment(start));
    let expect = |expected: &[(u64, usize, u32)]| {
        let expected = expected.iter().map(|&(offset, at, refusals)| (start + offset, at, refusals));
        assert_eq!(rig.waiting(), expected.collect::<Vec<_>>());
    };
    expect(&[(0, 0, 0), (10, 0, 2), (20, 1, 0), (30, 2, 0)]);
    drop((unqueued, head));
    expect(&[(20, 0, 0), (30, 1, 0)]);
    drop(second);
    expect(&[(30, 0, 0)]);
    drop(third);
    rig.check_idle();
}
