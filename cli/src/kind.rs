//! Tells a lock from the other values that can be stored below the prefix.

use std::time::Duration;

use tower_redis_lock::{Holder, LockKey};

use crate::job_keys::job_key_in;
use crate::redis::Redis;

/// How many hexadecimal digits a token has before its label.
const DIGITS: usize = 32;
/// The positions of the digits that show the version and the variant of a UUID.
const VERSION: usize = 12;
const VARIANT: usize = 16;
/// The library accepts no longer TTL. `--help` states it.
const LONGEST_TTL: Duration = Duration::from_hours(1);

/// `locks --help` describes the kinds, and scripts rely on their names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Lock,
    Finished,
    JobRecord,
    Foreign,
}

impl Kind {
    pub(crate) fn of(redis: &Redis, key: &LockKey, holder: &Holder) -> Self {
        let Some(token) = holder.token().filter(|token| begins_as_a_token(token.as_str())) else {
            return Self::Foreign;
        };
        if job_key_in(&redis.prefix.stored(key)).is_some_and(|key| key.ends_with(b":record")) {
            return Self::JobRecord;
        }
        let digits = token.as_str().as_bytes();
        // The library finds a label only in a token of its own form.
        let has_form = token.label().is_some() || digits.len() == DIGITS;
        // An application's ids can have that form too, but they usually live longer than a lock can.
        let expires_as_a_lock = holder.remaining().is_some_and(|left| left <= LONGEST_TTL);
        match (digits[VERSION], digits[VARIANT]) {
            _ if holder.is_finished() => Self::Finished,
            (b'4', b'8' | b'9' | b'a' | b'b') if has_form && expires_as_a_lock => Self::Lock,
            _ => Self::Foreign,
        }
    }

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Lock => "lock",
            Self::Finished => "finished",
            Self::JobRecord => "job_record",
            Self::Foreign => "foreign",
        }
    }
}

/// Whether `value` begins with the digits of a token, as each lock, mark and record of the library does.
pub(crate) fn begins_as_a_token(value: &str) -> bool {
    value
        .get(..DIGITS)
        .is_some_and(|digits| digits.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')))
}
