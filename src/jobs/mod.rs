//! Work outside of requests: scheduled jobs, leaders, and fills of a cache.
//!
//! All of them hold ordinary locks, so renewal, loss and clean-up are the same as for a request.
//! They differ in how they wait. None of them wants the lock for its own sake, so they do not queue
//! behind each other:
//!
//! | | if the lock is held |
//! |---|---|
//! | [`run_once`] | the job is skipped |
//! | [`scheduled`] | the instance waits until the lock is free, and reads the job's record. It queues only if a request or a manual run holds the key |
//! | [`leader`] | the instance waits until the lock is free, and tries again |
//! | [`single_flight`] | the same, but it first looks the value up |
//!
//! So all instances continue at the same time, and `max_waiters` does not apply. A leader has no
//! metrics for waiting and holding, because it does both for days.

// The page of `Locker` lists its methods in the order of these modules.
mod scheduled;
mod run_once;
mod leader;
mod single_flight;
mod fill;
mod schedule;
mod standby;

pub use self::leader::Leadership;
pub use self::schedule::Schedule;
pub use self::scheduled::Run;
