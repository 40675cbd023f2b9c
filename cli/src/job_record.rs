//! Reads the record of a scheduled job. The record is the label of a token:
//!
//! ```text
//! 3,STATE,TICK,TRIES,CRASHES,SUCCESS,OWED,DAYS
//! 3,failed,1798336800000,2,0,1798250400000,1798336800000,9
//! ```
//!
//! Times are milliseconds since 1970, or `-`. `DAYS` is the TTL with which the record was written.
//! A later version may append fields.

use std::time::Duration;

use tower_redis_lock::Holder;

const DAY: Duration = Duration::from_hours(24);

/// The outcome of a try.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    Running,
    Succeeded,
    Failed,
    Stopped,
    Crashed,
}

impl State {
    const ALL: [Self; 5] = [Self::Running, Self::Succeeded, Self::Failed, Self::Stopped, Self::Crashed];

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Stopped => "stopped",
            Self::Crashed => "crashed",
        }
    }
}

#[derive(Clone, Copy)]
pub(crate) struct Record {
    pub(crate) state: State,
    /// The newest tick that was tried.
    pub(crate) tick: u64,
    pub(crate) tries: u32,
    /// The newest tick that has succeeded.
    pub(crate) success: Option<u64>,
    /// How long ago the record was written, by the clock of Redis. `None` if its expiry was changed.
    pub(crate) age: Option<Duration>,
}

impl Record {
    /// `None` if the value is not a record of format 3.
    pub(crate) fn of(value: &Holder) -> Option<Self> {
        let fields: Vec<_> = value.label()?.split(',').collect();
        let ["3", state, tick, tries, _crashes, success, _owed, days, ..] = fields[..] else { return None };
        let ttl = DAY * days.parse().ok()?;
        Some(Self {
            state: State::ALL.into_iter().find(|known| known.as_str() == state)?,
            tick: tick.parse().ok()?,
            tries: tries.parse().ok()?,
            success: if success == "-" { None } else { Some(success.parse().ok()?) },
            age: value.remaining().and_then(|left| ttl.checked_sub(left)),
        })
    }
}
