//! Helpers for tests that drop a future after each of its polls.
//!
//! After each drop, the key must become free, nothing may be held or waiting, the acquisition must be counted once,
//! and the lock must be released or cleaned up exactly once.

use std::future::poll_fn;
use std::task::Poll;

use tower_redis_lock::store::StoreErrorKind;

use crate::checks::eventually::{eventually, ms, secs};
use crate::doubles::key;
use crate::doubles::recorded::Recorded;
use crate::doubles::scripted_store::{Act, Op, ScriptedStore};

/// Ways in which a store can delay a command or its answer, or lose the answer.
pub const SLOW: [Act; 6] =
    [Act::Pend(3), Act::PendReply(3), Act::Slow(ms(10)), Act::LateReply(ms(10)), Act::LoseReply, Act::Hang];

/// Polls the future at most `polls` times, then drops it. `None` if it did not complete.
pub async fn drop_after<F: Future>(polls: usize, future: F) -> Option<F::Output> {
    let mut count = 0;
    let limit = poll_fn(|_| {
        count += 1;
        if count < polls { Poll::Pending } else { Poll::Ready(()) }
    });
    tokio::select! { biased; output = future => Some(output), () = limit => None }
}

/// Waits until the lock `/k` is free and everything is counted.
pub async fn check_clean(what: &str, store: &ScriptedStore, recorded: &Recorded, acquisitions: usize) {
    let bound = secs(3);
    eventually(&format!("{what}: the key to be free"), bound, async || store.is_free(&key("/k"))).await;
    recorded.check_settled(acquisitions).await;
    // Commands that were delayed may arrive now.
    tokio::time::sleep(secs(2)).await;
    assert!(store.is_free(&key("/k")), "{what}: the key is held again");
}

/// The numbers of releases and cleanups that were sent.
pub fn releases_and_clean_ups(store: &ScriptedStore) -> (usize, usize) {
    (store.count(Op::Release), store.count(Op::CleanUp))
}

pub const DOWN: Act = Act::Fail(StoreErrorKind::Connect);
