//! Work outside of requests: scheduled jobs, leader election, and protection from cache stampedes.
//! The glossary is in `lock/mod.rs`.
//!
//! These features use ordinary locks, so renewal, loss and cleanup work as they do for requests.
//! Only waiting is different. Every request needs the lock eventually, so requests queue for it. A
//! job has to run on just one instance, so the other instances normally do not queue:
//!
//! | | if the lock is held |
//! |---|---|
//! | [`run_once`] | the call polls until the holder has succeeded, or the lock is free |
//! | [`scheduled`] | the instance waits until the lock is free, and reads the job's record. It queues only if a request or a manual run holds the key |
//! | [`leader`] | the instance waits until the lock is free, and tries again |
//! | [`single_flight`] | the caller waits until the lock is free, and checks the cache before trying again |
//!
//! [`shared`] has the state that the jobs of one locker share.
//!
//! Because there is no queue, all waiting instances wake up together and `max_waiters` does not
//! apply. Leader election records no wait or hold times, because both can last for days.

// Rustdoc lists the methods of `Locker` in the order in which these modules are declared.
mod scheduled;
mod run_once;
mod leader;
mod leadership;
mod single_flight;
mod failure;
mod fill;
mod schedule;
mod shared;
mod standby;

pub use self::leadership::{Leadership, TermEnd};
pub use self::schedule::Schedule;
pub use self::scheduled::Run;
