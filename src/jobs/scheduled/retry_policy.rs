//! Computes when this instance may retry a job's tick. This module does no I/O.

use std::time::Duration;

use super::record::format::{Record, TryState};
use crate::clock::{Clock, Moment, unix_millis};
use crate::jobs::schedule::{DEFAULT_MAX_TRIES, Tick};

/// The upper limit of [`RetryPolicy::poll_interval`].
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The longest time between two reads of the record while another instance runs the job. The end of
/// the run usually frees the job's key, but other users of the key can take it immediately.
pub(super) const READ_EVERY: Duration = Duration::from_secs(5);
/// The shortest pause between retries, however high `max_tries` is. If a tenth of the start window
/// is shorter, that is the minimum instead.
const SHORTEST_PAUSE: Duration = Duration::from_millis(100);
/// The instance whose try failed waits 10 % longer than the others, so that one of them gets the
/// next try: the cause may be local, such as a full disk. The minimum extra delay covers a few
/// round trips, and the maximum lets an instance that runs alone start its last try within the
/// start window.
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

    /// The polling interval while the store is failing, or if it does not report key changes.
    pub(super) fn poll_interval(&self) -> Duration {
        self.pause.clamp(MIN_EXTRA_DELAY, POLL_INTERVAL)
    }

    /// [`poll_interval`](Self::poll_interval) for one of `jobs` jobs that share a name. The
    /// interval grows by 1 ms for each job, because their retries would otherwise keep the CPU busy
    /// for as long as an outage lasts.
    pub(super) fn poll_interval_among(&self, jobs: usize) -> Duration {
        Duration::from_millis(jobs as u64).min(self.pause).clamp(self.poll_interval(), READ_EVERY)
    }

    /// How much longer than the others this instance waits after its own try failed.
    pub(super) fn extra_delay(&self) -> Duration {
        (self.pause / 10).clamp(MIN_EXTRA_DELAY, MAX_EXTRA_DELAY)
    }

    /// The number of tries that have begun on all instances.
    pub(super) fn count(&self, record: Option<Record>) -> u32 {
        // The record counts only the tries of the newest tick. If that is a later tick, assume that
        // ours was tried once.
        let recorded =
            record.map_or(0, |record| if record.tick > self.tick { 1 } else { record.tries_of(self.tick) });
        recorded.max(self.own.map_or(0, |own| own.number))
    }

    pub(super) fn is_last(&self, number: u32) -> bool {
        number >= self.max_tries
    }

    /// Notes that the try `number` of this instance ended at `now`, without a success.
    pub(super) fn ended(&mut self, number: u32, state: TryState, now: Moment) {
        let pause = if state == TryState::Stopped { self.poll_interval() } else { self.pause };
        self.own = Some(OwnTry { number, pauses_until: now + pause });
    }

    /// How long this instance has to wait before the next try, if `record` was written `age` ago
    /// and no try is running. `Duration::MAX` if the tick must not be tried again.
    pub(super) fn wait(&self, record: Option<Record>, age: Duration, clock: &Clock) -> Duration {
        let count = self.count(record);
        // Only the newest tick runs, because two ticks would keep resetting each other's try count.
        // But a later tick that is not yet due by the local clock was recorded by an instance whose
        // clock is ahead. If the work always fails on that instance, the job would never run, so
        // this instance may try if it has not tried yet.
        let is_superseded = record.is_some_and(|record| {
            record.tick > self.tick && (self.own.is_some() || record.tick <= unix_millis(clock.wall_time()))
        });
        if is_superseded || self.is_last(count) {
            return Duration::MAX;
        }
        let pause = match record.filter(|record| record.tick == self.tick) {
            Some(Record { state: TryState::Failed, .. }) => self.pause,
            // One crash usually means that a machine failed. After a second crash, the work itself
            // probably kills its process, and would kill one instance after the other.
            Some(Record { state: TryState::Crashed, crashes: 2.., .. }) => self.pause,
            _ => Duration::ZERO,
        };
        let Some(own) = self.own else { return pause.saturating_sub(age) };
        // The more recently an instance tried, the longer it waits, so all take turns.
        let extra_delay = self.extra_delay() / (count - own.number + 1);
        let by_record =
            if record.is_some() { (pause + extra_delay).saturating_sub(age) } else { Duration::ZERO };
        by_record.max(own.pauses_until.since(clock.now()))
    }
}
