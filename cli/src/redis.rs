//! Reads keys from Redis, and continues without a master that has failed.
//!
//! Each key of a silent master would cost a timeout, and a command can need thousands. So the first
//! failure of a master stands for its other keys too.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use tower_redis_lock::store::{StoreError, StoreErrorKind};
use tower_redis_lock::telemetry::KeyDisplay;
use tower_redis_lock::{Holder, LockKey, LockSettings, Locker, MemoryStore, RedisStore};

use crate::Status;
use crate::escapes::unescaped;
use crate::output::errln;
use crate::prefix::Prefix;
use crate::progress::with_progress;

/// The timeout of a request. An operator also needs the answer of a slow server. `--help` states it.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);

/// How many keys or jobs are read at a time. One after the other, each would cost a round trip.
pub(crate) const AT_A_TIME: usize = 128;

/// About how many keys Redis examines for one page of [`RedisStore::scan_masters`].
const PAGE: usize = 1000;

/// Replaces the `WRONGTYPE` of Redis, which names a line of a script instead of the cause.
const NO_STRING: &str = "another program stores a hash or another type that is not a string there, which \
    blocks the lock: see \"Release a lock by force\" in the runbook";

pub(crate) struct Redis {
    pub(crate) store: RedisStore,
    pub(crate) locker: Locker,
    pub(crate) prefix: Prefix,
    /// Locks nothing, and only shows the names under which keys are stored.
    names: Locker,
    /// The error of each master that has failed. Only the masters of a cluster have an address.
    failures: RefCell<BTreeMap<Option<String>, StoreError>>,
}

impl Redis {
    pub(crate) fn new(store: RedisStore, prefix: Prefix) -> crate::Result<Self> {
        let settings = LockSettings::builder().command_timeout(TIMEOUT).build()?;
        let locker = prefix.locker(store.clone()).settings(settings).build()?;
        let names = prefix.locker(MemoryStore::new()).show_keys(KeyDisplay::Plain).build()?;
        Ok(Self { store, locker, prefix, names, failures: RefCell::default() })
    }

    /// The key of a semaphore's `place` as [`scan`](Self::scan) finds it, with the prefix inside.
    pub(crate) fn as_listed(&self, place: &LockKey) -> Option<LockKey> {
        self.prefix.strip(&unescaped(self.names.shown_key(place).as_bytes()))
    }

    /// Reads `key`, which lacks the prefix. Fails immediately if its master has failed before.
    pub(crate) async fn holder(&self, key: &LockKey) -> Result<Option<Holder>, StoreError> {
        let master = || {
            let stored = LockKey::exact([self.prefix.as_bytes(), key.as_bytes()].concat()).ok()?;
            self.store.master_of(&stored)
        };
        if !self.is_complete() {
            self.check_master(&master())?;
        }
        match self.locker.holder(key).await {
            Err(error) if error.kind() == StoreErrorKind::WrongType => {
                Err(StoreError::new(error.kind(), NO_STRING))
            }
            holder => holder.inspect_err(|error| self.note_failure(master(), error)),
        }
    }

    /// Whether `key` has a value of any type. `false` if the key cannot be read: one failed master
    /// must not hide a lock on another. The failure is remembered.
    pub(crate) async fn exists(&self, key: &LockKey) -> bool {
        let read = self.holder(key).await;
        matches!(read, Ok(Some(_))) || is_other_type(&read)
    }

    /// As [`holder`](Self::holder), but a value that is not a string counts as missing.
    pub(crate) async fn string(&self, key: &LockKey) -> Result<Option<Holder>, StoreError> {
        match self.holder(key).await {
            Err(error) if error.kind() == StoreErrorKind::WrongType => Ok(None),
            value => value,
        }
    }

