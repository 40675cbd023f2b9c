//! Watches keys for changes. When a key changes, this module looks up its current owner and
//! notifies the key's local waiters and holders.
//!
//! The *watch* is the connection that receives change notifications from the store. Without it, a
//! lost lock is noticed only at the next renewal, and waiting requests poll. A failed watch is
//! reopened with backoff, as long as any key needs notifications.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::observer::{Observer, Pace, PacedReads, interested};
use super::task_set::TaskSet;
use crate::clock::{Clock, Moment};
use crate::key::LockKey;
use crate::lock::backoff::Backoff;
use crate::lock::engine::outage::MeteredStore;
use crate::log;
use crate::store::{
    Change, ChangeSink, Evidence, KeyWatch, OpenedWatch, Ownership, StoreError, StoreErrorKind,
};
use crate::telemetry::StoreMetrics;

/// The initial backoff before reopening the watch. The usual cause is just a dropped connection, so
/// the first retry comes quickly.
const FIRST_PAUSE: Duration = Duration::from_millis(20);
/// The maximum backoff, before jitter, between attempts to reopen a failed watch.
const LAST_PAUSE: Duration = Duration::from_secs(1);
/// The delay before retrying if the server rejected the watch as unsupported or not permitted.
/// Redis logs each rejection, so retries are kept infrequent.
const REFUSED_PAUSE: Duration = Duration::from_secs(30);
/// How often the watch connection is tested by reading one watched key, which costs one Redis
/// script call. Without this test, a silently dropped connection would go unnoticed and all changes
/// would be missed.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// How long the watch connection stays open while no keys are being watched. A watch that has failed
/// and has no observers reports its failure for the same time.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// Observers that no longer need notifications are purged whenever the total number of observers
/// has doubled since the last purge. Below this total, no purge runs.
const MIN_SWEEP: usize = 256;
/// The maximum number of concurrent reads. A pending read uses about as much memory as a held lock,
/// so reading every key concurrently would double memory use.
const MAX_READS: usize = 32;
/// The time after which a pending read stops counting against the concurrency limit, see
/// [`TaskSet`]. A batch of reads stuck on a dead cluster node therefore delays reads on other nodes
/// by at most this long.
const SLOW_AFTER: Duration = Duration::from_millis(20);

pub(super) struct Watch {
    store: Arc<dyn MeteredStore>,
    clock: Clock,
    metrics: StoreMetrics,
    state: State,
    /// A generation counter, incremented each time the watch is opened. Messages are tagged with
    /// the generation so that stale ones from an earlier connection can be detected.
    number: u64,
    /// The observers, indexed by lock key and memory address. Most keys have only one observer.
    observers: BTreeMap<(LockKey, usize), Weak<dyn Observer>>,
    sweep_at: usize,
    backoff: Backoff,
    /// Whether a watch failure has been logged, in which case the recovery is logged too.
    failure_logged: bool,
    sender: UnboundedSender<(u64, Change)>,
    changes: UnboundedReceiver<(u64, Change)>,
    tasks: JoinSet<Finished>,
    /// The memory addresses of observers whose last read failed. Those reads are retried after
    /// [`CHECK_EVERY`].
    paused: HashSet<usize>,
    reads: TaskSet<ReadResult>,
    /// High-priority reads, triggered by a change notification or a new observer. They start as
    /// soon as the concurrency limit allows.
    urgent: VecDeque<(Arc<dyn Observer>, Cause)>,
    paced: PacedReads,
    /// Low-priority reads that guard against missed notifications. There can be many of these, so
    /// they start only when `urgent` is empty.
    checks: VecDeque<Arc<dyn Observer>>,
    /// Whether to re-read every key once the `checks` queue is empty. Set if the store reports that
    /// any key may have changed (`Change::All`) while earlier checks are still queued.
    check_all_again: bool,
}

/// Why the watch reads a key: because the store reported a change, or as a precaution.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// The store sent a change notification for this key.
    Notification,
    /// A precautionary read, made because the observer is new or a notification may have been
    /// missed.
    Check,
}

