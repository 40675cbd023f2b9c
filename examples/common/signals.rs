//! The signals with which a platform or a terminal ends a program.

use std::io;

use tokio::signal::unix::{SignalKind, signal};

/// Resolves at SIGTERM or Ctrl-C. From this call on, these signals no longer kill the process.
///
/// Call this before `Locker::check`, which takes seconds if Redis is silent. Process 1 of a container
/// ignores a signal that arrives before its handler is installed.
pub(crate) fn termination() -> io::Result<impl Future<Output = ()>> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    Ok(async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    })
}
