//! The effects of each step in Redis and in the processes.

use super::state::{Command, Key, Message, Order, Phase, Request, State};
use super::{Fault, MARGIN, Protocol, REQUESTS, Safeguard, TTL, process_of};

impl Protocol {
    fn has(&self, safeguard: Safeguard) -> bool {
        self.without != Some(safeguard)
    }

    /// Ticks after which a lock counts as lost, unless a renewal was confirmed.
    pub(super) fn deadline(&self) -> u8 {
        if !self.has(Safeguard::Deadline) {
            u8::MAX
        } else if self.has(Safeguard::Margin) {
            TTL - MARGIN
        } else {
            TTL
        }
    }

    /// The number of handlers that run and whose process treats the lock as held.
    pub(super) fn holders(&self, state: &State) -> usize {
        state.requests.iter().filter(|request| self.holds(request)).count()
    }

    fn holds(&self, request: &Request) -> bool {
        matches!(request.phase, Phase::Holding | Phase::Cut) && request.confirmed < self.deadline()
    }

    pub(super) fn tick(&self, state: &mut State, missed_by: Option<usize>) {
        let older = |age: u8| TTL.min(age + 1);
        let age = |key: Key| {
            let left = if self.has(Safeguard::Expiry) { key.left - 1 } else { key.left };
            (left > 0).then_some(Key { left, unused: older(key.unused), ..key })
        };
        state.key = state.key.and_then(age);
        state.replica = state.replica.and_then(age);
        state.since_fail_over = state.since_fail_over.map(older);
        state.missed_tick |= missed_by.is_some();
        for number in (0..REQUESTS).filter(|request| missed_by != Some(process_of(*request))) {
            let awaits_answer = state.awaits_answer(number);
            let request = &mut state.requests[number];
            if awaits_answer || request.phase == Phase::Waiting {
                request.sent = older(request.sent);
            }
            if matches!(request.phase, Phase::Holding | Phase::Cut) {
                request.confirmed = older(request.confirmed);
            }
            if request.phase == Phase::Cut && !self.holds(request) {
                request.enter(Phase::Crashed);
            }
            if request.phase == Phase::Repeating && !awaits_answer {
                Self::repeat_release(state, number);
            }
        }
    }

    fn repeat_release(state: &mut State, number: usize) {
        state.requests[number].repeats += 1;
        if state.requests[number].repeats > TTL {
            // The TTL has passed, so the model assumes that the late attempt never arrives.
            state.messages.retain(|message| message.from != number || !message.is_cut_off);
        }
        state.send(number, Command::Release);
    }

    /// Ends a request once no attempt on an open connection can store its token. If an attempt on a
    /// closed connection may still arrive, starts repeating the release instead.
    fn end_in_order(state: &mut State, number: usize) {
        if state.requests[number].order == Order::Kept {
            state.requests[number].enter(Phase::Ended);
        } else {
            state.requests[number].enter(Phase::Repeating);
            Self::repeat_release(state, number);
        }
    }

    pub(super) fn finish(&self, state: &mut State, request: usize) {
        if !self.holds(&state.requests[request]) {
            state.requests[request].in_doubt = true;
            return self.end(state, request);
        }
        state.stop_listening(request);
        state.requests[request].enter(Phase::Releasing);
        // Do not hand the lock over while one of the holder's attempts may still arrive. That
        // attempt could store the token again, and a late handover could then give the lock to a
        // request that ended.
        let Request { in_doubt, order, .. } = state.requests[request];
        let hands_over = !in_doubt && order == Order::Kept || !self.has(Safeguard::NoHandOverInDoubt);
        let next = state.next_in_queue(request).filter(|_| hands_over);
        state.send(request, next.map_or(Command::Release, Command::HandOver));
    }

    /// Ends a holder's work without a command, and lets the next queued request send its own attempt.
    fn cut(&self, state: &mut State, number: usize) {
        if !self.has(Safeguard::ExpiryAfterCut) {
            state.send(number, Command::Release);
        }
        state.stop_listening(number);
        let request = &mut state.requests[number];
        (request.phase, request.in_doubt, request.sent) = (Phase::Cut, false, 0);
        if let Some(next) = state.next_in_queue(number) {
            state.attempt(next);
        }
    }