/// The result of reading an observer's key.
struct ReadResult {
    observer: Arc<dyn Observer>,
    result: Result<Ownership, StoreError>,
    /// The connection generation (`Watch::number`) that the read was sent on. A result from an
    /// older generation must neither close the current connection nor mark it as healthy.
    number: u64,
}

enum State {
    Closed {
        retry_at: Moment,
        /// When the gauge changes from 0 to NaN if there are no observers. `None` if the gauge is
        /// NaN already.
        ///
        /// Nothing reopens a watch without observers, so a lasting 0 would raise
        /// `TowerLockWatchDown` long after the store has recovered. An immediate NaN would hide a
        /// connection that hangs, because its reads fail only after their requests have ended.
        forget_failure_at: Option<Moment>,
    },
    Opening,
    Open {
        watch: Arc<dyn KeyWatch>,
        check_at: Moment,
        /// Whether no keys were being watched at the last periodic check. If there are still none
        /// at the next check, the connection is closed.
        is_idle: bool,
    },
    /// The store does not report changes.
    Unsupported,
}

/// The result of a helper task, which either opens the watch connection or sleeps before a failed
/// read is retried.
enum Finished {
    Opened(OpenedWatch),
    /// An earlier read of this observer's key failed, and it is now time to retry.
    Paused(Weak<dyn Observer>),
}

impl Watch {
    pub(super) fn new(store: Arc<dyn MeteredStore>, clock: Clock, metrics: StoreMetrics) -> Self {
        let (sender, changes) = unbounded_channel();
        Self {
            store,
            clock,
            metrics,
            state: State::Closed { retry_at: Moment::ORIGIN, forget_failure_at: None },
            number: 0,
            observers: BTreeMap::new(),
            sweep_at: MIN_SWEEP,
            backoff: new_backoff(),
            failure_logged: false,
            sender,
            changes,
            tasks: JoinSet::new(),
            paused: HashSet::new(),
            reads: TaskSet::new(SLOW_AFTER),
            urgent: VecDeque::new(),
            paced: PacedReads::default(),
            checks: VecDeque::new(),
            check_all_again: false,
        }
    }

    /// Waits for the next event, such as a change notification, a reply or a timer, and handles it.
    /// The background task calls this in a loop. Cancel safe.
    pub(super) async fn handle_next_event(&mut self) {
        let now = self.clock.now();
        let pause = self.due_at().map(|at| at.since(now));
        let paced = self.paced.due_at().map(|at| at.since(now));
        tokio::select! {
            Some((number, change)) = self.changes.recv() => self.changed(number, change),
            Some(Ok(finished)) = self.tasks.join_next() => match finished {
                Finished::Opened(result) => self.opened(result),
                Finished::Paused(observer) => {
                    self.paused.remove(&observer.as_ptr().addr());
                    if let Some(observer) = interested(&observer) {
                        self.check(observer);
                    }
                }
            },
            read_finished = self.reads.next(), if !self.reads.is_empty() => {
                self.start_reads();
                if self.checks.is_empty() && std::mem::take(&mut self.check_all_again) {
                    self.check_all();
                }
                if let Some(read_finished) = read_finished {
                    self.read_finished(read_finished);
                }
            }
            () = sleep(pause.unwrap_or_default()), if pause.is_some() => self.maintain(),
            () = sleep(paced.unwrap_or_default()), if paced.is_some() => {
                for observer in self.paced.take_round(self.clock.now()) {
                    self.look(observer, Cause::Notification);
                }
            }
        }
    }

    pub(super) fn add(&mut self, observer: Arc<dyn Observer>) {
        if matches!(self.state, State::Unsupported) {
            return observer.unwatched();
        }
        self.sweep();
        if let State::Open { check_at, is_idle, .. } = &mut self.state {
            *check_at = (*check_at).min(self.clock.now() + CHECK_EVERY);
            *is_idle = false;
        }
        let address = Arc::as_ptr(&observer).addr();
        self.observers.insert((observer.owned().key.clone(), address), Arc::downgrade(&observer));
        self.look(observer, Cause::Check);
    }

