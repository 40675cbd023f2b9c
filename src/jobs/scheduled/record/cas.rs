//! Reads a job's record and replaces it by compare-and-swap, using only the lock operations that
//! every store has.

use std::time::Duration;

use super::format::Record;
use crate::jobs::schedule::DAY;
use crate::jobs::shared::StoreLimit;
use crate::key::LockKey;
use crate::lock::{Locker, Records};
use crate::store::{Acquire, OwnerToken, StoreError, StoreErrorKind};

/// One version of a job's record. Each version has a unique token for compare-and-swap, so a
/// delayed write cannot overwrite a newer version.
#[derive(Clone, Default)]
pub(crate) struct Version {
    /// `None` if the key does not exist.
    pub(crate) token: Option<OwnerToken>,
    /// `None` if the record is missing, cannot be parsed, or is dated too far in the future.
    pub(crate) record: Option<Record>,
    /// The age of this version at the time it was read.
    pub(crate) age: Duration,
    days: u32,
}

impl Version {
    /// Creates a version that is not stored yet. Once written, it expires after `days`.
    pub(crate) fn new(record: Record, days: u32) -> Self {
        let digits = OwnerToken::random().finished();
        let token = OwnerToken::stored(format!("{}:{}", digits.as_str(), record.to_label(days)));
        debug_assert!(token.is_some(), "each record fits into a token");
        Self { token, record: Some(record), age: Duration::ZERO, days }
    }
}

/// Reads the record at `key`, which already includes the prefix. `limit` learns the round trip.
pub(crate) async fn read(locker: &Locker, key: &LockKey, limit: &StoreLimit) -> Result<Version, StoreError> {
    let sent = locker.now();
    let holder = locker.read(key).await?;
    limit.answered(sent, locker.now());
    let Some(holder) = holder else {
        return Ok(Version::default());
    };
    let Some(token) = holder.token().cloned() else {
        return Err(StoreError::new(
            StoreErrorKind::WrongType,
            "another program stored a value in the key of the job's record",
        ));
    };
    let (record, days) = holder.label().and_then(Record::from_label).unzip();
    let days = days.unwrap_or_default();
    let age = holder.remaining().map_or(Duration::MAX, |left| (DAY * days).saturating_sub(left));
    Ok(Version { token: Some(token), record, age, days })
}

/// Writes `new` if the key still contains `old`, and returns whether it did. After an error, the call
/// can be repeated with the same versions.
pub(crate) async fn replace(
    records: Records,
    key: &LockKey,
    old: &Version,
    new: &Version,
) -> Result<bool, StoreError> {
    let Some(token) = &new.token else { return Ok(false) };
    let ttl = DAY * new.days;
    match &old.token {
        Some(old) => records.replace(key, [old, token], ttl).await,
        // As a retry, the attempt also succeeds if an earlier call has already stored this token.
        None => Ok(records.create(key, token, ttl, 2).await? == Acquire::Acquired),
    }
}
