//! The background task: renews held locks, releases dropped ones, and watches keys.
//!
//! By default, the task has its own thread, runtime and connections, so renewals continue even if
//! handlers block all of the application's threads. The task runs [`Scheduled`] work from its timer
//! queue, runs the actions in the [`Backlog`], and watches keys for [`Observer`]s. Any thread can
//! submit work, even without a runtime.
//!
//! To avoid delaying renewals, backlog actions have a concurrency limit and use a separate
//! connection. A panic in application code, such as a metrics recorder or a log subscriber, aborts
//! only the current work item, and the task keeps running.

mod backlog;
mod observer;
mod release_tasks;
mod timer_queue;
mod task_set;
mod wakeups;
mod watch;

use std::io;
use std::mem::DropGuard;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, OptionFuture};
use tokio::runtime::{Builder, Handle};
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::backlog::{Backlog, SLOW_AFTER};
pub(crate) use self::observer::{Observer, Pace};
pub(crate) use self::release_tasks::ReleaseTasks;
use self::task_set::TaskSet;
use self::timer_queue::{EntryId, TimerQueue};
pub(crate) use self::wakeups::Wakeups;
use self::watch::Watch;
use crate::clock::{Clock, Moment};
use crate::lock::engine::outage::MeteredStore;
use crate::log;
use crate::store::{Recheck, ServerMonitor};
use crate::sync::Mutex;
use crate::telemetry::StoreMetrics;

/// The shortest time between two checks for a fork. Each check is a system call, and only serves a
/// log line.
const FORK_CHECK_EVERY: Duration = Duration::from_millis(10);

/// Where the background task runs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias = "watchdog")]
pub enum KeeperMode {
    /// On its own thread, with its own runtime and its own connections. The default.
    #[default]
    Thread,
    /// As a task on the runtime that first acquires a lock. Renewal then depends on that runtime.
    /// Use this for tests with paused time, and for processes that must not start a thread.
    Task,
}

/// Work that is due at certain times, such as the renewals of a lock.
pub(crate) trait Scheduled: Send + Sync + 'static {
    fn slot(&self) -> &TimerSlot;
    /// Returns when this work is next due, or `None` if there is nothing left to run.
    fn due_at(&self) -> Option<Moment>;
    /// Runs the synchronous part of the scheduled work. Any asynchronous part, such as sending a
    /// renewal, is returned as a future for the background task to spawn.
    fn run_due(self: Arc<Self>, now: Moment, store: &Arc<dyn MeteredStore>)
    -> Option<BoxFuture<'static, ()>>;
    /// Schedules an immediate renewal, to check that the server still has the lock. Returns `false`
    /// if this work is not a lock renewal or does not match the `which` filter.
    fn renew_now(self: Arc<Self>, _now: Moment, _which: Recheck) -> bool {
        false
    }
}

struct Alarm<F> {
    at: Moment,
    slot: TimerSlot,
    call: F,
}

impl<F: Fn(Moment) + Send + Sync + 'static> Scheduled for Alarm<F> {
    fn slot(&self) -> &TimerSlot {
        &self.slot
    }

    fn due_at(&self) -> Option<Moment> {
        Some(self.at)
    }

    fn run_due(self: Arc<Self>, now: Moment, _: &Arc<dyn MeteredStore>) -> Option<BoxFuture<'static, ()>> {
        (self.call)(now);
        None
    }
}

