//! Computes when this instance may retry a job's tick. This module does no I/O.

use std::time::Duration;

use super::record::format::{Record, TryState};
use crate::clock::{Moment, unix_millis};
use crate::jobs::schedule::{DEFAULT_MAX_TRIES, Tick};
use crate::lock::Locker;

/// The upper limit of [`RetryPolicy::poll_interval`].
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum interval between record reads while another instance is running the job. Watching
/// the job's key is not enough to detect the end of the run, because another caller may lock the
/// key as soon as the run releases it.
pub(super) const READ_EVERY: Duration = Duration::from_secs(5);
/// The minimum pause between retries, however high `max_tries` is. The exception is a run that must
/// start within less than a second: it pauses for a tenth of that time.
const SHORTEST_PAUSE: Duration = Duration::from_millis(100);
/// After a run fails, the instance that ran it waits 10% longer than the others before retrying.
/// Another instance then goes first, which helps if the cause is local, such as a full disk.
///
/// These constants bound the extra delay. The minimum covers a few round trips to the store. The
/// maximum leaves time for all retries when there is only one instance.
const MIN_EXTRA_DELAY: Duration = Duration::from_millis(25);
const MAX_EXTRA_DELAY: Duration = Duration::from_secs(2);

pub(super) struct RetryPolicy {
    tick: u64,
    max_tries: u32,
    /// How long all instances wait after a failure.
    pub(super) pause: Duration,
    /// This instance's last try, kept locally to enforce `max_tries` even if the store loses the
    /// job's record.
    own: Option<OwnTry>,
}

#[derive(Clone, Copy)]
struct OwnTry {
    number: u32,
    pauses_until: Moment,
}

impl RetryPolicy {
    pub(super) fn new(tick: &Tick, max_tries: u32) -> Self {
        let tenth = tick.window / DEFAULT_MAX_TRIES;
        let pause = (tick.window / max_tries.max(DEFAULT_MAX_TRIES)).max(SHORTEST_PAUSE.min(tenth));
        Self { tick: unix_millis(tick.due), max_tries: max_tries.max(1), pause, own: None }
    }

    /// The polling interval used when the store is failing or does not send change notifications.
    pub(super) fn poll_interval(&self) -> Duration {
        self.pause.clamp(MIN_EXTRA_DELAY, POLL_INTERVAL)
    }

    /// Like [`poll_interval`](Self::poll_interval), but longer when many `jobs` share a name: up to
    /// 1 ms per job, or 3 s for 3,000 jobs. At a fixed interval, thousands of polling jobs would
    /// keep the CPU busy throughout an outage.
    pub(super) fn poll_interval_among(&self, jobs: usize) -> Duration {
        Duration::from_millis(jobs as u64).min(self.pause).clamp(self.poll_interval(), READ_EVERY)
    }

    /// How much longer than the others this instance waits after its own try failed.
    pub(super) fn extra_delay(&self) -> Duration {
        (self.pause / 10).clamp(MIN_EXTRA_DELAY, MAX_EXTRA_DELAY)
    }

    /// Returns how many tries have been started for this tick, across all instances.
    pub(super) fn count(&self, record: Option<Record>) -> u32 {
        // The record counts attempts only for the newest scheduled run. If a newer run has
        // overwritten the count for this one, assume that there was one attempt.
        let recorded =
            record.map_or(0, |record| if record.tick > self.tick { 1 } else { record.tries_of(self.tick) });
        recorded.max(self.own.map_or(0, |own| own.number))
    }

    pub(super) fn is_last(&self, number: u32) -> bool {
        number >= self.max_tries
    }

    /// Records that this instance's try (numbered `number`) ended unsuccessfully at `now`.
    pub(super) fn ended(&mut self, number: u32, state: TryState, now: Moment) {
        let pause = if state == TryState::Stopped { self.poll_interval() } else { self.pause };
        self.own = Some(OwnTry { number, pauses_until: now + pause });
    }

    /// Returns how long this instance must wait before the next try, or `Duration::MAX` if the tick
    /// must not be tried again. `age` is the time since `record` was written. Assumes that no try
    /// is running.
    pub(super) fn wait(&self, record: Option<Record>, age: Duration, locker: &Locker) -> Duration {
        let count = self.count(record);
        // Give up on this run if a later scheduled run has already started. The record has only one
        // attempt counter, so the two runs would keep resetting each other's count.
        //
        // However, if the later run started too early according to the local clock, this instance
        // still gets one attempt. Otherwise a broken instance with a fast clock could start every
        // run early and fail it, and the healthy instances would never run the job.
        let is_superseded = record.is_some_and(|record| {
            record.tick > self.tick && (self.own.is_some() || record.tick <= unix_millis(locker.wall_time()))
        });
        if is_superseded || self.is_last(count) {
            return Duration::MAX;
        }
        let pause = match record.filter(|record| record.tick == self.tick) {
            Some(Record { state: TryState::Failed, .. }) => self.pause,
            // A single crash is usually a machine failure, so it is retried immediately. Repeated
            // crashes suggest that the work itself kills the process, so pause to avoid taking down
            // every instance in quick succession.
            Some(Record { state: TryState::Crashed, crashes: 2.., .. }) => self.pause,
            _ => Duration::ZERO,
        };
        let Some(own) = self.own else { return pause.saturating_sub(age) };
        // The instance that tried most recently waits longest, so retries rotate among the
        // instances.
        let extra_delay = self.extra_delay() / (count - own.number + 1);
        let by_record =
            if record.is_some() { (pause + extra_delay).saturating_sub(age) } else { Duration::ZERO };
        by_record.max(own.pauses_until.since(locker.now()))
    }
}
