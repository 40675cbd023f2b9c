//! Spawns the Redis client's tasks. Each runs on the caller's runtime, like the connection that it
//! serves, and ends with that runtime.

use tokio::task::JoinHandle;
use tokio_util::task::AbortOnDropHandle;

/// Runs `task` until the handle is dropped.
pub(crate) fn spawn<T: Send + 'static>(
    task: impl Future<Output = T> + Send + 'static,
) -> AbortOnDropHandle<T> {
    AbortOnDropHandle::new(detach(task))
}

/// Spawns `task`, which runs to its end even if the command that waits for it times out and drops
/// the handle.
#[expect(
    clippy::disallowed_methods,
    reason = "a connection is tied to its runtime, not to the background task"
)]
pub(crate) fn detach<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(task)
}
