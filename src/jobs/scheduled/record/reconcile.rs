//! Keeps a job's record in the store consistent with what this instance knows about the job's runs.
//!
//! The record can be wrong, for example if a process died before writing its result. Every instance
//! therefore checks the record against the per-tick lock (the *mark*), and corrects it. A run is in
//! progress while it holds that lock, and has succeeded if the lock is flagged as finished.
//!
//! An instance must hold the job's key to increment the record's attempt count. Corrections need no
//! lock, because every write is a compare-and-swap.

use std::sync::Arc;
use std::time::Duration;

use super::cas::{self, Version};
use super::format::{Record, TryState};
use super::tries::Tries;
use crate::clock::{WallTime, from_unix_millis, unix_millis};
use crate::jobs::schedule::{DAY, Schedule, Tick};
use crate::jobs::scheduled::CLOCK_DIFFERENCE;
use crate::jobs::shared::{JobGroup, StoreLimit};
use crate::key::LockKey;
use crate::lock::{Locker, ProvisionalLocks};
use crate::store::{OwnerToken, StoreError, StoreErrorKind};
use crate::telemetry::{Details, Event, JobMetrics};

/// The days added to the TTL of a job's record, beyond the deadline for starting the next run. This
/// margin lets the record survive even if all instances are down for days.
const SPARE_DAYS: u32 = 7;
/// The longest TTL that a store must support. `HeldLock::hold_at_least` has the same limit.
const MAX_DAYS: u32 = 400;
/// The maximum number of iterations in a compare-and-swap loop on the job's record. The loop
/// repeats only when the record changes, so only a misbehaving store should reach this limit.
const MAX_READS: usize = 8;

/// The state of a tick's *mark*: the lock that is held while the tick runs, and kept after it
/// succeeds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum MarkState {
    Free,
    /// A try of the tick is running.
    Held,
    /// The tick has succeeded.
    Finished,
}

/// Whether a version of the record is still valid after one check of [`Reconciler::reconcile`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Checked {
    UpToDate,
    /// The check wrote or queued a correction, so the record must be read again.
    Outdated,
}

/// An update that this instance still has to write to the job's record. It is kept until the store
/// confirms the write.
#[derive(Clone)]
enum PendingWrite {
    /// Undoes an increment of the record's attempt count, for an attempt whose work never started.
    /// The token identifies the write that made the increment. If the stored record has a different
    /// token, there is nothing to undo.
    NotBegun(OwnerToken),
    Ended {
        tick: u64,
        number: u32,
        state: TryState,
    },
    Succeeded {
        tick: u64,
        next: Option<u64>,
    },
}

pub(crate) struct Reconciler {
    locker: Locker,
    /// The key of the job, without the prefix.
    key: LockKey,
    schedule: Schedule,
    metrics: JobMetrics,
    store_limit: Arc<StoreLimit>,
    /// The version that this instance last read or wrote. `None` if that is not known.
    known: Option<Version>,
    pending: Option<PendingWrite>,
    /// The newest tick that this instance has seen succeed.
    success: Option<u64>,
    /// Outlives `known`, so that a failed read does not end the retries of a tick.
    tries: Tries,
    /// The due time of a run that was still in progress when the deadline for retries passed. If
    /// this run fails, it is reported as missed.
    overrun: Option<u64>,
    /// The last tick that this instance counted as missed. Prevents counting the same tick twice.
    missed: Option<u64>,
    /// The timestamp that `warn_of_future_success` last warned about. Prevents duplicate warnings.
    future_success: Option<u64>,
}

impl Reconciler {
    pub(crate) fn new(
        locker: Locker,
        key: LockKey,
        schedule: Schedule,
        metrics: JobMetrics,
        group: &JobGroup,
    ) -> Self {
        Self {
            locker,
            key,
            schedule,
            metrics,
            store_limit: Arc::clone(&group.store),
            known: None,
            pending: None,
            success: None,
            tries: Tries::default(),
            overrun: None,
            missed: None,
            future_success: None,
        }
    }

    fn now(&self) -> WallTime {
        self.locker.wall_time()
    }

    /// Returns the cached record, or `None` if a write is pending or a run's outcome is still
    /// unknown. The cached copy may be stale, because other instances also write the record.
    pub(crate) fn settled(&self) -> Option<&Version> {
        let known = self.known.as_ref().filter(|_| self.pending.is_none() && self.overrun.is_none())?;
        known.record.is_none_or(|record| record.state != TryState::Running).then_some(known)
    }

    pub(crate) fn has_pending_write(&self) -> bool {
        self.pending.is_some()
    }

    /// The newest tick that any instance has tried, or zero if none. `None` if the record is unknown.
    pub(crate) fn last_tried(&self) -> Option<u64> {
        Some(self.known.as_ref()?.record.map_or(0, |record| record.tick))
    }

