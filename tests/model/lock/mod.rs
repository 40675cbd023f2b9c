//! Models one lock, two processes and three requests: two in the first process, which share a
//! queue, and one in the second.
//!
//! Time passes in ticks. A command or an answer takes less than a tick, unless it is late. In each
//! run, up to [`FAULTS`] faults happen, of any kind and at any moment, and one process's clock can
//! miss one tick.
//!
//! A request that ends without a reply sends a release to remove its token. The release reaches
//! Redis after the request's own attempts, because the crate sends both on the same connection. But
//! it can overtake a handover that another request sent, so a second release follows if the first
//! does not find the token. Before the second release, the crate releases the previous holder's
//! token, so that no handover can succeed afterwards.
//!
//! That order is lost if the connection of an attempt is closed: the kernel or a proxy can still
//! deliver the attempt afterwards. The request then repeats its release in each tick for one TTL.
//! The model stops earlier if it has removed a token that nothing but this attempt can have stored;
//! the crate continues even then. An attempt that has not arrived within that TTL is assumed never
//! to arrive. Closed connections multiply the states, so they are explored separately, with fewer
//! other faults.
//!
//! A refused attempt leaves an entry in the queue in Redis. Whenever the key is free, Redis may
//! *offer* it to any queued request, which reserves it for one tick. Allowing any request covers
//! every queue order, and also a lost queue. The request accepts the offer with its next attempt,
//! which can be late. A poll of a slow process is an attempt whose entry gets no offer.
//!
//! Work that is *cut* sends no release. What it has sent may take effect until its deadline, so it
//! counts as a holder until then. Work whose caller has left is not modelled: it holds as usual.
//!
//! One simplification: the model releases each lost lock of work that ends, whereas the crate does
//! not release a lock that expired.

mod state;
mod steps;

use stateright::{Model, Property};

use self::state::{Command, Key, Message, Phase, Request, State};
use super::{check_all, is_broken};

/// Ticks until the key expires.
const TTL: u8 = 3;
/// How many ticks a process's clock may fall behind within one TTL.
const MARGIN: u8 = 1;
/// The maximum number of faults in one run.
const FAULTS: u8 = 2;
const REQUESTS: usize = 3;

const fn process_of(request: usize) -> usize {
    request / 2
}

/// The rules that make the protocol correct. The tests remove one at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Safeguard {
    /// Redis grants a lock only if it is free, or if the request holds it already.
    FreeAtAcquisition,
    /// Redis hands a lock over only for its owner.
    OwnerAtHandOver,
    /// Redis releases a lock only for its owner.
    OwnerAtRelease,
    /// Redis renews a lock only for its owner.
    OwnerAtRenewal,
    /// Each key has an expiry.
    Expiry,
    /// A holder stops before its lock can expire.
    Deadline,
    /// A holder's deadline is earlier than the key's expiry, because clocks differ.
    Margin,
    /// The deadline counts from the time at which a command was sent, not from its answer.
    CountFromSending,
    /// A process that awaits the reply to this command detects a reply that belongs to a different
    /// command.
    Proof(Command),
    /// A request that ends without an answer removes its token.
    CleanUp,
    /// A cleanup sends a second release if the first did not find the token.
    SecondCleanUp,
    /// If the connection of an attempt was closed, the cleanup repeats its release for one TTL
    /// instead of sending it once.
    RepeatedCleanUp,
    /// A cleanup continues even after it removed the token, if a command other than the late
    /// attempt may have stored that token.
    RepeatAfterOtherToken,
    /// A lock is not handed over if an attempt of its holder was not answered.
    NoHandOverInDoubt,
    /// A request that ends lets the next one of its queue continue.
    NextInQueue,
    /// An attempt that finds the lock reserved for its request extends the reservation to the full
    /// TTL.
    ClaimExtends,
    /// A lock that Redis reserved for a waiter expires after one tick unless the waiter acquires
    /// it.
    ShortOffer,
    /// Work that is cut leaves its lock to expire.
    ExpiryAfterCut,
}

