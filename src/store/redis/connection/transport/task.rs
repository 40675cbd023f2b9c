//! Spawns the Redis client's tasks. Each runs on the caller's runtime, like the connection that it
//! serves, and ends with that runtime.

use futures_util::FutureExt;
use tokio::runtime::Handle;
use tokio::task::{JoinHandle, unconstrained};
use tokio_util::task::AbortOnDropHandle;

/// Runs `task` until the handle is dropped.
pub(crate) fn spawn<T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> AbortOnDropHandle<T> {
    AbortOnDropHandle::new(spawn_to_end(task))
}

/// Spawns `task`, which runs to its end even if the command that waits for it times out and drops
/// the handle.
#[expect(
    clippy::disallowed_methods,
    reason = "a connection is tied to its runtime, not to the background task"
)]
pub(crate) fn spawn_to_end<T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    tokio::spawn(task)
}

/// The runtime that drives a connection. Its end closes the connection, which must not be mistaken
/// for a failover.
#[derive(Clone)]
pub(crate) struct HomeRuntime(Option<Handle>);

impl HomeRuntime {
    pub(crate) fn current() -> Self {
        Self(Handle::try_current().ok())
    }

    /// Spawns an empty task, which finishes only if the runtime is not blocked.
    pub(crate) fn ping(&self) -> Option<JoinHandle<()>> {
        self.0.as_ref().map(|runtime| runtime.spawn(async {}))
    }

    /// Whether the runtime has begun to shut down. A runtime refuses new tasks before it drops any
    /// existing one. Watching an existing task would race with the drop of the connection's task.
    pub(crate) fn has_ended(&self) -> bool {
        self.0.as_ref().is_some_and(|runtime| {
            matches!(unconstrained(runtime.spawn(async {})).now_or_never(), Some(Err(_)))
        })
    }
}
