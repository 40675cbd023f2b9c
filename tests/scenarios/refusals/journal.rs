//! Records when each instance had a reason to answer "busy", and compares that with its answers.

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use tower_redis_lock::store::{Holder, OwnerToken};

use super::{COOLDOWN, Caller, Method};

#[derive(Clone)]
pub(super) struct Journal(Arc<Mutex<State>>);

struct State {
    start: Instant,
    calls: Vec<Call>,
    periods: Vec<Period>,
    /// The tokens for which a release or a cleanup was sent.
    given_up: HashSet<OwnerToken>,
    /// The tokens whose handover has no reply yet.
    handing_over: HashSet<OwnerToken>,
    lines: Vec<(Instant, String)>,
}

struct Call {
    instance: usize,
    method: Method,
    began: Instant,
    /// When the call began or sent its last attempt. A reason that ended earlier is outdated.
    asked: Instant,
    ended: Option<Instant>,
    is_busy: bool,
}

struct Period {
    instance: usize,
    reason: Reason,
    from: Instant,
    until: Option<Instant>,
}

#[derive(Clone, PartialEq)]
enum Reason {
    /// A call of this instance holds the key with this token, or is receiving it.
    Holds(OwnerToken),
    Cooldown,
    /// The store has named another holder, an offer or a pause, in reply to an attempt. The reply
    /// counts for the first `calls_before` calls, which began before that attempt was sent.
    Reported {
        calls_before: usize,
    },
    /// Since such a reply, a call that may wait has always been queued. Later calls share its evidence.
    Queued,
    /// The key was released while a call waited, and that call has not sent its attempt yet. This
    /// includes the pause for rivals.
    Reserved,
    /// The stated exception: `max_wait` ends while the release of this token is unanswered.
    Releases(OwnerToken),
}

/// A token's label is the number of its call. The probe of an outage has no label.
fn call_of(token: &OwnerToken) -> Option<usize> {
    token.label()?.parse().ok()
}

impl State {
    fn note(&mut self, line: String) {
        self.lines.push((Instant::now(), line));
    }

    fn open(&mut self, instance: usize, reason: Reason) {
        self.periods.push(Period { instance, reason, from: Instant::now(), until: None });
    }

    fn close(&mut self, instance: usize, has_ended: impl Fn(&Reason) -> bool) {
        for period in &mut self.periods {
            if period.instance == instance && has_ended(&period.reason) {
                period.until.get_or_insert(Instant::now());
            }
        }
    }

    fn is_idle(&self, instance: usize) -> bool {
        self.calls.iter().all(|call| call.instance != instance || call.ended.is_some())
    }

    fn has_waiter(&self, instance: usize) -> bool {
        let may_wait =
            |call: &Call| matches!(call.method, Method::WithLock { max_wait } if !max_wait.is_zero());
        self.calls.iter().any(|call| call.instance == instance && call.ended.is_none() && may_wait(call))
    }

    fn is_leftover(&self, instance: usize, token: &OwnerToken) -> bool {
        let own = call_of(token).map(|number| &self.calls[number]).filter(|call| call.instance == instance);
        own.is_some_and(|call| call.ended.is_some() || self.given_up.contains(token))
    }

    fn explains(&self, period: &Period, number: usize) -> bool {
        let call = &self.calls[number];
        let applies = match &period.reason {
            Reason::Holds(token) => call_of(token) != Some(number),
            Reason::Releases(token) => {
                let holder_ended = self.calls[call_of(token).unwrap()].ended;
                matches!(call.method, Method::WithLock { .. }) && holder_ended >= Some(call.began)
            }
            Reason::Reported { calls_before } => number < *calls_before,
            Reason::Cooldown | Reason::Queued | Reason::Reserved => true,
        };
        let is_current = |until| match period.reason {
            // The call's own attempt ends a reservation, which then explains nothing.
            Reason::Reserved => Some(until) >= call.ended || until > call.asked,
            _ => until >= call.asked,
        };
        applies
            && period.instance == call.instance
            && Some(period.from) <= call.ended
            && period.until.is_none_or(is_current)
    }
}

impl Journal {
    pub(super) fn new() -> Self {
        let (calls, periods, given_up, handing_over, lines) = Default::default();
        Self(Arc::new(Mutex::new(State {
            start: Instant::now(),
            calls,
            periods,
            given_up,
            handing_over,
            lines,
        })))
    }

    pub(super) fn note(&self, line: String) {
        self.0.lock().note(line);
    }

    pub(super) fn call_began(&self, instance: usize, method: Method, caller: Caller) -> usize {
        let (mut state, now) = (self.0.lock(), Instant::now());
        let number = state.calls.len();
        state.calls.push(Call { instance, method, began: now, asked: now, ended: None, is_busy: false });
        state.note(format!("call {number} begins on instance {instance}: {method:?}, {caller:?}"));
        number
    }

