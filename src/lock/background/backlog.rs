//! The queue of background actions: releases and cleanups that run without a request waiting for
//! them.

use std::collections::VecDeque;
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
use crate::lock::outage::MeteredStore;

/// How many actions run at a time. The number is limited, so that the cleanups of many dropped
/// requests do not delay renewals.
const MAX_RUNNING: usize = 256;
/// An action that takes longer than this continues, but no longer counts against the limit of
/// running actions, see [`TaskSet`]. A healthy server answers within this time, even from another
/// region, so such an action probably waits for a dead one.
pub(super) const SLOW_AFTER: Duration = Duration::from_millis(100);
/// The maximum number of queued actions, which need about 50 MB. Additional actions are dropped,
/// and the locks that they would have released expire after their TTL.
const MAX_WAITING: usize = 100_000;
/// When this many actions are queued, new acquisitions pause before they contact the store. This is
/// backpressure: a request that is cancelled after it sent a command can queue one more cleanup,
/// but a request that is cancelled during the pause queues none.
const CROWDED: usize = 1_000;
/// The longest time that an acquisition pauses while too many actions are queued: half of the
/// default `max_wait`.
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

/// A factory for a background action's future. If the runtime shuts down before the future
/// completes, the factory is called again so that another runtime can finish the action.
type Action = Box<dyn Fn(Arc<dyn MeteredStore>) -> BoxFuture<'static, ()> + Send>;
type UrgentAction = Box<dyn FnOnce(Arc<dyn MeteredStore>) -> BoxFuture<'static, ()> + Send>;

pub(crate) struct Backlog {
    /// The store's handle for these actions. It has a connection that renewals do not use.
    store: Arc<dyn MeteredStore>,
    waiting: Arc<Mutex<VecDeque<Action>>>,
    urgent: Mutex<Vec<UrgentAction>>,
    is_crowded: AtomicBool,
    /// Whether thousands of actions wait for a server that does not answer, see
    /// [`TaskSet::is_congested`].
    is_congested: AtomicBool,
    /// Counts the running cleanups whose token is known to be in the store. Each of them holds a
    /// clone of this `Arc`.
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

    /// Queues an action. If the queue is full, this unlocks the mutex, drops the action and returns
    /// `false`.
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
            let mut started = Started { action: Some(action), waiting: Arc::clone(&self.waiting) };
            running.start(Box::pin(async move {
                // An action that panics, for example in a metrics recorder, counts as ended, and is
                // not requeued.
                let _ = work.catch_unwind().await;
                started.end();
            }));
        }
    }

    /// Whether actions that are stuck on an unresponsive server are close to delaying other
    /// actions.
    pub(crate) fn is_congested(&self) -> bool {
        self.is_congested.load(Ordering::Relaxed)
    }

    /// Registers a cleanup whose token is known to be in the store. The cleanup is counted until
    /// the returned `Arc` is dropped.
    pub(crate) fn count_stored_token(&self) -> Arc<()> {
        Arc::clone(&self.stored_tokens)
    }

    /// Whether thousands of running cleanups have a token that is probably still stored. Under
    /// overload, cleanups of other tokens are abandoned first. If this returns `true`, that is not
    /// enough, and cleanups of stored tokens are abandoned too.
    pub(crate) fn has_many_stored_tokens(&self) -> bool {
        Arc::strong_count(&self.stored_tokens) > CONGESTED
    }

    /// Whether so many actions wait that new acquisitions have to pause.
    pub(crate) fn is_crowded(&self) -> bool {
        self.is_crowded.load(Ordering::Relaxed)
    }

    /// Waits until the queue of actions has shrunk, for at most [`LONGEST_PAUSE`].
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

/// Requeues an unfinished action when its runtime shuts down, so that another runtime can finish
/// it.
struct Started {
    action: Option<Action>,
    waiting: Arc<Mutex<VecDeque<Action>>>,
}

impl Started {
    fn end(&mut self) {
        self.action = None;
    }
}

impl Drop for Started {
    fn drop(&mut self) {
        if let Some(action) = self.action.take() {
            self.waiting.lock().push_front(action);
        }
    }
}
