//! The queue of background actions: releases and cleanups that run without a request waiting for
//! them.

use std::collections::VecDeque;
use std::mem::DropGuard;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::task_set::{CONGESTED, TaskSet};
use crate::lock::engine::outage::MeteredStore;

/// The maximum number of concurrent background actions. The limit keeps renewals from being delayed
/// when many cancelled requests need cleaning up at the same time.
const MAX_RUNNING: usize = 256;
/// The time after which a running action stops counting against `MAX_RUNNING` (see [`TaskSet`]).
/// Even a server in another region replies within this time, so a slower action is probably stuck
/// on a dead server.
pub(super) const SLOW_AFTER: Duration = Duration::from_millis(100);
/// The maximum number of queued actions. A full queue uses about 50 MB. Additional actions are
/// dropped, and the locks that they would have released expire after their TTL.
const MAX_WAITING: usize = 100_000;
/// The queue length at which backpressure starts: new acquisitions pause before contacting the
/// store. This lets the queue shrink, because a request that is cancelled before sending any
/// command needs no cleanup action.
const CROWDED: usize = 1_000;
/// The maximum time that an acquisition pauses for backpressure. This is half the default
/// `max_wait`.
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

/// A factory for a background action's future. If the runtime shuts down before the future
/// completes, the factory is called again so that another runtime can finish the action.
type Action = Box<dyn Fn(Arc<dyn MeteredStore>) -> BoxFuture<'static, ()> + Send>;
type UrgentAction = Box<dyn FnOnce(Arc<dyn MeteredStore>) -> BoxFuture<'static, ()> + Send>;

pub(crate) struct Backlog {
    /// The store handle used by background actions. Its connection is separate from the one used
    /// for renewals.
    store: Arc<dyn MeteredStore>,
    waiting: Arc<Mutex<VecDeque<Action>>>,
    urgent: Mutex<Vec<UrgentAction>>,
    is_crowded: AtomicBool,
    /// Whether thousands of actions are stuck on an unresponsive server. See
    /// [`TaskSet::is_congested`].
    is_congested: AtomicBool,
    /// Counts the running cleanups that are removing a lock token known to be in the store. Each
    /// such cleanup holds a clone of this `Arc`.
    stored_tokens: Arc<()>,
    /// Wakes the acquisitions that paused because too many background actions were waiting.
    relieved: Notify,
}

impl Backlog {
    pub(super) fn new(store: Arc<dyn MeteredStore>) -> Self {
        Self {
            store,
            waiting: Arc::default(),
            urgent: Mutex::default(),
            is_crowded: AtomicBool::new(false),
            is_congested: AtomicBool::new(false),
            stored_tokens: Arc::default(),
            relieved: Notify::new(),
        }
    }

    /// Queues an action, or returns `false` if the queue is full. A rejected action is dropped
    /// after the queue's mutex is unlocked.
    pub(super) fn push(&self, action: Action) -> bool {
        let mut waiting = self.waiting.lock();
        if waiting.len() >= MAX_WAITING {
            drop(waiting);
            return false;
        }
        waiting.push_back(action);
        if waiting.len() == CROWDED {
            self.is_crowded.store(true, Ordering::Relaxed);
        }
        true
    }

    /// Adds an action that starts immediately, and does not count against the limit of running
    /// actions.
    pub(super) fn push_urgent(&self, action: UrgentAction) {
        self.urgent.lock().push(action);
    }

    pub(super) fn start(&self, running: &mut TaskSet<()>) {
        let urgent = std::mem::take(&mut *self.urgent.lock());
        for action in urgent {
            running.start_slow(action(Arc::clone(&self.store)));
        }
        running.forget_ended();
        self.is_congested.store(running.is_congested(), Ordering::Relaxed);
        while running.quick() < MAX_RUNNING {
            let (action, left) = {
                let mut waiting = self.waiting.lock();
                (waiting.pop_front(), waiting.len())
            };
            // Resume acquisitions only when the queue has shrunk to half of the threshold. With a
            // single threshold, they would pause and resume with every action.
            if left < CROWDED / 2 && self.is_crowded.load(Ordering::Relaxed) {
                self.is_crowded.store(false, Ordering::Relaxed);
                self.relieved.notify_waiters();
            }
            let Some(action) = action else { return };
            let work = AssertUnwindSafe(action(Arc::clone(&self.store)));
            // If its runtime shuts down, the action is requeued, so that another runtime can finish it.
            let waiting = Arc::clone(&self.waiting);
            let unfinished = DropGuard::new(action, move |action| waiting.lock().push_front(action));
            running.start(Box::pin(async move {
                // An action that panics, for example in a metrics recorder, counts as ended, and is
                // not requeued.
                let _ = work.catch_unwind().await;
                drop(DropGuard::dismiss(unfinished));
            }));
        }
    }

    /// Whether so many actions are stuck on an unresponsive server that new actions may soon be
    /// delayed.
    pub(crate) fn is_congested(&self) -> bool {
        self.is_congested.load(Ordering::Relaxed)
    }

    /// Registers a cleanup whose token is known to be in the store. The cleanup is counted until
    /// the returned `Arc` is dropped.
    pub(crate) fn count_stored_token(&self) -> Arc<()> {
        Arc::clone(&self.stored_tokens)
    }

    /// Whether thousands of cleanups are trying to release locks that are probably still in the
    /// store. Under overload, cleanups for locks that were probably never acquired give up
    /// first. The others give up only if this returns `true`.
    pub(crate) fn has_many_stored_tokens(&self) -> bool {
        Arc::strong_count(&self.stored_tokens) > CONGESTED
    }

    /// Whether the action queue is so long that new acquisitions must pause.
    pub(crate) fn is_crowded(&self) -> bool {
        self.is_crowded.load(Ordering::Relaxed)
    }

    /// Waits up to [`LONGEST_PAUSE`] for the action queue to shrink enough for acquisitions to
    /// resume.
    pub(crate) async fn until_relieved(&self) {
        let relieved = self.relieved.notified();
        if self.is_crowded() {
            let _ = timeout(LONGEST_PAUSE, relieved).await;
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.lock().is_empty() && self.urgent.lock().is_empty()
    }
}