    pub(super) fn work_ended(&self, number: usize) {
        let (mut state, from) = (self.0.lock(), Instant::now());
        if let Call { instance, method: Method::RunOnce, .. } = state.calls[number] {
            let until = Some(from + COOLDOWN);
            state.periods.push(Period { instance, reason: Reason::Cooldown, from, until });
        }
    }

    pub(super) fn call_ended(&self, number: usize, is_busy: bool) {
        let mut state = self.0.lock();
        let call = &mut state.calls[number];
        (call.ended, call.is_busy) = (Some(Instant::now()), is_busy);
        let instance = call.instance;
        state.note(format!("call {number} ends{}", if is_busy { ": busy" } else { "" }));
        state.close(
            instance,
            |reason| matches!(reason, Reason::Holds(token) if call_of(token) == Some(number)),
        );
        if state.is_idle(instance) {
            state.close(instance, |reason| *reason == Reason::Reserved);
        }
        if !state.has_waiter(instance) {
            state.close(instance, |reason| *reason == Reason::Queued);
        }
    }

    /// Returns how many calls have begun so far.
    pub(super) fn attempt_sent(&self, instance: usize, token: &OwnerToken) -> usize {
        let mut state = self.0.lock();
        // The background task also sends attempts, to restore the cooldown of a call that has ended.
        if let Some(number) = call_of(token).filter(|number| state.calls[*number].ended.is_none()) {
            state.note(format!("call {number} sends an attempt"));
            state.calls[number].asked = Instant::now();
            state.close(instance, |reason| *reason == Reason::Reserved);
        }
        state.calls.len()
    }

    /// The store has granted the key to `token`, or a handover to `token` was sent.
    pub(super) fn receives(&self, instance: usize, token: &OwnerToken) {
        let mut state = self.0.lock();
        if call_of(token).is_some() && !state.is_leftover(instance, token) {
            state.open(instance, Reason::Holds(token.clone()));
        }
    }

    pub(super) fn handover_sent(&self, giver: &OwnerToken) {
        self.0.lock().handing_over.insert(giver.clone());
    }

    pub(super) fn handover_ended(&self, giver: &OwnerToken) {
        self.0.lock().handing_over.remove(giver);
    }

    pub(super) fn handover_failed(&self, instance: usize, receiver: &OwnerToken) {
        self.0.lock().close(instance, |reason| *reason == Reason::Holds(receiver.clone()));
    }

    pub(super) fn reported(&self, instance: usize, holder: &Holder, calls_before: usize) {
        let mut state = self.0.lock();
        let is_cooling_down =
            |period: &Period| period.reason == Reason::Cooldown && period.until >= Some(Instant::now());
        let is_cooldown = holder.is_finished() || state.periods.iter().any(is_cooling_down);
        if is_cooldown || !holder.token().is_some_and(|token| state.is_leftover(instance, token)) {
            let (reason, from) = (Reason::Reported { calls_before }, Instant::now());
            state.periods.push(Period { instance, reason, from, until: Some(from) });
            if state.has_waiter(instance) {
                state.open(instance, Reason::Queued);
            }
        }
    }

    /// Returns whether this is the first command that removes `token`.
    pub(super) fn removal_sent(&self, instance: usize, token: &OwnerToken) -> bool {
        let mut state = self.0.lock();
        let holds = Reason::Holds(token.clone());
        let is_first = state.given_up.insert(token.clone());
        if is_first && state.periods.iter().any(|period| period.reason == holds) {
            state.close(instance, |reason| *reason == holds);
            state.open(instance, Reason::Releases(token.clone()));
        }
        is_first
    }

    pub(super) fn removal_ended(&self, instance: usize, token: &OwnerToken, was_answered: bool) {
        let mut state = self.0.lock();
        // A handover stays unanswered even if its receiver's cleanup has removed the token.
        if !state.handing_over.contains(token) {
            state.close(instance, |reason| *reason == Reason::Releases(token.clone()));
        }
        if was_answered && call_of(token).is_some() && !state.is_idle(instance) {
            state.open(instance, Reason::Reserved);
        }
    }

    /// Returns the number of refusals, or the events before the first one that has no reason.
    pub(super) fn check(&self) -> Result<usize, String> {
        let state = self.0.lock();
        let refused: Vec<_> = (0..state.calls.len()).filter(|number| state.calls[*number].is_busy).collect();
        let has_reason =
            |number: &&usize| state.periods.iter().any(|period| state.explains(period, **number));
        let Some(&number) = refused.iter().find(|number| !has_reason(number)) else {
            return Ok(refused.len());
        };
        let earlier = state.lines.iter().filter(|(time, _)| Some(*time) <= state.calls[number].ended);
        let lines: Vec<_> =
            earlier.map(|(time, line)| format!("{:.3?} {line}", *time - state.start)).collect();
        let lines = lines[lines.len().saturating_sub(40)..].join("\n");
        Err(format!("call {number} was told \"busy\" without a reason:\n{lines}"))
    }
}
