//! Passes the release of an inner layer to the layer around it, which awaits it before its own response ends.
//!
//! An inner body that waited for its release would look like unfinished work to the outer layer. A client
//! that closed after the last event would then cut that body, and the outer key would stay busy for a TTL.

use std::cell::Cell;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;

/// The release of one or more layers' locks.
pub(super) type Release = BoxFuture<'static, ()>;

tokio::task_local! {
    /// The releases that were passed to the layer that is polling its body right now.
    static PASSED: Cell<Option<Release>>;
}

/// Calls `poll`, and adds the releases that inner layers pass on meanwhile to `releases`.
pub(super) fn collect<T>(releases: &mut Option<Release>, poll: impl FnOnce() -> T) -> T {
    PASSED.sync_scope(Cell::new(releases.take()), || {
        let result = poll();
        *releases = PASSED.with(Cell::take);
        result
    })
}

/// Passes `release` on. Returns it if no layer is polling this body, as when a middleware reads the body before
/// it responds.
pub(super) fn pass_on(release: Release) -> Option<Release> {
    let mut release = Some(release);
    let _ = PASSED.try_with(|passed| passed.set(release.take().map(|release| after(passed.take(), release))));
    release
}

/// Sends `release` after `earlier` has finished. A waiter that gets the outer key must find the inner one free.
pub(super) fn after(earlier: Option<Release>, release: Release) -> Release {
    match earlier {
        Some(earlier) => earlier.then(|()| release).boxed(),
        None => release,
    }
}