    pub(crate) fn last_success(&self) -> Option<u64> {
        self.success
    }

    pub(crate) fn tries_of(&self, tick: &Tick) -> u32 {
        self.tries.of(tick)
    }

    /// How long after its due time a try of `tick` may start.
    pub(crate) fn window_of(&self, tick: &Tick) -> Duration {
        self.tries.window_of(tick, &self.schedule)
    }

    /// The tick whose window has closed, but whose run has begun and may still be retried.
    pub(crate) fn late_retry(&self) -> Option<Tick> {
        self.tries.late_retry(&self.schedule, self.now()).filter(|_| self.success < Some(self.tries.tick))
    }

    /// Warns if the last successful tick is in the future, which means that an instance whose clock
    /// was ahead ran it early. The job will skip all ticks up to that one.
    pub(crate) fn warn_of_future_success(&mut self) {
        // Warn only if the success is between 1 s and `CLOCK_DIFFERENCE` in the future. Less is
        // normal clock skew. A success further ahead is ignored, so it causes no skipped runs.
        let future = unix_millis(self.now() + Duration::from_secs(1))..=self.latest();
        if let Some(success) = self.success
            && future.contains(&success)
            && self.future_success != self.success
        {
            self.future_success = self.success;
            self.metrics.write(Event::SuccessInFuture, Details::of_tick(from_unix_millis(success)));
        }
    }

    /// Whether the job was running when this instance last checked the store.
    pub(crate) fn knows_of_a_run(&self) -> bool {
        let record = self.known.as_ref().and_then(|known| known.record);
        self.overrun.is_some() || record.is_some_and(|record| record.state == TryState::Running)
    }

    /// Reads the job's record, corrects it if it is out of date, and returns it. For example,
    /// `Running` becomes `Crashed` if the run's per-tick lock is gone.
    ///
    /// `awaited` is the due time of this instance's current or next run. Runs that were due earlier
    /// can no longer start.
    pub(crate) async fn reconcile(&mut self, awaited: Option<WallTime>) -> Result<Version, StoreError> {
        for _ in 0..MAX_READS {
            self.known = None;
            let Some(version) = self.write_pending().await? else { continue };
            let Checked::UpToDate = self.restore_success(&version) else { continue };
            let Checked::UpToDate = self.resolve_running_try(&version, awaited).await? else { continue };
            let Checked::UpToDate = self.resolve_overrun(&version).await? else { continue };
            return Ok(version);
        }
        Err(StoreError::new(
            StoreErrorKind::Protocol,
            "the job's record could not be updated, because other writers keep changing it",
        ))
    }

    /// Writes the outcome of this instance's last try to the record. If the write fails, the next
    /// `reconcile` retries it.
    pub(crate) async fn flush(&mut self) {
        for _ in 0..MAX_READS {
            if self.pending.is_none() || self.write_pending().await.is_err() {
                return;
            }
        }
    }

    /// Applies the pending write, if any, and returns the record's current version. Returns `None`
    /// if another instance changed the record concurrently.
    async fn write_pending(&mut self) -> Result<Option<Version>, StoreError> {
        let mut version = match self.known.take() {
            Some(known) => known,
            None => self.read_stored().await?,
        };
        if let Some(record) = self.pending.as_ref().and_then(|pending| pending.added_to(&version)) {
            let new = self.new_version(record);
            if !self.replace(&version, &new).await? {
                return Ok(None);
            }
            version = new;
        }
        self.pending = None;
        if let Some(Record { tick, tries, success, owed, .. }) = version.record {
            self.tries = Tries { tick, count: tries };
            let owed = owed.and_then(|owed| self.schedule.first_from(from_unix_millis(owed)));
            self.metrics.progress(success.map(from_unix_millis), owed.map(Into::into));
        }
        self.known = Some(version.clone());
        Ok(Some(version))
    }

    async fn read_stored(&self) -> Result<Version, StoreError> {
        let mut version =
            cas::read(&self.locker, &self.record_key(), &self.store_limit).await.inspect_err(|error| {
                // The store logs its other errors itself.
                if error.kind() == StoreErrorKind::WrongType {
                    self.metrics.log(Event::RecordUnusable, error);
                }
            })?;
        // Ignore a record that is dated too far in the future. It was written with a wrong clock,
        // and would block the job until that date.
        let latest = self.latest();
        if let Some(record) =
            version.record.take_if(|record| record.success.unwrap_or(0).max(record.tick) > latest)
        {
            self.metrics.write(Event::RecordInFuture, Details::of_tick(from_unix_millis(record.tick)));
        }
        Ok(version)
    }