    /// Returns when [`maintain`](Self::maintain) is next due.
    fn due_at(&self) -> Option<Moment> {
        match self.state {
            State::Closed { forget_failure_at, .. } if self.observers.is_empty() => forget_failure_at,
            State::Closed { retry_at, .. } => Some(retry_at),
            State::Open { check_at, .. } => Some(check_at),
            State::Opening | State::Unsupported => None,
        }
    }

    fn sweep(&mut self) {
        if self.observers.len() >= self.sweep_at {
            self.observers.retain(|_, observer| interested(observer).is_some());
            self.sweep_at = MIN_SWEEP.max(self.observers.len() * 2);
        }
    }

    fn look(&mut self, observer: Arc<dyn Observer>, cause: Cause) {
        self.urgent.push_back((observer, cause));
        self.start_reads();
    }

    fn check(&mut self, observer: Arc<dyn Observer>) {
        self.checks.push_back(observer);
        self.start_reads();
    }

    fn check_all(&mut self) {
        self.all_interested().into_iter().for_each(|observer| self.check(observer));
    }

    fn all_interested(&self) -> Vec<Arc<dyn Observer>> {
        self.observers.values().filter_map(interested).collect()
    }

    /// Periodic maintenance of the watch connection: opens it if it is closed, checks that it still
    /// works, or closes it if no key is watched. A closed watch without observers stays closed, and
    /// only stops reporting its last failure.
    fn maintain(&mut self) {
        if let State::Open { check_at, is_idle, .. } = &mut self.state {
            let now = self.clock.now();
            if let Some(observer) = self.observers.values().find_map(interested) {
                *check_at = now + CHECK_EVERY;
                self.check(observer);
            } else if std::mem::replace(is_idle, true) {
                self.state = State::Closed { retry_at: now, forget_failure_at: None };
                self.metrics.set_watch_up(None);
            } else {
                *check_at = now + IDLE_TIMEOUT;
                self.observers.clear();
            }
            return;
        }
        if let State::Closed { forget_failure_at, .. } = &mut self.state
            && self.observers.is_empty()
        {
            *forget_failure_at = None;
            return self.metrics.set_watch_up(None);
        }
        self.state = State::Opening;
        self.number += 1;
        let number = self.number;
        let sender = self.sender.clone();
        let sink = ChangeSink::new(move |change| drop(sender.send((number, change))));
        let store = Arc::clone(&self.store);
        self.tasks.spawn(async move { Finished::Opened(caught(store.open_watch(sink)).await) });
    }

    fn opened(&mut self, result: OpenedWatch) {
        match result {
            Ok(Some(watch)) => {
                let check_at = self.clock.now() + CHECK_EVERY;
                self.state = State::Open { watch, check_at, is_idle: false };
                self.check_all();
            }
            Ok(None) => {
                self.state = State::Unsupported;
                self.all_interested().iter().for_each(|observer| observer.unwatched());
                self.observers.clear();
                log::write(|| {
                    tracing::debug!(
                        "lock watch not supported: this store sends no key change notifications, so \
                         waiting requests poll"
                    )
                });
            }
            Err(error) => self.failed(&error),
        }
    }

    fn changed(&mut self, number: u64, change: Change) {
        match change {
            Change::Key(key) => {
                let of_key = self.observers.range((key.clone(), 0)..=(key, usize::MAX));
                let of_key: Vec<_> =
                    of_key.map(|(id, observer)| (id.clone(), interested(observer))).collect();
                for (id, observer) in of_key {
                    match observer {
                        Some(observer) => match observer.on_notification(self.clock.now()) {
                            Pace::Immediate => self.look(observer, Cause::Notification),
                            Pace::Paced => self.paced.add(&observer),
                        },
                        None => drop(self.observers.remove(&id)),
                    }
                }
            }
            // Any key may have changed, so re-read them all. Redis sends this notification whenever
            // any database is flushed, so bursts are possible. Notifications that arrive while
            // reads are still queued are coalesced into one extra round.
            Change::All if self.checks.is_empty() => self.check_all(),
            Change::All => self.check_all_again = true,
            Change::Closed if self.is_open(number) => {
                let pause = self.backoff.next_delay();
                self.close(pause);
            }
            // Ignore a stale close event: the watch is already closed, or has since reconnected.
            Change::Closed => {}
        }
    }

