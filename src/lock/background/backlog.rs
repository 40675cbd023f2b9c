//! Releases and clean-ups that no request waits for.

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

/// How many jobs run at a time. The number is limited, so that the clean-ups of many dropped
/// requests do not delay renewals.
const MAX_RUNNING: usize = 256;
/// A job that takes longer than this continues, but no longer counts against the limit of running
/// jobs, see [`TaskSet`]. A healthy server answers within this time, even from another region, so
/// such a job probably waits for a dead one.
pub(super) const SLOW_AFTER: Duration = Duration::from_millis(100);
/// How many jobs may wait, which needs about 50 MB. Further ones are dropped, and the locks that
/// they would have released expire with their ttl.
const MAX_WAITING: usize = 100_000;
/// When this many background jobs wait, new acquisitions pause before they ask the store. Each
/// request that is cancelled after it has asked the store can add one more job. With the pause,
/// clients that cancel their requests at once do so before that point, and add none.
const CROWDED: usize = 1_000;
/// For how long an acquisition pauses at most while the backlog is crowded: half of the default
/// `max_wait`.
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

/// Creates the future of a background job. If the runtime ends before that future does, this is
/// called again, so that another runtime finishes the job.
type Action = Box<dyn Fn(Arc<dyn MeteredStore>) -> BoxFuture<'static, ()> + Send>;
type UrgentJob = Box<dyn FnOnce(Arc<dyn MeteredStore>) -> BoxFuture<'static, ()> + Send>;

pub(crate) struct Backlog {
    /// The store's handle for these jobs. It has a connection that renewals do not use.
    store: Arc<dyn MeteredStore>,
    waiting: Arc<Mutex<VecDeque<Action>>>,
    urgent: Mutex<Vec<UrgentJob>>,
    is_crowded: AtomicBool,
    /// Whether thousands of jobs wait for a server that does not answer, see
    /// [`TaskSet::is_congested`].
    is_congested: AtomicBool,
    /// Counts the running clean-ups whose token is known to be in the store. Each of them holds a
    /// clone of this `Arc`.
    stored_tokens: Arc<()>,
    /// Wakes the acquisitions that have paused because too many background jobs were waiting.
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

    /// Returns `false` if too many jobs wait. Then the job is dropped, after the mutex was unlocked.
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

    /// Adds a job that starts at once, and does not count against the limit of running jobs.
    pub(super) fn push_urgent(&self, action: UrgentJob) {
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
            // Acquisitions continue only when half of the jobs are gone. With one threshold, they
            // would pause and continue again with each job.
            if left < CROWDED / 2 && self.is_crowded.load(Ordering::Relaxed) {
                self.is_crowded.store(false, Ordering::Relaxed);
                self.relieved.notify_waiters();
            }
            let Some(action) = action else { return };
            let work = AssertUnwindSafe(action(Arc::clone(&self.store)));
            let mut started = Started { action: Some(action), waiting: Arc::clone(&self.waiting) };
            running.start(Box::pin(async move {
                // A job that panics, for example in a metrics recorder, counts as ended, and is not
                // put back.
                let _ = work.catch_unwind().await;
                started.end();
            }));
        }
    }

    /// Whether so many jobs wait for a server that does not answer that they may soon delay others.
    pub(crate) fn is_congested(&self) -> bool {
        self.is_congested.load(Ordering::Relaxed)
    }

    /// Counts one clean-up of a token that is known to be in the store, until the result is
    /// dropped.
    pub(crate) fn count_stored_token(&self) -> Arc<()> {
        Arc::clone(&self.stored_tokens)
    }

    /// Whether thousands of running clean-ups have a token that is probably in the store. These
    /// clean-ups give up last when the backlog is congested: only if this is true, because stopping
    /// all others would then not be enough.
    pub(crate) fn has_many_stored_tokens(&self) -> bool {
        Arc::strong_count(&self.stored_tokens) > CONGESTED
    }

    /// Whether so many jobs wait that new acquisitions have to pause.
    pub(crate) fn is_crowded(&self) -> bool {
        self.is_crowded.load(Ordering::Relaxed)
    }

    /// Waits until fewer jobs wait, for at most [`LONGEST_PAUSE`].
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

/// Puts a job back if it is dropped with its runtime, so that another runtime continues.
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
