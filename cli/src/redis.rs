//! Reads keys from Redis, and continues without a master that has failed.
//!
//! Each key of a silent master would cost a timeout, and a command can need thousands. So the first
//! failed read of a master stands for its other keys too.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, HashSet};
use std::num::NonZeroU8;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use tower_redis_lock::store::{StoreError, StoreErrorKind};
use tower_redis_lock::{Holder, LockKey, LockSettings, Locker, RedisStore};

use crate::Status;
use crate::location::Location;
use crate::output::errln;
use crate::prefix::Prefix;
use crate::progress::with_progress;
use crate::tls::with_option_names;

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
    pub(crate) location: Location,
    /// The failure of each master. Only the masters of a cluster have an address.
    failures: RefCell<BTreeMap<Option<String>, Failure>>,
    /// Set if the server is a replica, which may lack the current locks.
    stale: OnceCell<StoreError>,
}

struct Failure {
    error: StoreError,
    /// Whether other keys of the master would fail too, and might each cost a timeout.
    stands_for_all_keys: bool,
}

impl Redis {
    pub(crate) fn new(store: RedisStore, prefix: Prefix, location: Location) -> crate::Result<Self> {
        let settings = LockSettings::builder().command_timeout(TIMEOUT).build()?;
        let locker = prefix.locker(store.clone()).settings(settings).build()?;
        Ok(Self { store, locker, prefix, location, failures: RefCell::default(), stale: OnceCell::new() })
    }

    /// Reads `key`, which lacks the prefix. Fails immediately if its master has failed before.
    pub(crate) async fn holder(&self, key: &LockKey) -> Result<Option<Holder>, StoreError> {
        match self.read(key, self.locker.holder(key)).await {
            Err(error) if error.kind() == StoreErrorKind::WrongType => {
                Err(StoreError::new(error.kind(), NO_STRING))
            }
            holder => holder,
        }
    }

    /// The places of `key`, up to the `last`, that have a value of any type. They lack the prefix, as
    /// the keys of [`scan`](Self::scan) do.
    pub(crate) async fn held_places(
        &self,
        key: &LockKey,
        last: NonZeroU8,
    ) -> Result<Vec<LockKey>, StoreError> {
        let places = self.read(key, self.store.held_places(&self.prefix, &key.clone().at_most(last))).await?;
        Ok(places.iter().filter_map(|place| self.prefix.strip(place.as_bytes())).collect())
    }

    /// Runs a `request` for `key` unless its master has failed before, and remembers a failure.
    async fn read<T>(
        &self,
        key: &LockKey,
        request: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let master = || self.store.master_of(&LockKey::exact(self.prefix.stored(key)).ok()?);
        if !self.is_complete() {
            self.check_master(&master())?;
        }
        let result = request.await;
        if let Err(error) = &result
            && error.kind() != StoreErrorKind::WrongType
        {
            // A permission can depend on the key or the command, and its refusal costs no time.
            let stands_for_all_keys = error.kind() != StoreErrorKind::NoPermission;
            self.note_failure(master(), Failure { error: error.clone(), stands_for_all_keys });
        }
        result
    }

    /// Finds out whether the reads so far have come from a replica.
    pub(crate) async fn check_replica(&self) {
        if let Err(error) = self.store.check_replica_link().await {
            self.stale.get_or_init(|| error);
        }
    }

    /// Whether [`check_replica`](Self::check_replica) has found that no answer can be trusted.
    pub(crate) fn is_stale(&self) -> bool {
        self.stale.get().is_some()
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
                    if let Err(error) = &page {
                        // Single keys may still be readable, and only a silent master makes that slow.
                        let stands_for_all_keys = error.kind() == StoreErrorKind::Timeout;
                        self.note_failure(
                            master.clone(),
                            Failure { error: error.clone(), stands_for_all_keys },
                        );
                    }
                    read_page(page?).await;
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
            Some(Failure { error, stands_for_all_keys: true }) => Err(error.clone()),
            _ => Ok(()),
        }
    }

    fn note_failure(&self, master: Option<String>, failure: Failure) {
        let mut failures = self.failures.borrow_mut();
        if !failures.get(&master).is_some_and(|earlier| earlier.stands_for_all_keys) {
            failures.insert(master, failure);
        }
    }

    /// Whether each request has succeeded so far, on a server that has the current locks.
    pub(crate) fn is_complete(&self) -> bool {
        self.failures.borrow().is_empty() && !self.is_stale()
    }

    /// The status of a result that needs each of its requests.
    pub(crate) fn status(&self) -> Status {
        if self.is_complete() { Status::Complete } else { Status::Incomplete }
    }

    pub(crate) fn failed_masters(&self) -> Vec<String> {
        self.failures.borrow().keys().flatten().cloned().collect()
    }

    pub(crate) fn warn_of_failures(&self) {
        for (master, Failure { error, .. }) in &*self.failures.borrow() {
            let server =
                master.as_ref().map_or(self.location.to_string(), |master| format!("the master {master}"));
            let error = with_option_names(error);
            errln!("warning: {server} could not be read, so its locks and jobs may be missing: {error}");
        }
        if let Some(error) = self.stale.get() {
            let server = &self.location;
            errln!("warning: {server} may lack the current locks, so give the master's URL: {error}");
        }
    }
}

/// Whether the key has a value that is not a string.
pub(crate) fn is_other_type(read: &Result<Option<Holder>, StoreError>) -> bool {
    read.as_ref().is_err_and(|error| error.kind() == StoreErrorKind::WrongType)
}

/// Whether the cluster is down. Reading more keys would then only cost a timeout for each master.
pub(crate) fn is_down(read: &Result<Option<Holder>, StoreError>) -> bool {
    read.as_ref().is_err_and(|error| error.kind() == StoreErrorKind::ClusterDown)
}