    fn read_finished(&mut self, ReadResult { observer, result, number }: ReadResult) {
        match result {
            Ok(ownership) => {
                self.backoff = new_backoff();
                if self.is_open(number) {
                    self.metrics.set_watch_up(Some(true));
                }
                if std::mem::take(&mut self.failure_logged) {
                    log::write(|| tracing::info!("lock watch restored: key change notifications work again"));
                }
                observer.found(ownership);
            }
            // The error affects only this key, for example because its cluster node is down. Keep
            // the watch open for the other keys, and retry this read later.
            Err(error) if error.evidence() == Evidence::KeyOnly => {
                let observer = Arc::downgrade(&observer);
                if self.paused.insert(observer.as_ptr().addr()) {
                    self.tasks.spawn(async move {
                        sleep(CHECK_EVERY).await;
                        Finished::Paused(observer)
                    });
                }
            }
            Err(error) if self.is_open(number) => self.failed(&error),
            Err(_) => {}
        }
    }

    fn is_open(&self, number: u64) -> bool {
        number == self.number && matches!(self.state, State::Open { .. })
    }

    fn failed(&mut self, error: &StoreError) {
        let pause = match error.kind() {
            StoreErrorKind::NoPermission | StoreErrorKind::Server | StoreErrorKind::Protocol => REFUSED_PAUSE,
            _ => self.backoff.next_delay(),
        };
        self.close(pause);
        if !std::mem::replace(&mut self.failure_logged, true) && !error.is_logged() {
            let error = error.to_string();
            log::write(move || {
                tracing::warn!(
                    error,
                    "lock watch failed: key change notifications are unavailable, falling back to \
                     polling"
                )
            });
        }
    }

    fn close(&mut self, pause: Duration) {
        let now = self.clock.now();
        self.state = State::Closed { retry_at: now + pause, forget_failure_at: Some(now + IDLE_TIMEOUT) };
        self.start_reads();
        self.all_interested().iter().for_each(|observer| observer.unwatched());
        self.metrics.set_watch_up(Some(false));
    }

    /// Starts queued reads up to the concurrency limit, urgent ones first. If the watch is not
    /// open, the queued reads are discarded, because every key is read anyway when it opens.
    fn start_reads(&mut self) {
        let State::Open { watch, .. } = &self.state else {
            self.urgent.clear();
            return self.checks.clear();
        };
        while self.reads.quick() < MAX_READS
            && let Some((observer, cause)) =
                self.urgent.pop_front().or_else(|| Some((self.checks.pop_front()?, Cause::Check)))
        {
            let watch = Arc::clone(watch);
            let number = self.number;
            self.reads.start(Box::pin(async move {
                let token = observer.token();
                let mut owned = observer.owned();
                owned.token = token.as_ref().unwrap_or(owned.token);
                owned.is_after_notification = cause == Cause::Notification;
                let result = caught(watch.look(owned)).await;
                ReadResult { observer, result, number }
            }));
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.metrics.set_watch_up(None);
    }
}

/// Converts a panic during a command (in a metrics recorder, for example) into an error, so that
/// the watch survives and retries the command later.
async fn caught<T>(command: impl Future<Output = Result<T, StoreError>>) -> Result<T, StoreError> {
    let result = AssertUnwindSafe(command).catch_unwind().await;
    let panicked = || {
        StoreError::new(StoreErrorKind::Connect, "a panic occurred while reading a watched key").key_only()
    };
    result.unwrap_or_else(|_| Err(panicked()))
}

fn new_backoff() -> Backoff {
    Backoff::new(FIRST_PAUSE, LAST_PAUSE, fastrand::u64(..))
}