/// While any `LongHold` exists, the background task stays connected to Redis so that it detects a
/// restart quickly.
///
/// A lock gets a `LongHold` after being held for 250 ms, by default. Younger locks need none: after
/// a restart, other processes delay new work by 0.5 s, which leaves time to detect the loss.
pub(crate) struct LongHold(#[expect(dead_code, reason = "it is counted")] Arc<()>);

/// Stores the timer queue entry id for a work item, such as a lock's renewal, so that the entry can
/// be replaced or removed. Empty if the item is not scheduled.
#[derive(Debug, Default)]
pub(crate) struct TimerSlot(Mutex<Option<EntryId>>);

/// A handle to the background task, shared by a locker and its clones. When the handle is dropped,
/// the task finishes its remaining renewals and cleanups and then exits.
pub(crate) struct Background(Arc<Shared>);

struct Shared {
    mode: KeeperMode,
    /// The PID of the process running the background task, or 0 if the task is not running. A
    /// mismatch with the current PID means that we are in a forked child, which has no background
    /// task.
    process: AtomicU32,
    /// The [`Moment`] from which the next check for a fork is due.
    fork_check_at: AtomicU64,
    clock: Clock,
    /// The store handle used for renewals. A dedicated connection keeps other commands from
    /// delaying the renewals.
    store: Arc<dyn MeteredStore>,
    timers: Mutex<TimerQueue<Arc<dyn Scheduled>>>,
    backlog: Backlog,
    observers: Mutex<Vec<Arc<dyn Observer>>>,
    /// Counts long-held locks through its reference count: each [`LongHold`] owns a clone.
    long_holds: Arc<()>,
    store_metrics: StoreMetrics,
    wake: Notify,
    is_running: AtomicBool,
    is_closed: AtomicBool,
}

impl Background {
    pub(crate) fn start(
        mode: KeeperMode,
        clock: Clock,
        store: &dyn MeteredStore,
        store_metrics: StoreMetrics,
    ) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            mode,
            process: AtomicU32::new(if mode == KeeperMode::Thread { std::process::id() } else { 0 }),
            fork_check_at: Moment::ORIGIN.0.into(),
            clock,
            store: store.isolated(),
            timers: Mutex::new(TimerQueue::new()),
            backlog: Backlog::new(store.isolated()),
            observers: Mutex::default(),
            long_holds: Arc::default(),
            store_metrics,
            wake: Notify::new(),
            is_running: AtomicBool::new(mode == KeeperMode::Thread),
            is_closed: AtomicBool::new(false),
        });
        if mode == KeeperMode::Thread {
            start_thread(Arc::clone(&shared))?;
        }
        Ok(Self(shared))
    }

    /// Schedules a single call to [`run_due`](Scheduled::run_due) at the work item's due time,
    /// replacing any existing timer for that item. Recurring work must be rescheduled after each
    /// run.
    pub(crate) fn schedule<T: Scheduled>(&self, scheduled: &Arc<T>) {
        let shared = &self.0;
        // Lock the slot before reading `due_at`. Two threads can schedule the same work
        // concurrently. Without the lock, the thread that read an outdated time could insert its
        // entry last, and replace the correct one.
        let mut slot = scheduled.slot().0.lock();
        let Some(due) = scheduled.due_at() else { return };
        let mut timers = shared.timers.lock();
        let (entry, wakes) = timers.insert(due, Arc::clone(scheduled) as _);
        let replaced = slot.replace(entry).and_then(|earlier| timers.remove(earlier));
        drop((timers, slot));
        // Drop the replaced entry only after unlocking both mutexes. The entry may be the last
        // reference to a held lock, whose destructor needs the same mutexes.
        drop(replaced);
        if wakes {
            shared.wake.notify_one();
        }
        shared.ensure_running();
    }

    /// Calls `call` once on the background task, at `at` or later, with the current time.
    pub(crate) fn call_at(&self, at: Moment, call: impl Fn(Moment) + Send + Sync + 'static) {
        self.schedule(&Arc::new(Alarm { at, slot: TimerSlot::default(), call }));
    }

    /// Removes the work from the timer queue.
    pub(crate) fn unschedule(&self, slot: &TimerSlot) {
        let entry = slot.0.lock().take();
        let removed = entry.and_then(|entry| self.0.timers.lock().remove(entry));
        drop(removed);
    }

    /// Queues an action to run in the background. If the queue is full, drops the action and
    /// returns `false`.
    ///
    /// If the runtime shuts down before the action completes, the action restarts on another
    /// runtime.
    pub(crate) fn run(
        &self,
        action: impl Fn(Arc<dyn MeteredStore>) -> BoxFuture<'static, ()> + Send + 'static,
    ) -> bool {
        let is_accepted = self.0.backlog.push(Box::new(action));
        self.0.wake.notify_one();
        self.0.ensure_running();
        is_accepted
    }

    /// Runs an action immediately, bypassing the queue and the concurrency limit.
    pub(crate) fn run_immediately(
        &self,
        action: impl FnOnce(Arc<dyn MeteredStore>) -> BoxFuture<'static, ()> + Send + 'static,
    ) {
        self.0.backlog.push_urgent(Box::new(action));
        self.0.wake.notify_one();
        self.0.ensure_running();
    }

    pub(crate) fn long_hold(&self) -> LongHold {
        LongHold(Arc::clone(&self.0.long_holds))
    }

    pub(crate) fn backlog(&self) -> &Backlog {
        &self.0.backlog
    }

    /// Whether this process was forked after the background task started. If so, the task is not
    /// running here, because the parent's other threads and its runtime do not survive a fork.
    /// Returns `false` between checks.
    pub(crate) fn is_lost_by_fork(&self, now: Moment) -> bool {
        let process = self.0.process.load(Ordering::Relaxed);
        if process == 0 || now < Moment(self.0.fork_check_at.load(Ordering::Relaxed)) {
            return false;
        }
        self.0.fork_check_at.store((now + FORK_CHECK_EVERY).0, Ordering::Relaxed);
        process != std::process::id()
    }

    /// In [`KeeperMode::Task`], starts the background task on the current runtime if the task is
    /// not running, for example because its previous runtime shut down.
    pub(crate) fn ensure_running(&self) {
        self.0.ensure_running();
    }

    /// Subscribes `observer` to its key. The observer is told the key's owner initially and after
    /// each change, provided that the store supports change notifications.
    pub(crate) fn watch(&self, observer: Arc<dyn Observer>) {
        self.0.observers.lock().push(observer);
        self.0.wake.notify_one();
        self.0.ensure_running();
    }
}

