//! The record of a job, and its serialization (format 3). This module does no I/O.
//!
//! The record is stored like a long-lived lock, with the job's state in place of the owner label.
//! This works with every store, and lets `hand_over` serve as a compare-and-swap. The layout, with
//! an example:
//!
//! ```text
//! 3,STATE,TICK,TRIES,CRASHES,SUCCESS,OWED,DAYS
//! 3,failed,1798336800000,2,0,1798250400000,1798336800000,9
//! ```
//!
//! Times are Unix timestamps in milliseconds, or `-` if absent. [`Record`] explains the fields.
//! `DAYS` is the record's original TTL. Subtracting the remaining TTL from it gives the record's
//! age as measured by the store, so clock skew between instances does not affect retry delays.

use crate::store::labelled;

const FORMAT: &str = "3";
/// The crash count is capped at one digit, because the retry policy only distinguishes the first
/// crash from later ones.
const MAX_CRASHES: u8 = 9;

labelled! {
    /// How the last try ended.
    pub(crate) enum TryState {
        /// The try has started, and its result is not recorded yet.
        Running = "running",
        Succeeded = "succeeded",
        /// The work returned an error, panicked, or reached `max_hold`.
        Failed = "failed",
        /// The try was interrupted by a shutdown or a lost lock.
        Stopped = "stopped",
        /// The process running the try presumably died: its lock was gone while the record still
        /// said `Running`.
        Crashed = "crashed",
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) state: TryState,
    /// The due time of the newest run that any instance has attempted, in Unix milliseconds.
    pub(crate) tick: u64,
    /// How many tries of `tick` have begun, and how many of them have crashed.
    pub(crate) tries: u32,
    pub(crate) crashes: u8,
    /// The newest tick that has succeeded.
    pub(crate) success: Option<u64>,
    /// When the first run after the last success was due, or will be due. A new process computes
    /// the job's deadline from this time, so an overdue job stays overdue across restarts. The time
    /// is stored instead of computed from `success`, because the schedule may have changed.
    pub(crate) owed: Option<u64>,
}

impl Record {
    /// Builds a record saying that attempt `number` of the run due at `tick` is in `state`. The
    /// last success is carried over from the previous record, `earlier`.
    pub(crate) fn of_try(earlier: Option<Self>, tick: u64, number: u32, state: TryState) -> Self {
        Self {
            state,
            tick,
            tries: number,
            crashes: earlier.filter(|earlier| earlier.tick == tick).map_or(0, |earlier| earlier.crashes),
            success: earlier.and_then(|earlier| earlier.success),
            owed: Some(earlier.and_then(|earlier| earlier.owed).map_or(tick, |owed| owed.min(tick))),
        }
    }

    /// Builds a record saying that the run due at `tick` succeeded. `next` is when the following
    /// run is due. If the previous record, `earlier`, already describes a newer run, the newer
    /// run's state and attempt count are kept.
    pub(crate) fn of_success(earlier: Option<Self>, tick: u64, next: Option<u64>) -> Self {
        match earlier {
            Some(earlier) if earlier.has_succeeded(tick) => earlier,
            Some(later) if later.tick > tick => Self { success: Some(tick), owed: Some(later.tick), ..later },
            _ => {
                let tries = earlier.map_or(0, |earlier| earlier.tries_of(tick)).max(1);
                Self {
                    success: Some(tick),
                    owed: next,
                    ..Self::of_try(earlier, tick, tries, TryState::Succeeded)
                }
            }
        }
    }

    /// Returns the record with its try count decremented. Used when a try was counted but its work
    /// never started.
    pub(crate) fn uncounted(self) -> Self {
        Self { state: TryState::Stopped, tries: self.tries.saturating_sub(1), ..self }
    }

    pub(crate) fn crashed(self) -> Self {
        Self { state: TryState::Crashed, crashes: self.crashes.saturating_add(1).min(MAX_CRASHES), ..self }
    }

    /// Whether the job has succeeded for `tick`, or for a later one.
    pub(crate) fn has_succeeded(&self, tick: u64) -> bool {
        self.success.is_some_and(|success| success >= tick)
    }

    pub(crate) fn tries_of(&self, tick: u64) -> u32 {
        if self.tick == tick { self.tries } else { 0 }
    }

    pub(crate) fn to_label(self, days: u32) -> String {
        let Self { state, tick, tries, crashes, success, owed } = self;
        let [success, owed] =
            [success, owed].map(|time| time.map_or("-".to_owned(), |time| time.to_string()));
        format!("{FORMAT},{},{tick},{tries},{crashes},{success},{owed},{days}", state.as_str())
    }

    /// Parses a record from the owner label in which it is stored. Also returns the record's
    /// original TTL in days. Extra fields at the end are ignored, so that future versions can add
    /// some.
    pub(crate) fn from_label(label: &str) -> Option<(Self, u32)> {
        let fields: Vec<_> = label.split(',').collect();
        let [FORMAT, state, tick, tries, crashes, success, owed, days, ..] = fields[..] else { return None };
        let time = |text: &str| if text == "-" { Some(None) } else { text.parse().ok().map(Some) };
        let record = Self {
            state: *TryState::ALL.iter().find(|known| known.as_str() == state)?,
            tick: tick.parse().ok()?,
            tries: tries.parse().ok()?,
            crashes: crashes.parse().ok()?,
            success: time(success)?,
            owed: time(owed)?,
        };
        Some((record, days.parse().ok()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock::{from_1970, unix_millis};

    #[test]
    fn longest_job_record_fits_in_95_bytes_and_round_trips() {
        let last = unix_millis(from_1970(std::time::Duration::from_secs(1 << 50)).expect("a time"));
        for &state in TryState::ALL {
            let record = Record {
                state,
                tick: last,
                tries: u32::MAX,
                crashes: 9,
                success: Some(last),
                owed: Some(last),
            };
            let label = record.to_label(400);
            assert!(label.len() <= 95, "{label}");
            assert_eq!(Record::from_label(&label), Some((record, 400)));
        }
    }

    #[test]
    fn malformed_label_does_not_parse_as_a_job_record() {
        for label in [
            "",
            "orders-1",
            "4,failed,1,1,0,-,1,8",
            "3,failed,1,1,0,-,1",
            "3,odd,1,1,0,-,1,8",
            "3,failed,-,1,0,-,1,8",
        ] {
            assert_eq!(Record::from_label(label), None, "{label}");
        }
    }

    #[test]
    fn job_record_tracks_the_oldest_unsuccessful_tick_until_a_run_succeeds() {
        let first = Record::of_try(None, 10, 1, TryState::Failed);
        let second = Record::of_try(Some(first.crashed()), 20, 1, TryState::Running);
        assert_eq!((second.owed, second.crashes), (Some(10), 0));
        let late = Record::of_success(Some(second), 10, Some(20));
        assert_eq!(late, Record { success: Some(10), owed: Some(20), ..second });
        let done = Record::of_success(Some(late), 20, Some(30));
        assert_eq!((done.state, done.success, done.owed), (TryState::Succeeded, Some(20), Some(30)));
        assert_eq!(Record::of_success(Some(done), 10, Some(20)), done);
    }
}
