//! The owner of a token, from its first attempt to its confirmed removal.
//!
//! An acquisition makes a [`Claim`] and moves it into the held lock. A token leaves the store in
//! one of two ways:
//!
//! - **The first release** of a held lock, which is counted and may hand the lock over.
//! - **A [`CleanUp`],** for everything else. A claim notes each way in which its token may be in the
//!   store ([`Traces`]) *before* it sends the command. If a trace is left when the claim ends or is
//!   dropped, it becomes one background job.
//!
//! So no path has to remember a duty. The record in the table and the task that a shutdown waits
//! for go with the token: a claim passes both to its clean-up, which gives them up when it ends.

mod clean_up;

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio_util::task::task_tracker::TaskTrackerToken;

pub(crate) use self::clean_up::give_back;
use self::clean_up::{CleanUp, Plan};
use crate::clock::Moment;
use crate::key::LockKey;
use crate::lock::engine::LockContext;
use crate::lock::keeper::WakeUps;
use crate::lock::table::{Departure, Handed, LocalHolder, Next, Request, Successor, Table, Ticket};
use crate::store::queue::Turn;
use crate::store::{OwnerToken, Unanswered};

pub(crate) struct Claim {
    pub(crate) context: Arc<LockContext>,
    pub(crate) token: OwnerToken,
    pub(crate) ticket: Ticket,
    /// The connections that may still deliver an attempt.
    pub(crate) unanswered: Unanswered,
    /// `None` when the claim has ended.
    duty: Mutex<Option<Duty>>,
}

struct Duty {
    traces: Traces,
    /// A shutdown waits while this exists.
    task: Option<TaskTrackerToken>,
}

/// Why a token may be in the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Traces {
    /// An attempt was not answered, and may still arrive.
    pub(crate) attempt: bool,
    /// The lock was granted too late to be used, or handed over without an answer.
    pub(crate) grant: bool,
    /// The token has held the lock, and its release is not confirmed.
    pub(crate) hold: bool,
    /// The token may have an entry in the queue of the store, and so get an offer.
    pub(crate) entry: bool,
}

/// How a held lock has ended.
#[derive(Clone, Copy, Default)]
pub(crate) struct Ending {
    /// The store may still have the token.
    pub(crate) is_stored: bool,
    /// The lock is to stay held until then, see [`give_back`].
    pub(crate) kept_until: Moment,
    /// The release was not permitted, so nothing is sent until the probe succeeds again.
    pub(crate) awaits_permission: bool,
    /// How long the release took, if one was sent.
    pub(crate) round_trip: Option<Duration>,
    /// See [`Departure::was_passed_on`].
    pub(crate) was_passed_on: bool,
}

impl Claim {
    /// Enters the table, and returns the first step.
    pub(crate) fn new(
        context: &Arc<LockContext>,
        key: LockKey,
        token: OwnerToken,
        request: Request,
        now: Moment,
    ) -> (Self, Next) {
        let duty = Duty { traces: Traces::default(), task: Some(context.engine.tasks.token()) };
        let (ticket, next) = context.engine.table.enter(key, &token, request, now);
        let (context, duty) = (Arc::clone(context), Mutex::new(Some(duty)));
        (Self { context, token, ticket, unanswered: Unanswered::new(), duty }, next)
    }

    /// The key that it wants, or the place that it holds.
    pub(crate) fn key(&self) -> &LockKey {
        self.ticket.key()
    }

    fn table(&self) -> &Table {
        &self.context.engine.table
    }

    /// Changes the traces, and returns them as they were.
    pub(crate) fn note(&mut self, change: impl FnOnce(&mut Traces)) -> Traces {
        let Some(Duty { traces, .. }) = self.duty.get_mut() else { return Traces::default() };
        let before = *traces;
        change(traces);
        before
    }

    /// See [`Table::hold`].
    pub(crate) fn hold(
        &self,
        holder: Weak<dyn LocalHolder>,
        wake_ups: Option<WakeUps>,
        times: (Moment, Moment),
    ) {
        self.table().hold(&self.ticket, holder, wake_ups, times);
    }

    /// The lock is lost. Unless its token `is_stored`, a shutdown need not wait for it.
    pub(crate) fn lose(&self, is_stored: bool, now: Moment) {
        self.table().lose(&self.ticket, now);
        let task = self.duty.lock().as_mut().filter(|_| !is_stored).and_then(|duty| duty.task.take());
        drop(task);
    }

    /// See [`Table::go_on`].
    pub(crate) fn go_on(&self, now: Moment) {
        self.table().go_on(&self.ticket, now);
    }

    /// See [`Table::release`].
    pub(crate) fn release(&self, may_hand_over: bool, now: Moment) -> (Turn, Option<Box<Successor>>) {
        self.table().release(&self.ticket, may_hand_over, now)
    }

    /// Tells the successor what became of the hand-over, if there is one and it does not know yet.
    pub(crate) fn handed_over(&self, handed: Handed, now: Moment) {
        if let Some(orphan) = self.table().handed_over(&self.ticket, handed, now) {
            self.adopt(orphan, now);
        }
    }

    /// Ends the claim of a successor whose request has left during the hand-over.
    #[cold]
    fn adopt(&self, orphan: Successor, now: Moment) {
        let duty = Duty { traces: Traces::default(), task: None };
        let claim = Self {
            context: Arc::clone(&self.context),
            ticket: self.ticket.of(&orphan),
            token: orphan.token,
            unanswered: Unanswered::new(),
            duty: Mutex::new(None),
        };
        claim.depart(duty, Ending::default(), orphan.request.ttl, now);
    }

    /// Ends the claim of a held lock. Only the first call counts.
    pub(crate) fn end(&self, ending: Ending, now: Moment) {
        let Some(mut duty) = self.duty.lock().take() else { return };
        duty.traces.hold = ending.is_stored;
        self.depart(duty, ending, self.context.settings.ttl(), now);
    }

    /// `ttl` is how long the token can hold the lock.
    fn depart(&self, Duty { mut traces, task }: Duty, ending: Ending, ttl: Duration, now: Moment) {
        let kept_until = if traces.hold { ending.kept_until } else { Moment(0) };
        let departure = Departure {
            needs_clean_up: traces != Traces::default(),
            explains_nothing: kept_until > now,
            was_removed: !traces.hold && ending.round_trip.is_some(),
            round_trip: ending.round_trip,
            was_passed_on: ending.was_passed_on,
        };
        let left = self.table().depart(&self.ticket, departure, now);
        if let Some(orphan) = left.orphan {
            self.adopt(orphan, now);
        }
        traces.grant |= left.was_handed_over;
        if traces != Traces::default() && !left.is_orphan {
            let task = task.unwrap_or_else(|| self.context.engine.tasks.token());
            let plan = Plan { traces, ttl, kept_until, awaits_permission: ending.awaits_permission };
            CleanUp::new(&self.context, (&self.ticket, &self.token), self.unanswered.take(), plan, task)
                .start();
        }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        if let Some(duty) = self.duty.get_mut().take() {
            let now = self.context.engine.clock.now();
            self.depart(duty, Ending::default(), self.context.settings.ttl(), now);
        }
    }
}
