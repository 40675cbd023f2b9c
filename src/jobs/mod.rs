//! Work outside of requests: scheduled jobs, leader election, and protection from cache stampedes.
//! The glossary is in `lock/mod.rs`.
//!
//! All of them hold ordinary locks, so renewal, loss and cleanup are the same as for a request.
//! They differ in how they wait. They only need some instance to do the work, so they do not queue
//! behind each other:
//!
//! | | if the lock is held |
//! |---|---|
//! | [`run_once`] | the job is skipped |
//! | [`scheduled`] | the instance waits until the lock is free, and reads the job's record. It queues only if a request or a manual run holds the key |
//! | [`leader`] | the instance waits until the lock is free, and tries again |
//! | [`single_flight`] | the same, but it first looks the value up |
//!
//! All waiting instances therefore wake up together, and `max_waiters` does not apply. Leader
//! election records no wait or hold times, because both can last for days.

// Rustdoc lists the methods of `Locker` in the order in which these modules are declared.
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