    /// Calls `select` once for each key that begins with the prefix and `start`, and collects its
    /// results. The key lacks the prefix. Fails only if no master can be searched.
    ///
    /// `select` runs as soon as its key is found. Short locks would otherwise be gone by the time
    /// that a large or silent master is finished.
    pub(crate) async fn scan<T>(
        &self,
        start: &str,
        select: impl AsyncFn(LockKey) -> Option<T>,
    ) -> Result<Vec<T>, StoreError> {
        let (seen, selected, pages) = (RefCell::new(HashSet::new()), RefCell::new(Vec::new()), Cell::new(0));
        let read_page = async |page: Vec<LockKey>| {
            pages.set(pages.get() + 1);
            let mut keys = Vec::new();
            for key in page.iter().filter_map(|stored| self.prefix.strip(stored.as_bytes())) {
                // Redis may return a key twice.
                if seen.borrow_mut().insert(key.clone()) {
                    keys.push(key);
                }
            }
            let reads = stream::iter(keys).map(async |key| select(key).await);
            let results: Vec<_> = reads.buffer_unordered(AT_A_TIME).collect().await;
            selected.borrow_mut().extend(results.into_iter().flatten());
        };
        let search = async {
            let masters = self.store.scan_masters(&format!("{}{start}", &*self.prefix)).await?;
            let scans = masters.into_iter().map(async |(master, mut pages)| {
                // A cluster that is down refuses to read keys, but still lists them.
                if let Err(error) = self.check_master(&master)
                    && error.kind() != StoreErrorKind::ClusterDown
                {
                    return Err(error);
                }
                while let Some(page) = pages.next().await {
                    read_page(page.inspect_err(|error| self.note_failure(master.clone(), error))?).await;
                }
                Ok(())
            });
            let results: Vec<Result<(), StoreError>> = join_all(scans).await;
            if pages.get() == 0 { results.into_iter().collect() } else { Ok(()) }
        };
        let line =
            || format!("about {} keys searched, {} found", pages.get() * PAGE, selected.borrow().len());
        with_progress(search, line).await?;
        Ok(selected.into_inner())
    }

    /// Repeats the error of a master that has failed before.
    fn check_master(&self, master: &Option<String>) -> Result<(), StoreError> {
        match self.failures.borrow().get(master) {
            Some(error) if stands_for_all_keys(error) => Err(error.clone()),
            _ => Ok(()),
        }
    }

    fn note_failure(&self, master: Option<String>, error: &StoreError) {
        let mut failures = self.failures.borrow_mut();
        if !failures.get(&master).is_some_and(stands_for_all_keys) {
            failures.insert(master, error.clone());
        }
    }

    /// Whether each request has succeeded so far.
    pub(crate) fn is_complete(&self) -> bool {
        self.failures.borrow().is_empty()
    }

    /// The status of a result that needs each of its requests.
    pub(crate) fn status(&self) -> Status {
        if self.is_complete() { Status::Complete } else { Status::Incomplete }
    }

    /// Names the prefix as a likely cause of an empty result, unless a failure can explain that result.
    pub(crate) fn suspect_prefix(&self) {
        if self.is_complete() {
            self.prefix.print();
        }
    }

    pub(crate) fn failed_masters(&self) -> Vec<String> {
        self.failures.borrow().keys().flatten().cloned().collect()
    }

    pub(crate) fn warn_of_failures(&self) {
        for (master, error) in &*self.failures.borrow() {
            let server = master.as_ref().map_or("Redis".to_owned(), |master| format!("the master {master}"));
            errln!("warning: {server} could not be read, so its locks and jobs may be missing: {error}");
        }
    }
}

/// A permission can depend on the key or the command, and its refusal costs no time.
fn stands_for_all_keys(error: &StoreError) -> bool {
    error.kind() != StoreErrorKind::NoPermission
}

/// Whether the key has a value that is not a string.
pub(crate) fn is_other_type(read: &Result<Option<Holder>, StoreError>) -> bool {
    read.as_ref().is_err_and(|error| error.kind() == StoreErrorKind::WrongType)
}

/// Whether the cluster is down. Reading more keys would then only cost a timeout for each master.
pub(crate) fn is_down(read: &Result<Option<Holder>, StoreError>) -> bool {
    read.as_ref().is_err_and(|error| error.kind() == StoreErrorKind::ClusterDown)
}
