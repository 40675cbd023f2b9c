//! [`Hold`]: a [`Lease`], together with what uses it.
//!
//! The lease says whether work may run. The count of [`Reference`]s says whether work is still running,
//! which is possible even after a loss. The lock's owner, such as a guard, has one reference. So do
//! detached work, and each clone of the `HeldLock` that work is given.
//!
//! Only two functions end the lease, and so can remove the token:
//!
//! - [`Reference::stop_counting`], for the last reference.
//! - [`Hold::stop`], for a lost lock whose references all belong to [`Parked`] streams.
//!
//! If work was cut, both leave the token to expire instead, see [`expiry`].

mod cause;
mod countdown;
mod expiry;
mod idle_runtime;
mod loss;
mod parked;
mod reference;

use std::sync::Weak;

pub(crate) use self::cause::Cause;
use self::countdown::Limit;
pub(super) use self::idle_runtime::OneThread;
pub(crate) use self::loss::LossSignal;
pub(crate) use self::parked::Parked;
pub(crate) use self::reference::{Locks, Reference};
use crate::clock::OptionalMoment;
use crate::key::LockKey;
use crate::lock::engine::{Lease, Usage};
use crate::lock::settings::OnLost;

pub(crate) type Hold = Lease<Uses>;

/// What uses a held lock. Keep it small, because a process can hold many thousands of locks.
#[derive(Default)]
pub(crate) struct Uses {
    /// One for each owner, and for each handle that keeps the lock.
    references: u32,
    /// How many of the references belong to a guard, a call or a request that has not ended.
    owners: u32,
    /// How many of the references belong to idle response streams. See [`Parked`].
    parked: u32,
    /// How many pieces of work under this lock have begun, have not ended, and may write.
    writers: u32,
    /// The calls of `HeldLock::run` that are in progress. They do not keep the lock.
    runs: u32,
    /// Whether the work of such a call has dropped the lock's last reference, as by releasing its
    /// guard. The reference then stays counted until the last of those calls has ended.
    is_left_to_runs: bool,
    /// Whether the application has called `release` on the lock's guard.
    is_freed_on_purpose: bool,
    /// Why and when work under this lock was last cut.
    cut_by: Option<Cause>,
    cut_at: OptionalMoment,
    /// Whether the lock has been left to expire.
    is_expiring: bool,
    /// Whether the lock was requested as any place of a semaphore, and no call or layer has listed it
    /// together with an ordinary key. Such a place is only a limit, and does not protect a write.
    is_only_a_limit: bool,
    /// Whether the client of the request that acquired this lock has disconnected.
    has_client_left: bool,
    /// Whether the metrics have counted a handler that the loss of this lock stopped.
    has_aborted_handler: bool,
    limit: Limit,
    /// The detached work that keeps this lock from a `current_thread` runtime, see
    /// [`idle_runtime`].
    on_one_thread: Vec<Weak<OneThread>>,
}

impl Uses {
    /// Returns the state of a lock that was just granted for `key`. It already counts one
    /// reference, for the lock's owner, which the caller creates with [`Reference::new`].
    pub(in crate::lock) fn of_owner(key: &LockKey) -> Self {
        Self { references: 1, owners: 1, is_only_a_limit: key.has_limit(), ..Self::default() }
    }
}

impl Usage for Uses {
    fn is_in_use(&self) -> bool {
        self.references > 0
    }

    fn until_renewal_is_wanted(hold: &Hold) -> impl Future<Output = ()> + Send {
        hold.until_runtime_runs()
    }
}

impl Hold {
    /// Whether a loss of this lock stops its work, see [`OnLost`].
    pub(crate) fn stops_on_loss(&self) -> bool {
        self.context().settings.on_lost() == OnLost::Abort
    }

    /// Whether the lock is a place of a semaphore that was locked without an ordinary key.
    pub(crate) fn is_only_a_limit(&self) -> bool {
        self.lock().usage.is_only_a_limit
    }

    /// Records in the metrics that a handler was aborted because this lock was lost. The HTTP layer
    /// can report the same abort from several places, so only the first call is counted.
    pub(crate) fn handler_aborted(&self) {
        let was_counted = std::mem::replace(&mut self.lock().usage.has_aborted_handler, true);
        if !was_counted {
            self.metrics().handler_aborted();
        }
    }

    pub(crate) fn client_left(&self) {
        self.lock().usage.has_client_left = true;
    }

    pub(crate) fn has_client_left(&self) -> bool {
        self.lock().usage.has_client_left
    }

    /// Whether the lock stays held when its caller drops one reference.
    pub(crate) fn is_shared(&self) -> bool {
        self.lock().usage.references > 1
    }

    /// Wakes the work under this lock, which then checks whether it has to stop.
    pub(super) fn wake_work(&self) {
        self.changed.notify_waiters();
    }
}