    /// Ends a request, cleans up its token if that may be in Redis, and lets the next queued
    /// request continue.
    fn end(&self, state: &mut State, number: usize) {
        state.stop_listening(number);
        let may_be_offered = state.may_be_offered(number);
        let request = &mut state.requests[number];
        let was_head = request.is_head();
        if request.order == Order::Lost && (request.in_doubt || may_be_offered) {
            request.order = Order::LostAmongOthers;
        }
        let cleans_up = std::mem::take(&mut request.in_doubt) && self.has(Safeguard::CleanUp);
        if cleans_up {
            request.enter(Phase::CleaningUp);
            state.send(number, Command::CleanUp);
        } else {
            Self::end_in_order(state, number);
        }
        if was_head
            && self.has(Safeguard::NextInQueue)
            && let Some(next) = state.next_in_queue(number)
        {
            state.attempt(next);
        }
    }

    pub(super) fn deliver(&self, state: &mut State, message: Message) {
        state.remove(message);
        if let Some(succeeded) = message.answer {
            return self.receive(state, message, succeeded);
        }
        let answer = Some(self.execute(&mut state.key, message));
        if message.command != Command::Renew {
            state.entries[message.from] = message.command == Command::Acquire && answer == Some(false);
        }
        if message.is_awaited {
            state.messages.push(Message { answer, ..message });
        }
    }

    pub(super) fn offer(&self, state: &mut State, owner: usize) {
        let left = if self.has(Safeguard::ShortOffer) { 1 } else { TTL };
        state.key = Some(Key { owner, left, unused: 0, is_offer: true });
        state.entries[owner] = false;
    }

    /// Executes a command in Redis. Returns `true` if the command succeeded.
    fn execute(&self, key: &mut Option<Key>, Message { from, command, .. }: Message) -> bool {
        let owner = key.map(|key| key.owner);
        let owned_by = |owner| Some(Key { owner, left: TTL, unused: 0, is_offer: false });
        match command {
            Command::Acquire if owner == Some(from) && !self.has(Safeguard::ClaimExtends) => {
                if key.is_some_and(|key| !key.is_offer) {
                    *key = owned_by(from);
                }
            }
            Command::Acquire
                if owner.is_none_or(|owner| owner == from) || !self.has(Safeguard::FreeAtAcquisition) =>
            {
                *key = owned_by(from);
            }
            Command::Renew if owner == Some(from) => *key = owned_by(from),
            Command::Renew if !self.has(Safeguard::OwnerAtRenewal) => {
                *key = key.map(|key| Key { left: TTL, ..key });
                return key.is_some();
            }
            Command::HandOver(to)
                if owner == Some(from) || owner == Some(to) || !self.has(Safeguard::OwnerAtHandOver) =>
            {
                *key = owned_by(to);
            }
            Command::Release | Command::CleanUp | Command::SecondCleanUp
                if owner == Some(from) || !self.has(Safeguard::OwnerAtRelease) =>
            {
                *key = None;
            }
            _ => return false,
        }
        true
    }

    /// A process receives an answer that it is waiting for.
    fn receive(&self, state: &mut State, Message { from, command, .. }: Message, succeeded: bool) {
        let request = &mut state.requests[from];
        let sent = if self.has(Safeguard::CountFromSending) { request.sent } else { 0 };
        request.sent = 0;
        match (request.phase, command) {
            (Phase::Acquiring, _) => self.granted(state, from, succeeded.then_some(sent)),
            // A lock that is lost stays lost.
            (Phase::Holding, _) if succeeded && !self.holds(request) => {}
            (Phase::Holding, _) if succeeded => request.confirmed = sent,
            (Phase::Releasing, Command::HandOver(to)) => {
                if succeeded && state.requests[to].phase == Phase::Queued {
                    self.granted(state, to, Some(sent));
                }
                self.end(state, from);
            }
            (Phase::Holding | Phase::Releasing, _) => self.end(state, from),
            (Phase::CleaningUp, Command::CleanUp) if !succeeded && self.has(Safeguard::SecondCleanUp) => {
                state.send(from, Command::SecondCleanUp);
            }
            (Phase::CleaningUp, _) if succeeded && !self.has(Safeguard::RepeatAfterOtherToken) => {
                request.enter(Phase::Ended);
            }
            (Phase::CleaningUp, _) => Self::end_in_order(state, from),
            (Phase::Repeating, _) => {
                let has_arrived = succeeded && request.order == Order::Lost;
                let most_repeats = if self.has(Safeguard::RepeatedCleanUp) { TTL } else { 1 };
                if has_arrived || request.repeats > most_repeats {
                    request.enter(Phase::Ended);
                }
            }
            _ => {}
        }
    }

