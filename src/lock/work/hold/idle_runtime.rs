//! Lets a lock expire if only detached work keeps it, and that work's runtime does not run.
//!
//! A `current_thread` runtime runs its tasks only inside `block_on`. In a blocking client, the task of
//! detached work may never be polled again, while the background thread would renew its locks until
//! `max_hold`. Each such renewal therefore waits for a sign that the runtime still runs.
//!
//! That sign also fails to come while another task blocks the runtime's thread, so the lock then
//! expires too. Work that a server's request has started is exempt from the check, because a server
//! always polls its runtime again.

use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::time::timeout;

use super::Hold;
use crate::telemetry::Event;

/// While a renewal waits for the runtime, it checks at this interval whether the lock has ended, or
/// the work is being polled.
const READ_EVERY: Duration = Duration::from_millis(100);

/// One piece of detached work on a `current_thread` runtime.
pub(crate) struct OneThread {
    runtime: Handle,
    /// Whether the work is being polled right now. If it blocks the thread itself, the runtime
    /// gives no sign of life, but the work is running and needs its lock.
    is_polled: AtomicBool,
}

impl OneThread {
    /// Registers the work with its locks. Returns `None` for a runtime that has its own threads.
    pub(crate) fn of<'a>(runtime: &Handle, holds: impl Iterator<Item = &'a Arc<Hold>>) -> Option<Arc<Self>> {
        if runtime.runtime_flavor() != RuntimeFlavor::CurrentThread {
            return None;
        }
        let this = Arc::new(Self { runtime: runtime.clone(), is_polled: AtomicBool::new(false) });
        for hold in holds {
            let works = &mut hold.lock().usage.on_one_thread;
            works.retain(|work| work.strong_count() > 0);
            works.push(Arc::downgrade(&this));
        }
        Some(this)
    }

    /// The work counts as being polled until the result is dropped.
    pub(crate) fn polled(&self) -> impl Sized {
        self.is_polled.store(true, Ordering::Relaxed);
        DropGuard::new(&self.is_polled, |is_polled| is_polled.store(false, Ordering::Relaxed))
    }
}

impl Hold {
    /// Waits until a renewal is wanted, or the lock has ended. Returns immediately unless the
    /// lock's owner is gone, and detached work on a `current_thread` runtime keeps it. An empty
    /// task then tests whether that runtime still runs.
    pub(super) async fn until_runtime_runs(&self) {
        let works: Vec<_> = {
            let uses = &self.lock().usage;
            uses.on_one_thread.iter().filter(|_| uses.owners == 0).filter_map(|it| it.upgrade()).collect()
        };
        let Some(work) = works.first() else { return };
        let mut probe = work.runtime.spawn(async {});
        while self.is_renewed() {
            let is_blocked = works.iter().any(|work| work.is_polled.load(Ordering::Relaxed));
            if is_blocked || timeout(READ_EVERY, &mut probe).await.is_ok() {
                return;
            }
        }
        if self.lost_reason().is_some() {
            self.metrics().log().of_key(Event::RuntimeIsIdle, self.key());
        }
    }
}
