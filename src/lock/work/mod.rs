//! **How work ends.** Every handler, response stream, call, job and leader runs as a [`Work`], and
//! only its destructor decides what becomes of work that has not ended, by the [`rules`] of its kind:
//!
//! 1. Work that runs to its end is *detached*: it moves to a task, and keeps every lock of its [`Scope`]. The
//!    caller polls the work until then, so the usual case spawns nothing.
//! 2. Other work is *cut*. So is any work whose own or enclosing lock is lost, or whose enclosing work
//!    is cut. Every lock of its scope is then left to expire, see `hold/expiry.rs`.
//! 3. Work that is [`Effect::Harmless`] is dropped instead of being cut, and leaves no such mark.
//!
//! [`hold`] counts what uses each lock, and ends its lease. This module also has the handles that the
//! application gets.

pub(crate) mod current_work;
mod guard;
mod held_lock;
mod held_locks;
mod hold;
mod limit;
mod rules;
mod run;
mod scope;
mod stream;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tracing::{Instrument, Span};

pub use self::guard::LockGuard;
pub use self::held_lock::HeldLock;
pub use self::held_locks::HeldLocks;
use self::hold::{Cause, LossSignal, OneThread};
pub(crate) use self::hold::{Hold, Locks, Parked, Reference, Uses};
use self::limit::Grace;
use self::rules::{Around, IfDropped};
pub(crate) use self::rules::{Effect, WorkKind};
pub(crate) use self::scope::Scope;
pub use self::stream::LockedStream;
use crate::error::{LockError, LostReason};

/// Builds the future in which detached work runs to its end. Only `Send + 'static` work can move to
/// a task, but `Drop` cannot require that of `T`. The code that knows `T` therefore stores this
/// function pointer in the [`Work`].
pub(crate) type Finish<T> = fn(Work<T>) -> BoxFuture<'static, ()>;

/// A future or a response body that runs under locks.
///
/// Drop it before the references to those locks. Its destructor decides whether the locks are kept
/// or left to expire, and that comes too late if their release has begun.
pub(crate) struct Work<T> {
    /// The future or body. `None` once the work has ended. It is also taken out during each poll,
    /// so that a panic drops it and the work counts as ended, which frees its locks.
    inner: Option<T>,
    scope: Arc<Scope>,
    effect: Effect,
    if_dropped: IfDropped,
    finish: Option<Finish<T>>,
    /// Wakes the work if one of its locks is lost. `None` until the work has [begun](Self::begin),
    /// and after it has ended.
    loss: Option<LossSignal>,
    task: Option<Box<OwnTask>>,
}

/// The state of work that runs in a task of its own, and so has no caller that keeps its locks.
struct OwnTask {
    /// The short limit that some work gets after its call was dropped.
    grace: Option<Grace>,
    /// One reference to each lock of the work's scope.
    locks: Locks,
    /// Counts detached work towards `MAX_DETACHED`.
    _counted: Option<TaskTrackerToken>,
    /// Makes a drain wait for the work, if no held lock does that.
    _delays_drain: Option<TaskTrackerToken>,
    /// Set on a `current_thread` runtime, which may never poll the task again.
    one_thread: Option<Arc<OneThread>>,
}

impl OwnTask {
    fn new(scope: &Scope, runtime: &Handle) -> Self {
        // A drain waits until all locks are released or lost, which normally covers their work.
        // Work that continues after a loss (`OnLost::Notify`), or that has no lock, must delay the
        // drain itself.
        let outlives_locks = !scope.all_holds().any(|hold| hold.stops_on_loss());
        Self {
            grace: None,
            locks: scope.all_holds().map(Reference::of_handle).collect(),
            _counted: None,
            _delays_drain: outlives_locks.then(|| scope.context.engine.shutdown.tasks.token()),
            one_thread: if scope.is_in_server { None } else { OneThread::of(runtime, scope.all_holds()) },
        }
    }
}

impl<T> Work<T> {
    /// Creates work that follows the rules of its scope's kind.
    pub(crate) fn new(scope: Arc<Scope>, inner: T) -> Self {
        Self::declared(scope.kind, scope, Effect::MayWrite, inner)
    }