    /// Handles the reply to an attempt or a handover. If Redis granted the lock, `sent` is how many
    /// ticks ago the command was sent. If Redis refused, `sent` is `None`.
    fn granted(&self, state: &mut State, request: usize, sent: Option<u8>) {
        let request = &mut state.requests[request];
        match sent {
            Some(sent) if sent < self.deadline() => {
                request.enter(Phase::Holding);
                request.confirmed = sent;
            }
            _ => {
                request.in_doubt |= sent.is_some();
                request.enter(Phase::Waiting);
            }
        }
    }

    /// A process stops waiting for the answer to a command.
    pub(super) fn time_out(&self, state: &mut State, Message { from, command, .. }: Message) {
        state.stop_listening(from);
        let request = &mut state.requests[from];
        match request.phase {
            Phase::Acquiring => {
                request.in_doubt = true;
                request.enter(Phase::Waiting);
            }
            Phase::Releasing => {
                request.in_doubt = true;
                if let Command::HandOver(to) = command
                    && state.requests[to].phase == Phase::Queued
                {
                    state.requests[to].in_doubt = true;
                    state.attempt(to);
                }
                self.end(state, from);
            }
            Phase::CleaningUp | Phase::Repeating => state.send(from, command),
            _ => request.sent = 0,
        }
    }

    pub(super) fn inject(&self, state: &mut State, fault: Fault) {
        state.faults_left -= 1;
        match fault {
            Fault::Delay(message) => {
                state.remove(message);
                state.messages.push(Message { is_late: true, ..message });
            }
            Fault::Lose(message) => {
                state.remove(message);
                self.time_out(state, message);
            }
            Fault::Close(message) => {
                state.remove(message);
                state.messages.push(Message {
                    is_awaited: false,
                    is_late: true,
                    is_cut_off: true,
                    ..message
                });
                let request = &mut state.requests[message.from];
                request.order =
                    if request.order == Order::Kept { Order::Lost } else { Order::LostAmongOthers };
                request.enter(Phase::Waiting);
            }
            Fault::Repeat(message) => {
                state.messages.push(Message { is_awaited: false, is_late: true, ..message });
                state.requests[message.from].in_doubt |= message.command == Command::Acquire;
            }
            Fault::MixUp(message) if self.has(Safeguard::Proof(message.command)) => {
                self.time_out(state, message);
            }
            Fault::MixUp(message) => {
                state.stop_listening(message.from);
                self.receive(state, message, true);
            }
            Fault::Cancel(number) => {
                let may_get_the_lock = state.may_still_get_the_lock(number) || state.awaits_answer(number);
                state.requests[number].in_doubt |= may_get_the_lock;
                self.end(state, number);
            }
            Fault::Cut(number) => self.cut(state, number),
            Fault::Crash(process) => {
                for request in (0..REQUESTS).filter(|request| process_of(*request) == process) {
                    if !state.requests[request].is_over() && state.requests[request].phase != Phase::New {
                        state.stop_listening(request);
                        state.requests[request].in_doubt = false;
                        state.requests[request].enter(Phase::Crashed);
                    }
                }
            }
            Fault::Forge(request) => state.entries[request] = true,
            Fault::FailOver => {
                state.key = state.replica.take();
                state.since_fail_over = Some(0);
            }
        }
        if state.faults_left == 0 {
            state.replica = None;
        }
    }
}
