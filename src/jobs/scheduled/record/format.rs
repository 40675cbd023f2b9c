//! The record of a job, and its form in the store (format 3). This file sends nothing.
//!
//! The record is the label of a finished token, so every store can keep it, and `hand_over` replaces it
//! only if no other instance has changed it meanwhile:
//!
//! ```text
//! 3,STATE,TICK,TRIES,CRASHES,SUCCESS,OWED,DAYS
//! 3,failed,1798336800000,2,0,1798250400000,1798336800000,9
//! ```
//!
//! Times are milliseconds since 1970, or `-`. [`Record`] explains the fields. `DAYS` is the ttl with
//! which the record was written. With the remaining time, it gives the age of the record by the clock
//! of the store, so a pause does not depend on the clocks of the instances.

use crate::store::labelled;

const FORMAT: &str = "3";
/// Only the first crash is treated differently, so one digit is enough.
const MAX_CRASHES: u8 = 9;

labelled! {
    /// How the last try has ended.
    pub(crate) enum TryState {
        /// The try was counted, and its end was not recorded yet.
        Running = "running",
        Succeeded = "succeeded",
        /// The work has returned an error, has panicked, or has reached `max_hold`.
        Failed = "failed",
        /// A shutdown or the loss of the lock has ended the try.
        Stopped = "stopped",
        /// An instance has found the state `Running`, although the try had no lock any more.
        Crashed = "crashed",
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Record {
    pub(crate) state: TryState,
    /// The newest tick that was tried.
    pub(crate) tick: u64,
    /// How many tries of `tick` have begun, and how many of them have crashed.
    pub(crate) tries: u32,
    pub(crate) crashes: u8,
    /// The newest tick that has succeeded.
    pub(crate) success: Option<u64>,
    /// The oldest tick that needed a run after that success. A process that starts later takes its
    /// deadline from this, so a restart does not hide that the job is overdue. The tick after
    /// `success` would be wrong for that if the schedule has changed since.
    pub(crate) owed: Option<u64>,
}

impl Record {
    /// Returns `earlier`, with the try `number` of `tick` in this state.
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

    /// Returns `earlier` after a success of `tick`, which the tick `next` follows. The tries of a later
    /// tick stay.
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

    /// Returns the record without its running try, whose work has not begun.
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

    /// Returns the record and its `DAYS`. Further fields are ignored, so that a later version can add some.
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
    fn longest_record_fits_into_a_label_and_is_read_back() {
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
    fn other_text_is_no_record() {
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
    fn oldest_tick_without_a_success_stays_owed_until_one_succeeds() {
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
