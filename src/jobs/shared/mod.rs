//! The state that the jobs of a locker and its clones share. No request touches it.
//!
//! | file | purpose |
//! |---|---|
//! | `flights` | the callers of `single_flight` that wait for the same value |
//! | `job_group` | the concurrency limits of the scheduled jobs with one name |
//! | `limiter` | the priority semaphore behind those limits |
//! | `round_trip` | the distance to the store, which scales those limits |

mod flights;
mod job_group;
mod limiter;
mod round_trip;

use std::collections::BTreeMap;
use std::sync::Weak;

use parking_lot::Mutex;
use tokio::sync::watch;

use self::flights::Flights;
pub(crate) use self::flights::{Filled, Woken};
pub(crate) use self::job_group::{JobGroup, StoreLimit};
pub(crate) use self::limiter::{Limiter, Priority, Ticket};
use crate::clock::Moment;
use crate::key::LockKey;
use crate::lock::{Hold, Locker};
use crate::store::OwnerToken;

#[derive(Default)]
pub(crate) struct Jobs {
    pub(crate) flights: Flights,
    /// The keys of the scheduled jobs that run in this process, and how many jobs use each key.
    pub(crate) scheduled: Mutex<BTreeMap<LockKey, u32>>,
    /// The tokens of successful `run_once` calls that the store has not flagged as finished yet, and
    /// when each expires at the latest.
    pub(crate) unconfirmed_successes: Mutex<Vec<(OwnerToken, Moment)>>,
    /// The concurrency limits for scheduled jobs, keyed by job name.
    groups: Mutex<BTreeMap<&'static str, Weak<JobGroup>>>,
    /// The locks for the leader elections in which this process is currently the leader.
    /// `is_leader` searches this list, and `leadership_changed` waits for it to change.
    pub(crate) leaders: watch::Sender<Vec<Weak<Hold>>>,
}

impl Locker {
    pub(super) fn jobs(&self) -> &Jobs {
        self.shared_state()
    }
}