    /// Creates work that its caller can declare harmless, as the layer does for a `GET` response.
    /// `kind` can differ from the scope's kind, because a response body shares the scope of its
    /// handler.
    pub(crate) fn declared(kind: WorkKind, scope: Arc<Scope>, effect: Effect, inner: T) -> Self {
        let rules = kind.rules();
        let effect = if effect == Effect::Harmless { effect } else { rules.effect };
        scope.is_harmless.store(effect == Effect::Harmless, Ordering::Relaxed);
        let if_dropped = rules.if_dropped.with(effect);
        Self { inner: Some(inner), scope, effect, if_dropped, finish: None, loss: None, task: None }
    }

    /// From now on, stopping this work leaves no mark on its locks.
    pub(crate) fn declare_harmless(&mut self) {
        if self.loss.is_some() && self.may_write() {
            self.scope.all_holds().for_each(|hold| hold.end_write());
        }
        (self.effect, self.if_dropped) = (Effect::Harmless, self.if_dropped.with(Effect::Harmless));
    }

    /// Lets the work move to a task if its caller leaves and its rules say that it runs to its end.
    /// Without this call, such work is cut.
    pub(crate) fn or_finish(mut self, finish: Finish<T>) -> Self {
        self.finish = Some(finish);
        self
    }

    pub(crate) fn scope(&self) -> &Arc<Scope> {
        &self.scope
    }

    pub(crate) fn may_write(&self) -> bool {
        self.effect == Effect::MayWrite
    }

    /// The future or body, unless the work has ended.
    pub(crate) fn get(&self) -> Option<&T> {
        self.inner.as_ref()
    }

    /// Calls `poll` inside the work's scope, without looking for a loss. Returns `None` if the work has
    /// ended.
    pub(crate) fn enter<R>(&mut self, poll: impl FnOnce(&mut T) -> R) -> Option<R> {
        let mut inner = self.inner.take()?;
        let _polled = self.task.as_ref().and_then(|it| it.one_thread.as_deref()).map(OneThread::polled);
        let result = self.scope.enter(|| poll(&mut inner));
        self.inner = Some(inner);
        Some(result)
    }