struct Protocol {
    without: Option<Safeguard>,
    /// If set, the only faults are [`Fault::Close`] and [`Fault::Cancel`], and no clock misses a
    /// tick.
    closes_connections: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Tick,
    /// The clock of a process misses this tick.
    TickMissedBy(usize),
    Start(usize),
    TryAgain(usize),
    Renew(usize),
    /// The handler ended, or was stopped after a loss.
    Finish(usize),
    /// A command reaches Redis, or a reply reaches its process.
    Deliver(Message),
    /// A process stops waiting for a late answer.
    TimeOut(Message),
    Replicate,
    /// Redis reserves the free lock for this queued request, by writing the request's token into
    /// the key.
    Offer(usize),
    Fault(Fault),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Delay(Message),
    Lose(Message),
    /// The connection of an attempt is closed. The attempt is late, and any command can overtake it.
    Close(Message),
    /// The command is sent a second time, and one of the two copies is late.
    Repeat(Message),
    /// The process receives another command's success reply instead of the reply to this command.
    MixUp(Message),
    /// The client of a request disconnects, or the request has waited for too long.
    Cancel(usize),
    /// The future of a holder's work is dropped while it waits.
    Cut(usize),
    /// A process crashes without sending any more commands, and restarts.
    Crash(usize),
    /// A replica replaces the server, without the last writes.
    FailOver,
    /// The queue is corrupted, and has an entry for a request that holds the lock.
    Forge(usize),
}

const ONE_HOLDER: &str = "a lock has at most one holder";
const EXPIRES: &str = "a key that its owner does not renew is gone after the ttl";
const LEAVES_NO_KEY: &str = "a request that has ended leaves no key but an offer";
const ALL_END: &str = "no request waits forever";
const OVERLAP: &str = "two handlers overlap after a fail-over";
const LATE_LOCK: &str = "an attempt takes the lock after two releases of its token";

impl Model for Protocol {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::new()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.messages.iter().all(|message| message.is_late) {
            actions.push(Action::Tick);
            if !state.missed_tick && !self.closes_connections {
                actions.extend([0, 1].map(Action::TickMissedBy));
            }
        }
        for (number, request) in state.requests.iter().enumerate() {
            if state.key.is_none() && state.entries[number] {
                actions.push(Action::Offer(number));
            }
            match request.phase {
                // The two requests of the first process are interchangeable, so only the order in
                // which request 0 starts first is explored.
                Phase::New if number != 1 || state.requests[0].phase != Phase::New => {
                    actions.push(Action::Start(number));
                }
                Phase::Waiting if request.sent > 0 => actions.push(Action::TryAgain(number)),
                Phase::Holding => {
                    actions.push(Action::Finish(number));
                    if (1..self.deadline()).contains(&request.confirmed) && !state.awaits_answer(number) {
                        actions.push(Action::Renew(number));
                    }
                }
                _ => {}
            }
        }
        for &message in &state.messages {
            if !state.is_behind_another(message) {
                actions.push(Action::Deliver(message));
            }
            if message.is_awaited && message.is_late {
                actions.push(Action::TimeOut(message));
            }
        }
        if state.faults_left > 0 && self.closes_connections {
            actions.extend(state.faults_with_closed_connections().into_iter().map(Action::Fault));
        } else if state.faults_left > 0 {
            actions.push(Action::Replicate);
            actions.extend(state.possible_faults().into_iter().map(Action::Fault));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Tick => self.tick(&mut state, None),
            Action::TickMissedBy(process) => self.tick(&mut state, Some(process)),
            Action::Start(request) => state.start(request),
            Action::TryAgain(request) => state.attempt(request),
            Action::Renew(request) => state.send(request, Command::Renew),
            Action::Finish(request) => self.finish(&mut state, request),
            Action::Deliver(message) => self.deliver(&mut state, message),
            Action::TimeOut(message) => self.time_out(&mut state, message),
            Action::Replicate => state.replica = state.key,
            Action::Offer(request) => self.offer(&mut state, request),
            Action::Fault(fault) => self.inject(&mut state, fault),
        }
        state.messages.sort_unstable();
        (state != *last).then_some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(ONE_HOLDER, |model, state| model.holders(state) <= 1 || state.is_failing_over()),
            Property::always(EXPIRES, |_, state: &State| state.key.is_none_or(|key| key.unused < TTL)),
            Property::always(LEAVES_NO_KEY, |_, state: &State| {
                // A failover can restore a key that was released. That is allowed, because the key
                // expires.
                let has_ended = |owner: usize| state.requests[owner].phase == Phase::Ended;
                let is_short_offer = |key: Key| key.is_offer && key.left == 1;
                state.key.is_none_or(|key| !has_ended(key.owner) || is_short_offer(key))
                    || state.since_fail_over.is_some()
            }),
            Property::eventually(ALL_END, |_, state: &State| state.requests.iter().all(Request::is_over)),
            if self.closes_connections {
                Property::sometimes(LATE_LOCK, |_, state: &State| {
                    state.key.is_some_and(|key| !key.is_offer && state.requests[key.owner].repeats > 2)
                })
            } else {
                Property::sometimes(OVERLAP, |model, state| model.holders(state) > 1)
            },
        ]
    }
}

