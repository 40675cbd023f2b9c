//! Whether a store may lock on its server: the verdict of the startup check, or of a *question* that
//! the store asks by itself.
//!
//! The question follows a grant instead of preceding the attempt. It then adds no wait and no
//! connection to an outage, and a server that returns from one is judged before its first lock is
//! used. A grant also proves that the server accepts writes, which a replica without `INFO` does not
//! reveal otherwise.
//!
//! | last verdict | an attempt |
//! |---|---|
//! | passed | is not affected |
//! | not asked yet | waits for the question after its grant |
//! | refused | fails without a command. Once a second, an attempt is sent and waits for a new question |
//! | no answer, or an error reply | keeps its grant, and repeats the question in the background if that is due |

pub(super) mod info;
pub(super) mod risks;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use self::risks::{Accepted, Judged};
use super::connection::transport::task::spawn_to_end;
use super::diagnosis::Warned;
use super::routing::router::Router;
use crate::clock::{Clock, Moment};
use crate::store::{Attempt, StoreError};

/// The pause between two questions. After a refusal, it bounds how long locks still fail once the
/// operator has changed the setting.
const PAUSE: Duration = Duration::from_secs(1);
/// Each question without an answer doubles the pause up to this value, because a question opens a
/// connection to every master, and one master can stay down for hours.
const LONGEST_PAUSE: Duration = Duration::from_secs(16);
/// The minimum timeout of each step of a question. A question continues after its locks have stopped
/// waiting, so a slow server is judged too.
const MIN_TIMEOUT: Duration = Duration::from_secs(4);
/// How long an attempt may overrun its timeout while the question connects to a distant server. After
/// an overrun of 1 s, the engine would assume that the caller has stopped polling.
const MAX_OVERRUN: Duration = Duration::from_millis(750);

/// Shared by all parts of a store.
#[derive(Default)]
pub(super) struct Verdict {
    pub(super) accepted: Accepted,
    /// Kept outside `state`, so that an attempt on a judged server costs only one load.
    has_passed: AtomicBool,
    state: watch::Sender<State>,
}

#[derive(Default)]
struct State {
    /// Stays until an answer replaces it, because a server that is silent has not become safe.
    refusal: Option<StoreError>,
    /// When the next question may start. `None` before the first.
    ask_at: Option<Moment>,
    /// Until when granted locks wait for the question in progress.
    wait_until: Option<Moment>,
    /// The pause after the last question, if that got no answer.
    backoff: Duration,
}

impl State {
    fn is_due(&self, now: Moment) -> bool {
        self.ask_at.is_none_or(|at| now >= at)
    }
}

impl Verdict {
    /// If both risks are accepted, no answer could refuse the server, so the store does not ask.
    pub(super) fn accepting(accepted: Accepted) -> Self {
        Self {
            accepted,
            has_passed: AtomicBool::new(accepted.eviction && accepted.writable_replica),
            ..Self::default()
        }
    }

    pub(super) fn passed() -> Self {
        Self { has_passed: AtomicBool::new(true), ..Self::default() }
    }

    pub(super) fn has_passed(&self) -> bool {
        self.has_passed.load(Ordering::Acquire)
    }

    /// Records a result of [`risks::judge`].
    pub(super) fn record(&self, judged: &Result<Judged, StoreError>) {
        self.state.send_modify(|state| {
            let mut pause = PAUSE;
            match judged {
                Ok(Judged::Passed) => {
                    state.refusal = None;
                    self.has_passed.store(true, Ordering::Release);
                }
                Err(error) if error.allows_two_holders() => {
                    state.refusal = Some(error.clone());
                    self.has_passed.store(false, Ordering::Release);
                }
                Ok(Judged::Undecided) | Err(_) if state.refusal.is_some() => {}
                Ok(Judged::Undecided) | Err(_) => {
                    state.backoff = (state.backoff * 2).clamp(PAUSE, LONGEST_PAUSE);
                    pause = state.backoff;
                }
            }
            (state.ask_at, state.wait_until) = (Some(Clock::system().now() + pause), None);
        });
    }

    /// Fails if the server was refused so recently that an attempt is of no use.
    pub(super) fn before_attempt(&self) -> Result<(), StoreError> {
        let state = self.state.borrow();
        let is_recent = !state.is_due(Clock::system().now());
        state.refusal.clone().filter(|_| is_recent).map_or(Ok(()), Err)
    }

    /// Fails if the lock of `attempt`, which `began` then, must not be used. The caller releases it.
    pub(super) async fn after_grant(
        self: &Arc<Self>,
        router: &Router,
        warned: &Arc<Warned>,
        attempt: &Attempt<'_>,
        began: Moment,
    ) -> Result<(), StoreError> {
        let (now, handshake) = (Clock::system().now(), router.connector().usual_handshake());
        let limit = MIN_TIMEOUT.max(attempt.timeout) + handshake;
        let give_up_at = began + attempt.timeout + handshake.min(MAX_OVERRUN);
        if self.start_question(now, limit, give_up_at) {
            let (verdict, router, warned) = (Arc::clone(self), router.clone(), Arc::clone(warned));
            let key = attempt.key.clone();
            // The question has a task of its own, because its first caller may be dropped.
            spawn_to_end(async move {
                let (answers, mut findings) = (info::read_all(&router, &key, limit).await, Vec::new());
                let judged = risks::judge(&router, &answers, verdict.accepted, &mut findings);
                findings.iter().for_each(|finding| warned.log(finding));
                verdict.record(&judged);
            });
        }
        let mut state = self.state.subscribe();
        let wait_until = state.borrow().wait_until;
        if let Some(until) = wait_until.map(|until| until.min(give_up_at)).filter(|until| now < *until) {
            drop(timeout(until.since(now), state.wait_for(|state| state.wait_until.is_none())).await);
        }
        self.unless_refused()
    }

    /// Fails if the last answer has refused the server.
    pub(super) fn unless_refused(&self) -> Result<(), StoreError> {
        self.state.borrow().refusal.clone().map_or(Ok(()), Err)
    }

    /// Returns `true` if the caller has to ask now.
    fn start_question(&self, now: Moment, limit: Duration, give_up_at: Moment) -> bool {
        self.state.send_if_modified(|state| {
            let starts = state.is_due(now) && !self.has_passed();
            if starts {
                // Behind a proxy that never answers `INFO`, a wait for each repeat would slow requests
                // down forever.
                let is_awaited = state.ask_at.is_none() || state.refusal.is_some();
                state.wait_until = is_awaited.then_some(give_up_at);
                // A question whose runtime ends or is blocked records nothing, and must be replaced.
                state.ask_at = Some(now + limit + PAUSE);
            }
            starts
        })
    }
}