    /// Queues a write to restore a success that this instance has seen but that is missing from the
    /// record, for example because Redis restarted from an older snapshot.
    fn restore_success(&mut self, version: &Version) -> Checked {
        let (stored, latest) = (version.record.and_then(|record| record.success), self.latest());
        self.success = self.success.filter(|success| *success <= latest).max(stored);
        let Some(lost) = self.success.filter(|_| self.success != stored) else { return Checked::UpToDate };
        self.succeeded(from_unix_millis(lost));
        Checked::Outdated
    }

    /// If the record says that a try is running, checks the per-tick lock to find out whether the
    /// try is still in progress, has succeeded or has crashed.
    async fn resolve_running_try(
        &mut self,
        version: &Version,
        awaited: Option<WallTime>,
    ) -> Result<Checked, StoreError> {
        let Some(record) = version.record.filter(|record| record.state == TryState::Running) else {
            return Ok(Checked::UpToDate);
        };
        let is_past = awaited.is_none_or(|awaited| record.tick < unix_millis(awaited));
        // Check that the recorded run is on this instance's own schedule, because only such a run
        // may be reported as missed. Another instance may use a different schedule or `not_before`.
        let own = self.schedule.first_from(from_unix_millis(record.tick));
        if is_past && own.is_some_and(|own| unix_millis(own.due) == record.tick) {
            self.overrun.get_or_insert(record.tick);
        }
        match self.mark(record.tick).await? {
            MarkState::Held => return Ok(Checked::UpToDate),
            MarkState::Finished => self.succeeded(from_unix_millis(record.tick)),
            // The run's lock is gone, so the run either crashed or ended just now. A run that ends
            // normally updates the record before unlocking, which makes this compare-and-swap fail.
            // If the swap succeeds, the run crashed. Only the instance that wins the swap logs
            // this.
            MarkState::Free => {
                if self.replace(version, &self.new_version(record.crashed())).await? {
                    self.log_crash(record);
                }
            }
        }
        Ok(Checked::Outdated)
    }

    fn log_crash(&self, Record { tick, tries, .. }: Record) {
        let mut details = Details { try_number: Some(tries), ..Details::of_tick(from_unix_millis(tick)) };
        if tries >= self.schedule.max_tries {
            details.reason = Some(&"this scheduled run will not be retried");
            self.metrics.write_lost_tick(Event::RunInterrupted, details);
        } else {
            self.metrics.write(Event::RunInterrupted, details);
        }
    }

    /// Checks the result of a run that was still in progress when its start window closed, and
    /// counts the tick as missed if the run did not succeed and cannot be retried.
    async fn resolve_overrun(&mut self, version: &Version) -> Result<Checked, StoreError> {
        let Some(tick) = self.overrun else { return Ok(Checked::UpToDate) };
        match version.record {
            Some(record) if record.has_succeeded(tick) => {}
            Some(record) if record.tick == tick && record.state == TryState::Running => {
                return Ok(Checked::UpToDate);
            }
            _ => match self.mark(tick).await? {
                MarkState::Held => return Ok(Checked::UpToDate),
                MarkState::Finished => self.succeeded(from_unix_millis(tick)),
                MarkState::Free if self.late_retry().is_some_and(|late| unix_millis(late.due) == tick) => {}
                MarkState::Free => self.miss(from_unix_millis(tick), LATE_END),
            },
        }
        self.overrun = None;
        Ok(if self.pending.is_none() { Checked::UpToDate } else { Checked::Outdated })
    }

    pub(crate) async fn mark(&self, tick: u64) -> Result<MarkState, StoreError> {
        let key = self.locker.prefixed(&self.key.job_mark(tick));
        Ok(match self.locker.read(&key).await? {
            None => MarkState::Free,
            Some(holder) if holder.is_finished() => MarkState::Finished,
            Some(holder) => {
                // A mark without an expiry looks like a run that never ends, and blocks all ticks.
                if holder.remaining().is_none() {
                    self.locker.metrics().no_expiry(&key, &holder);
                }
                MarkState::Held
            }
        })
    }