impl Drop for Background {
    fn drop(&mut self) {
        self.0.is_closed.store(true, Ordering::Release);
        self.0.wake.notify_one();
    }
}

/// Spawns the background task's OS thread. The runtime is built on the new thread so that the
/// caller never has to drop it: tokio panics if a runtime is dropped from async code.
fn start_thread(shared: Arc<Shared>) -> io::Result<()> {
    let (built, is_built) = sync_channel(1);
    std::thread::Builder::new().name("tower-redis-lock".to_owned()).spawn(move || {
        log::never_block_this_thread();
        match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => {
                let _ = built.send(Ok(()));
                // Box the future so that it stays valid after a fork. This thread does not exist in
                // the child process, so its stack may be reused there. Code in the child can still
                // try to wake the future, and would then access overwritten memory.
                runtime.block_on(Box::pin(shared.run()));
            }
            Err(error) => drop(built.send(Err(error))),
        }
    })?;
    is_built.recv().map_err(io::Error::other)?
}

impl Shared {
    /// In [`KeeperMode::Task`], spawns the background task on the current runtime. Does nothing if
    /// the task is already running or there is no runtime.
    fn ensure_running(self: &Arc<Self>) {
        if self.mode == KeeperMode::Task
            && let Ok(runtime) = Handle::try_current()
            && !self.is_running.swap(true, Ordering::AcqRel)
        {
            self.process.store(std::process::id(), Ordering::Relaxed);
            // If the task is dropped, as when its runtime shuts down, another runtime can start it again.
            let running = DropGuard::new(Arc::clone(self), |shared| {
                shared.process.store(0, Ordering::Relaxed);
                shared.is_running.store(false, Ordering::Release);
            });
            runtime.spawn(async move { running.run().await });
        }
    }

    async fn run(&self) {
        let mut renewals = JoinSet::new();
        let mut actions = TaskSet::new(SLOW_AFTER);
        let mut monitor = self.store.server_monitor();
        let mut following = JoinSet::new();
        let mut watch = Watch::new(Arc::clone(&self.store), self.clock.clone(), self.store_metrics.clone());
        loop {
            let now = self.clock.now();
            while let Some(due) = self.next_due(now) {
                let work = catch_unwind(AssertUnwindSafe(|| due.run_due(now, &self.store)));
                if let Ok(Some(work)) = work {
                    renewals.spawn(work);
                }
            }
            self.backlog.start(&mut actions);
            let observers = std::mem::take(&mut *self.observers.lock());
            for observer in observers {
                watch.add(observer);
            }
            match monitor.as_ref().filter(|_| Arc::strong_count(&self.long_holds) > 1) {
                Some(monitor) if following.is_empty() => drop(following.spawn(monitor.follow())),
                Some(_) => {}
                None => following = JoinSet::new(),
            }
            let now = self.clock.now();
            let (next, nothing_scheduled) = {
                let mut timers = self.timers.lock();
                (timers.sleep_until_next(now), timers.is_empty())
            };
            let idle =
                nothing_scheduled && self.backlog.is_empty() && actions.is_empty() && renewals.is_empty();
            if idle && self.is_closed.load(Ordering::Acquire) {
                return;
            }
            let pause = next.map(|next| next.since(now));
            tokio::select! {
                () = self.wake.notified() => {}
                () = sleep(pause.unwrap_or_default()), if pause.is_some() => {}
                Some(_) = renewals.join_next() => {}
                Some(which) = OptionFuture::from(monitor.as_mut().map(ServerMonitor::changed)) => {
                    let scheduled = self.timers.lock().all();
                    for work in scheduled {
                        if work.renew_now(self.clock.now(), which) && which == Recheck::OneFailed {
                            break;
                        }
                    }
                }
                _ = actions.next(), if !actions.is_empty() => {}
                _ = AssertUnwindSafe(watch.handle_next_event()).catch_unwind() => {}
            }
        }
    }

    /// Pops the next due entry. This is a separate function because a mutex guard created in a
    /// `while let` condition would be held for the whole loop body.
    fn next_due(&self, now: Moment) -> Option<Arc<dyn Scheduled>> {
        self.timers.lock().pop_due(now)
    }
}
