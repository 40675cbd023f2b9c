//! The state of Redis, the processes and the network.

use super::{FAULTS, Fault, REQUESTS, TTL, process_of};

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct State {
    pub(super) key: Option<Key>,
    /// The replica's copy of the key.
    pub(super) replica: Option<Key>,
    /// Ticks since the last failover, capped at the TTL.
    pub(super) since_fail_over: Option<u8>,
    pub(super) requests: [Request; REQUESTS],
    /// Which requests have an entry in the queue in Redis.
    pub(super) entries: [bool; REQUESTS],
    /// Commands and answers in flight, sorted.
    pub(super) messages: Vec<Message>,
    pub(super) missed_tick: bool,
    pub(super) faults_left: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Key {
    pub(super) owner: usize,
    /// Ticks until the key expires.
    pub(super) left: u8,
    /// Ticks since the owner last set or renewed the key.
    pub(super) unused: u8,
    /// Whether the key is only reserved for a waiter that has not acquired it yet.
    pub(super) is_offer: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Request {
    pub(super) phase: Phase,
    /// An attempt was not answered, and may still be executed.
    pub(super) in_doubt: bool,
    pub(super) order: Order,
    /// How many releases the request has sent in [`Phase::Repeating`].
    pub(super) repeats: u8,
    /// Ticks since the last command was sent, by the clock of the process.
    pub(super) sent: u8,
    /// For a holder: ticks since it sent the latest command that Redis confirmed.
    pub(super) confirmed: u8,
}

/// Whether a release reaches Redis after all attempts of its request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Order {
    Kept,
    /// The connection of one attempt was closed, so a release can overtake the attempt. A release
    /// that finds the token proves that the attempt arrived.
    Lost,
    /// Like `Lost`, but another command may also have stored the token, so finding it does not
    /// prove that the attempt arrived.
    LostAmongOthers,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Phase {
    New,
    /// The request waits behind another request of its process.
    Queued,
    Acquiring,
    /// Another token holds the lock. The next attempt follows after a tick.
    Waiting,
    Holding,
    Releasing,
    /// The request ended, but its token may be in Redis.
    CleaningUp,
    /// The request ended, but an attempt on a closed connection may still arrive. A release follows
    /// in each tick.
    Repeating,
    /// The work was cut, and what it has sent may still take effect.
    Cut,
    Ended,
    Crashed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Message {
    pub(super) from: usize,
    pub(super) command: Command,
    /// `None` for a command. For a reply, whether the command succeeded.
    pub(super) answer: Option<bool>,
    /// Whether the process is still waiting for the reply.
    pub(super) is_awaited: bool,
    /// Whether the message is delayed, and can take any number of ticks to arrive.
    pub(super) is_late: bool,
    /// Whether the message's connection was closed, so that any other command can overtake it.
    pub(super) is_cut_off: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Command {
    Acquire,
    Renew,
    Release,
    /// Hands the lock over to the request with this index.
    HandOver(usize),
    /// A release after an attempt or a handover that was not answered.
    CleanUp,
    /// The cleanup's second release, sent one timeout after the first.
    SecondCleanUp,
}

impl Request {
    const NEW: Self =
        Self { phase: Phase::New, in_doubt: false, order: Order::Kept, repeats: 0, sent: 0, confirmed: 0 };

    pub(super) fn is_over(&self) -> bool {
        matches!(self.phase, Phase::Cut | Phase::Ended | Phase::Crashed)
    }

    /// Whether this request is at the head of its process's queue, so that later requests wait for
    /// it.
    pub(super) fn is_head(&self) -> bool {
        matches!(self.phase, Phase::Acquiring | Phase::Waiting | Phase::Holding | Phase::Releasing)
    }

    pub(super) fn enter(&mut self, phase: Phase) {
        *self = Self { phase, in_doubt: self.in_doubt, order: self.order, ..Self::NEW };
    }
}

impl Message {
    fn is_attempt(&self) -> bool {
        self.command == Command::Acquire && self.answer.is_none()
    }
}

impl State {
    pub(super) fn new() -> Self {
        Self {
            key: None,
            replica: None,
            since_fail_over: None,
            requests: [Request::NEW; REQUESTS],
            entries: [false; REQUESTS],
            messages: Vec::new(),
            missed_tick: false,
            faults_left: FAULTS,
        }
    }

    /// Whether a holder may not have noticed yet that a failover lost its lock.
    pub(super) fn is_failing_over(&self) -> bool {
        self.since_fail_over.is_some_and(|ticks| ticks < TTL)
    }

    pub(super) fn start(&mut self, request: usize) {
        let of_process = |other: &usize| process_of(*other) == process_of(request);
        if (0..REQUESTS).filter(of_process).any(|other| self.requests[other].is_head()) {
            self.requests[request].enter(Phase::Queued);
        } else {
            self.attempt(request);
        }
    }

    pub(super) fn attempt(&mut self, request: usize) {
        self.requests[request].enter(Phase::Acquiring);
        self.send(request, Command::Acquire);
    }

    pub(super) fn send(&mut self, from: usize, command: Command) {
        self.requests[from].sent = 0;
        self.messages.push(Message {
            from,
            command,
            answer: None,
            is_awaited: true,
            is_late: false,
            is_cut_off: false,
        });
    }

    pub(super) fn awaits_answer(&self, request: usize) -> bool {
        self.messages.iter().any(|message| message.from == request && message.is_awaited)
    }

    pub(super) fn remove(&mut self, message: Message) {
        if let Some(index) = self.messages.iter().position(|other| *other == message) {
            self.messages.remove(index);
        }
    }

    /// Answers to the request are ignored from now on. Commands in flight still arrive.
    pub(super) fn stop_listening(&mut self, request: usize) {
        self.messages.retain(|message| message.from != request || message.answer.is_none());
        for message in self.messages.iter_mut().filter(|message| message.from == request) {
            message.is_awaited = false;
        }
    }

    pub(super) fn next_in_queue(&self, head: usize) -> Option<usize> {
        let is_next = |other: &usize| {
            process_of(*other) == process_of(head) && self.requests[*other].phase == Phase::Queued
        };
        (0..REQUESTS).find(is_next)
    }

    /// Whether a command in flight can give the lock to the request.
    pub(super) fn may_still_get_the_lock(&self, request: usize) -> bool {
        let is_handed_over = |message: &Message| message.command == Command::HandOver(request);
        self.attempts(request) || self.messages.iter().any(is_handed_over)
    }

    /// Whether an attempt of the request is in flight to Redis, on an open connection.
    fn attempts(&self, request: usize) -> bool {
        let is_attempt = |message: &Message| message.is_attempt() && !message.is_cut_off;
        self.messages.iter().any(|message| message.from == request && is_attempt(message))
    }

    /// Whether the command reaches Redis only after another one that is in flight.
    pub(super) fn is_behind_another(&self, message: Message) -> bool {
        match message.command {
            Command::CleanUp => self.attempts(message.from),
            Command::SecondCleanUp => self.may_still_get_the_lock(message.from),
            _ => false,
        }
    }

    /// Whether Redis has reserved the lock for the request, or may still do so because the request
    /// is queued.
    pub(super) fn may_be_offered(&self, request: usize) -> bool {
        self.entries[request] || self.key.is_some_and(|key| key.is_offer && key.owner == request)
    }

    pub(super) fn faults_with_closed_connections(&self) -> Vec<Fault> {
        let mut faults = self.possible_faults();
        faults.retain(|fault| matches!(fault, Fault::Cancel(_)));
        let attempts = self.messages.iter().filter(|message| message.is_attempt() && message.is_awaited);
        faults.extend(attempts.copied().map(Fault::Close));
        faults
    }

    pub(super) fn possible_faults(&self) -> Vec<Fault> {
        let mut faults = vec![Fault::FailOver, Fault::Crash(0), Fault::Crash(1)];
        for (number, request) in self.requests.iter().enumerate() {
            if matches!(request.phase, Phase::Queued | Phase::Acquiring | Phase::Waiting) {
                faults.push(Fault::Cancel(number));
            }
            if request.phase == Phase::Holding {
                faults.extend([Fault::Forge(number), Fault::Cut(number)]);
            }
        }
        for &message in &self.messages {
            if !message.is_late {
                faults.push(Fault::Delay(message));
            }
            if message.is_awaited {
                faults.extend([Fault::Lose(message), Fault::MixUp(message)]);
                if message.answer.is_none() {
                    faults.push(Fault::Repeat(message));
                }
            }
        }
        faults
    }
}