    /// Sets the stored try count for `tick` to `number`. Returns `false` if the record has changed
    /// since `version` was read. If the reply is lost, retries the write for as long as `may_wait`
    /// returns true.
    ///
    /// The increment is rolled back later unless the caller reports an outcome with
    /// [`ended`](Self::ended) or [`succeeded`](Self::succeeded).
    pub(crate) async fn count_try(
        &mut self,
        version: &Version,
        (tick, number): (u64, u32),
        locks: &ProvisionalLocks,
        may_wait: impl Fn() -> bool,
    ) -> Result<bool, StoreError> {
        const WRITE_RETRY_PAUSE: Duration = Duration::from_millis(50);
        let counted = Record::of_try(version.record, tick, number, TryState::Running);
        let new = self.new_version(counted);
        // Register a rollback for the attempt count. If the job's tokio runtime is blocked before the
        // work starts, the background task runs this rollback and releases the job's locks.
        // Otherwise other instances would see a `Running` record with no lock, and report a crash.
        let (key, old, uncounted) = (self.record_key(), new.clone(), self.new_version(counted.uncounted()));
        locks.undo_with(&self.locker, async move |records| {
            drop(cas::replace(records, &key, &old, &uncounted).await)
        });
        self.known = None;
        self.pending = new.token.clone().map(PendingWrite::NotBegun);
        let mut result = self.replace(version, &new).await;
        // A write that got no reply may still have been applied, so retry until the result is
        // known. Giving up could leave a `Running` record without a lock, which other instances
        // would mistake for a crash.
        let may_be_counted = result.as_ref().is_err_and(StoreError::is_unresolved);
        while may_be_counted && result.is_err() && may_wait() {
            tokio::time::sleep(WRITE_RETRY_PAUSE).await;
            result = self.replace(version, &new).await;
        }
        if matches!(result, Ok(true)) {
            self.known = Some(new);
        }
        result
    }

    /// Queues a record update to say that this instance's try ended unsuccessfully.
    pub(crate) fn ended(&mut self, due: WallTime, number: u32, state: TryState) {
        self.tries = Tries { tick: unix_millis(due), count: number };
        self.pending = Some(PendingWrite::Ended { tick: unix_millis(due), number, state });
    }

    /// Queues a record update to say that the tick at `due` succeeded on some instance, and updates
    /// the gauges.
    pub(crate) fn succeeded(&mut self, due: WallTime) {
        self.success = self.success.max(Some(unix_millis(due)));
        let next = self.schedule.current(due, self.now()).ok();
        self.pending = Some(PendingWrite::Succeeded {
            tick: unix_millis(due),
            next: next.map(|next| unix_millis(next.due)),
        });
        self.metrics.progress(Some(due), next.map(Into::into));
    }

    /// Remembers that the run due at `due` is still in progress, but can no longer be retried. If
    /// the run fails, `reconcile` reports it as missed.
    pub(crate) fn overruns(&mut self, due: WallTime) {
        self.overrun = Some(unix_millis(due));
    }

    /// Counts and logs the tick at `due` as missed. Repeated calls for the same tick have no
    /// effect.
    pub(crate) fn miss(&mut self, due: WallTime, reason: &str) {
        if self.missed.replace(unix_millis(due)) != Some(unix_millis(due)) {
            self.metrics.missed(due, 1, reason);
        }
    }

    fn new_version(&self, record: Record) -> Version {
        let now = self.now();
        let until_next = self.schedule.after(now).ok().and_then(|next| next.duration_since(now).ok());
        let needed = until_next.unwrap_or_default().saturating_add(self.schedule.start_within);
        let days = u32::try_from(needed.as_secs().div_ceil(DAY.as_secs())).unwrap_or(u32::MAX);
        Version::new(record, days.saturating_add(SPARE_DAYS).min(MAX_DAYS))
    }

    async fn replace(&self, old: &Version, new: &Version) -> Result<bool, StoreError> {
        let sent = self.locker.now();
        let result = cas::replace(self.locker.records(), &self.record_key(), old, new).await;
        result.inspect(|_| self.store_limit.answered(sent, self.locker.now()))
    }

    fn record_key(&self) -> LockKey {
        self.locker.prefixed(&self.key.job_record())
    }

    /// The latest tick that any instance can have reached, given the allowed clock skew.
    fn latest(&self) -> u64 {
        unix_millis(self.now() + CLOCK_DIFFERENCE)
    }
}

/// The reason that is logged when a tick is missed because its last run ended too late for a retry.
pub(crate) const LATE_END: &str =
    "the last attempt did not succeed, and max_tries, start_within or the next tick allows no retry";

impl PendingWrite {
    /// Applies this pending write to the record in `version`. Returns `None` if nothing needs to
    /// change.
    fn added_to(&self, version: &Version) -> Option<Record> {
        let new = match (self, version.record) {
            (Self::NotBegun(token), Some(record)) if version.token.as_ref() == Some(token) => {
                record.uncounted()
            }
            (Self::NotBegun(_), _) => return None,
            // Do not overwrite newer information. Another attempt has started or succeeded since
            // this one began, for example because this instance lost its lock.
            (&Self::Ended { tick, number, .. }, Some(record))
                if record.has_succeeded(tick) || (record.tick, record.tries) > (tick, number) =>
            {
                return None;
            }
            (&Self::Ended { tick, number, state }, record) => Record::of_try(record, tick, number, state),
            (&Self::Succeeded { tick, next }, record) => Record::of_success(record, tick, next),
        };
        (Some(new) != version.record).then_some(new)
    }
}