    /// Calls `poll`, unless the work must stop. Checking first ensures that the work never resumes after
    /// a deadline, even if the whole process was paused.
    pub(crate) fn poll_with<R>(
        &mut self,
        cx: &mut Context<'_>,
        poll: impl FnOnce(&mut T, &mut Context<'_>) -> Poll<R>,
    ) -> Poll<Result<R, LostReason>> {
        self.stop_if_lost()?;
        if let Some(Poll::Ready(output)) = self.enter(|inner| poll(inner, cx)) {
            return Poll::Ready(Ok(output));
        }
        // Register before the check. In the other order, a loss between the two would wake no task.
        self.begin().register(cx);
        self.stop_if_lost()?;
        // A call that a leader has dropped gets only the grace. Once the leader has returned,
        // another limit replaces that one: `jobs/leader.rs` gives the leader's lock one more TTL,
        // and during a shutdown, the call may run until the drain's timeout.
        if let Some(task) = self.task.as_mut().filter(|_| self.scope.outlasts_term()) {
            task.grace = None;
        }
        Poll::Pending
    }

    /// Cuts the work and fails if it must not continue.
    ///
    /// Work in a task of its own checks every lock of its scope. Work that its caller still polls
    /// checks only its own locks, because the enclosing work checks the others before it polls this
    /// one.
    fn stop_if_lost(&mut self) -> Result<(), LostReason> {
        let cause = match self.task {
            Some(_) => self.scope.stopped_by(),
            None => self.scope.own_loss().map(|(_, reason)| Cause::Lost(reason)),
        };
        let Some(cause) = cause else { return Ok(()) };
        self.cut(cause);
        Err(if let Cause::Lost(reason) = cause { reason } else { LostReason::Released })
    }

    /// Notes that the work has waited for the first time, so a write of it may now be in flight.
    /// Work that has never waited has either not started or finished, and dropping it cuts nothing.
    pub(crate) fn begin(&mut self) -> &mut LossSignal {
        let Self { scope, effect, loss, .. } = self;
        loss.get_or_insert_with(|| {
            scope.origin.get_or_init(|| (Handle::try_current().ok(), Span::current()));
            if *effect == Effect::MayWrite {
                scope.all_holds().for_each(|hold| hold.begin_write());
            }
            LossSignal::of(&scope.holds)
        })
    }

    /// Drops the future or body, without marking its locks as cut.
    pub(crate) fn end(&mut self) {
        if self.loss.take().is_some() && self.may_write() {
            self.scope.all_holds().for_each(|hold| hold.end_write());
        }
        if let Some(inner) = self.inner.take() {
            self.scope.drop_inside(inner);
        }
    }

    /// Drops a response body that did not end in time after its client had left.
    pub(crate) fn cut_slow_body(&mut self) {
        self.cut(Cause::SlowBody);
    }

    /// Drops work that has not ended. If it may have a write in flight, its locks are left to
    /// expire.
    #[cold]
    fn cut(&mut self, cause: Cause) {
        // Stopping harmless work normally frees its locks. The exception is a detached fill, the
        // only harmless work that has a task of its own. If the runtime drops that task, the
        // process is exiting, and the fill's lock is left to expire as after a crash.
        let may_write = self.may_write() || cause == Cause::RuntimeEnded;
        if self.is_unfinished() && may_write {
            self.scope.cut(cause);
        }
        self.end();
    }

    fn is_unfinished(&self) -> bool {
        self.inner.is_some() && self.loss.is_some()
    }

    /// Moves the work to a new task, which takes its own reference to each lock of the scope. If
    /// the runtime is ending, it drops that task immediately, which cuts the work.
    #[cold]
    fn detach(&mut self, finish: Finish<T>, runtime: &Handle, span: Span) {
        let scope = &self.scope;
        scope.is_detached.store(true, Ordering::Relaxed);
        if scope.kind.rules().around == Around::OnlyCallers {
            scope.holds.iter().for_each(|hold| hold.end_extension());
        }
        let (grace, _counted) = (Grace::start(scope), Some(scope.context.detached.token()));
        self.loss = None;
        let work = Self {
            inner: self.inner.take(),
            scope: Arc::clone(scope),
            effect: self.effect,
            if_dropped: IfDropped::Cut(Cause::RuntimeEnded),
            finish: None,
            loss: Some(LossSignal::of(scope.all_holds())),
            task: Some(Box::new(OwnTask { grace, _counted, ..OwnTask::new(scope, runtime) })),
        };
        runtime.spawn(finish(work).instrument(span));
    }
}

impl<T> Drop for Work<T> {
    fn drop(&mut self) {
        if !self.is_unfinished() {
            return self.end();
        }
        let scope = Arc::clone(&self.scope);
        match (scope.stopped_by(), self.if_dropped, self.finish, scope.origin.get()) {
            (Some(cause), ..) | (None, IfDropped::Cut(cause), ..) => self.cut(cause),
            (None, _, Some(finish), Some((Some(runtime), span))) => {
                self.detach(finish, runtime, span.clone())
            }
            _ => self.cut(Cause::Dropped),
        }
    }
}

impl<F: Future + Unpin> Future for Work<F> {
    type Output = Result<F::Output, LostReason>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let result = ready!(self.poll_with(cx, F::poll_unpin));
        self.end();
        Poll::Ready(result)
    }
}

impl<F: Future + Unpin + Send + 'static> Work<F> {
    /// Like [`or_finish`](Self::or_finish), with a task that discards the output.
    pub(crate) fn run_to_end(self) -> Self {
        self.or_finish(|work| work.map(drop).boxed())
    }

    /// Runs the work in a new task, for `spawn_with_lock` and `HeldLocks::stream`. The task takes its own
    /// references before the caller's `locks` are dropped, and ends only after it has released them.
    pub(crate) fn into_task(mut self, locks: Locks) -> JoinHandle<Result<F::Output, LockError>>
    where
        F::Output: Send,
    {
        let runtime = Handle::current();
        self.task = Some(Box::new(OwnTask::new(&self.scope, &runtime)));
        drop(locks);
        let task = async move {
            let output = (&mut self).await?;
            if let Some(task) = &mut self.task {
                Reference::release_all(std::mem::take(&mut task.locks)).await;
            }
            Ok(output)
        };
        runtime.spawn(task.in_current_span())
    }
}

/// Creates the application's future on the heap. Every public function that takes work calls this
/// first, because each `async fn` that passes a future on stores another copy of it, and a few
/// layers would turn 16 KiB of work into a stack overflow.
///
/// The future briefly exists on the stack. If this function were inlined, that space would stay in
/// the caller's frame while the work runs, at each level of nested locks.
#[inline(never)]
pub(crate) fn boxed_work<F: Future>(create: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::pin(create())
}
