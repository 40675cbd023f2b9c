//! Models three successive holders of one lock, each of which asks for a fencing token.
//!
//! A fencing token is the time of the server, or one more than the last one if that is greater. In
//! each run, Redis can lose the last token once, and its clock can be set back once, as when a
//! replica with a different clock becomes the master.

use stateright::{Model, Property};

use super::{check_all, is_broken};

const HOLDERS: usize = 3;
/// How many ticks Redis keeps the last fencing token after its clock has passed the token's value.
/// This is also the furthest that the clock can be set back.
const MARGIN: u8 = 2;
const END: u8 = 9;

/// The rules that make fencing tokens increase. The tests remove one at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Safeguard {
    /// Only the holder of the lock gets a fencing token.
    Owner,
    /// A new fencing token is greater than the last stored one.
    LastNumber,
    /// Redis keeps the last fencing token for `MARGIN` ticks after its clock has passed the token's
    /// value.
    Margin,
    /// A fencing token is at least the server's current time.
    Clock,
}

struct Fencing {
    without: Option<Safeguard>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    clock: u8,
    last_number: Option<u8>,
    holder: usize,
    /// The fencing token of each holder, in the order in which they held the lock.
    numbers: [Option<u8>; HOLDERS],
    lost_number: bool,
    clock_was_set_back: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Tick,
    NextHolder,
    /// This holder's request for a fencing token reaches Redis. The holder may have lost the lock
    /// in the meantime.
    Fence(usize),
    LoseNumber,
    SetClockBack(u8),
}

impl State {
    fn numbers_grow(&self) -> bool {
        self.numbers.iter().flatten().is_sorted_by(|earlier, later| earlier < later)
    }
}

impl Fencing {
    fn has(&self, safeguard: Safeguard) -> bool {
        self.without != Some(safeguard)
    }

    /// Advances the server's clock. Each command takes one tick, so no two commands see the same
    /// time.
    fn tick(&self, state: &mut State) {
        state.clock += 1;
        let margin = if self.has(Safeguard::Margin) { MARGIN } else { 0 };
        state.last_number = state.last_number.filter(|number| state.clock <= number + margin);
    }

    fn fence(&self, state: &mut State, holder: usize) {
        if holder == state.holder || !self.has(Safeguard::Owner) {
            let next =
                state.last_number.filter(|_| self.has(Safeguard::LastNumber)).map_or(1, |last| last + 1);
            let number = if self.has(Safeguard::Clock) { next.max(state.clock) } else { next };
            state.numbers[holder] = Some(number);
            state.last_number = Some(number);
        }
        self.tick(state);
    }
}

impl Model for Fencing {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            clock: MARGIN + 1,
            last_number: None,
            holder: 0,
            numbers: [None; HOLDERS],
            lost_number: false,
            clock_was_set_back: false,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        if state.clock < END {
            actions.push(Action::Tick);
            let asks = |holder: &usize| state.numbers[*holder].is_none();
            actions.extend((0..=state.holder).filter(asks).map(Action::Fence));
        }
        if state.holder + 1 < HOLDERS {
            actions.push(Action::NextHolder);
        }
        if !state.lost_number {
            actions.push(Action::LoseNumber);
        }
        if !state.clock_was_set_back {
            actions.extend((1..=MARGIN).map(Action::SetClockBack));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Tick => self.tick(&mut state),
            Action::NextHolder => state.holder += 1,
            Action::Fence(holder) => self.fence(&mut state, holder),
            Action::LoseNumber => (state.last_number, state.lost_number) = (None, true),
            Action::SetClockBack(ticks) => {
                state.clock -= ticks;
                state.clock_was_set_back = true;
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(GROW, |_, state: &State| {
                state.numbers_grow() || state.lost_number && state.clock_was_set_back
            }),
            Property::sometimes("numbers repeat if Redis loses the last one and its clock is set back", {
                |_, state: &State| !state.numbers_grow()
            }),
        ]
    }
}

const GROW: &str = "each holder has a greater number than the holders before it";

#[test]
fn fencing_tokens_increase_in_every_reachable_state_of_the_model() {
    check_all("fencing", Fencing { without: None });
}

#[test]
fn fencing_model_violates_token_order_if_any_safeguard_is_removed() {
    for without in [Safeguard::Owner, Safeguard::LastNumber, Safeguard::Margin, Safeguard::Clock] {
        assert!(is_broken(GROW, Fencing { without: Some(without) }), "without {without:?}");
    }
}
