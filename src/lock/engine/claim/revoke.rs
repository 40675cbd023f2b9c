//! Releases (*revokes*) the locks of an acquire call whose future is no longer being polled.
//!
//! An application can stop polling a future without dropping it, for example in a stream whose
//! consumer pauses. A lock that such a call has acquired would then be held although no work runs
//! under it.
//!
//! **If an unfinished acquire call misses an expected poll by `POLL_TOLERANCE` (1 s), all its locks
//! are released.** A poll is expected every `STEP_EVERY` while the call is waiting, and within
//! one `command_timeout` after it sends a command. If the store waits longer behind arriving replies, that
//! wait is added. With the defaults, a lock is thus released 1.5 s
//! after the last poll, or 1 s after a handover. If polling resumes, the call keeps its position
//! among the waiters, reacquires its locks with new tokens, and may be polled later than before.
//! `AcquireOptions::restart` allows three such restarts.
//!
//! The background task applies this rule to both kinds of locks that a call can have:
//!
//! | lock | found by | removed by |
//! |---|---|---|
//! | an attempt or a handover may have stored the token | [a scan](schedule_scan) of the table | a cleanup |
//! | granted, while the call waits for more keys or the start delay | its `ProvisionalLocks` | a release |

use std::sync::Arc;

use super::End;
use super::cleanup::Cleanup;
use crate::clock::Moment;
use crate::key::LockKey;
use crate::lock::engine::Engine;
use crate::telemetry::LockMetrics;

pub(crate) fn log_revocation(metrics: &LockMetrics, key: &LockKey) {
    metrics.log().debug(
        key,
        format_args!(
            "lock revoked from a waiting caller, because its future is not being polled: the \
             caller's task may be blocked"
        ),
    );
}

/// Periodically scans the table for requests whose futures are no longer being polled, and releases
/// any locks they may have acquired. The scan runs while any acquisition is in progress. All
/// requests share this timer, so an uncontended acquisition needs no timer of its own.
///
/// `metrics` has the lock name of the request that started the scans, so each cleanup makes a copy with
/// its own lock name.
#[cold]
pub(super) fn schedule_scan(engine: &Arc<Engine>, metrics: &LockMetrics, at: Moment) {
    let (weak, metrics) = (Arc::downgrade(engine), metrics.clone());
    engine.background.call_at(at, move |now| {
        let Some(engine) = weak.upgrade() else { return };
        let (revoked, next) = engine.table.revoke(now, engine.shutdown.tasks.is_closed());
        // Schedule the next scan first. Starting a cleanup can call the application's metrics
        // recorder, and a panic there must not prevent future scans.
        if let Some(next) = next {
            schedule_scan(&engine, &metrics, next);
        }
        for (leftover, options) in revoked {
            let is_only_tried = leftover.token_state.is_only_tried();
            let metrics = if is_only_tried { &metrics.of_tried_key() } else { &metrics };
            let clean_up = Cleanup::new(&engine, metrics, leftover, &options, None);
            log_revocation(clean_up.metrics(), clean_up.key());
            clean_up.start(End::MaybeStored);
        }
    });
}