#[test]
fn lock_model_satisfies_its_properties_in_all_states() {
    check_all("lock", Protocol { without: None, closes_connections: false });
}

#[test]
fn lock_model_satisfies_its_properties_if_an_acquire_arrives_after_a_disconnect() {
    check_all("lock with closed connections", Protocol { without: None, closes_connections: true });
}

#[test]
fn lock_model_leaks_a_key_if_cleanup_is_not_retried() {
    for without in [Safeguard::RepeatedCleanUp, Safeguard::RepeatAfterOtherToken] {
        let model = Protocol { without: Some(without), closes_connections: true };
        assert!(is_broken(LEAVES_NO_KEY, model), "without {without:?}, still: {LEAVES_NO_KEY}");
    }
}

#[test]
fn lock_model_violates_a_property_if_any_safeguard_is_removed() {
    for (without, property) in [
        (Safeguard::FreeAtAcquisition, ONE_HOLDER),
        (Safeguard::OwnerAtHandOver, ONE_HOLDER),
        (Safeguard::OwnerAtRelease, ONE_HOLDER),
        (Safeguard::OwnerAtRenewal, EXPIRES),
        (Safeguard::Expiry, EXPIRES),
        (Safeguard::Deadline, ONE_HOLDER),
        (Safeguard::Margin, ONE_HOLDER),
        (Safeguard::CountFromSending, ONE_HOLDER),
        (Safeguard::Proof(Command::Acquire), ONE_HOLDER),
        (Safeguard::Proof(Command::Renew), ONE_HOLDER),
        (Safeguard::Proof(Command::HandOver(1)), ONE_HOLDER),
        (Safeguard::Proof(Command::Release), LEAVES_NO_KEY),
        (Safeguard::CleanUp, LEAVES_NO_KEY),
        (Safeguard::SecondCleanUp, LEAVES_NO_KEY),
        (Safeguard::NoHandOverInDoubt, LEAVES_NO_KEY),
        (Safeguard::NextInQueue, ALL_END),
        (Safeguard::ClaimExtends, ONE_HOLDER),
        (Safeguard::ShortOffer, LEAVES_NO_KEY),
        (Safeguard::ExpiryAfterCut, ONE_HOLDER),
    ] {
        let model = Protocol { without: Some(without), closes_connections: false };
        assert!(is_broken(property, model), "without {without:?}, still: {property}");
    }
}
