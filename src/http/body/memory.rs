//! Counts the memory that a layer uses for request bodies, and chooses which uploads to cancel when
//! `max_buffered` is reached.
//!
//! Requests never wait for memory, because partially buffered uploads could deadlock, each waiting
//! for memory that the others hold.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// A body up to this size is accepted even when the memory limit is reached. The HTTP server
/// buffers about as much for each connection anyway.
const SMALL_BODY: usize = 64 * 1024;
/// A size threshold with two uses. When idle uploads are cancelled, those below this size go
/// last, because they free little memory. And an upload that grows by more than this size counts as
/// making progress, however large it already is.
const TINY_BODY: usize = 16 * 1024;

/// The memory that the request bodies of one layer use together.
#[derive(Clone, Default)]
pub(crate) struct Memory(Arc<Mutex<Accounts>>);

#[derive(Default)]
struct Accounts {
    used: usize,
    /// A logical clock that ticks whenever an upload starts or makes progress. Each upload uses its
    /// start time as its ID, so newer uploads have higher IDs.
    logical_time: u64,
    open: HashMap<u64, Account>,
}

/// The memory usage and upload progress of one request.
struct Account {
    bytes: usize,
    /// The upload's latest progress, as (logical time, bytes received by then). `None` once the
    /// layer has stopped reading the body, which protects the upload from being cancelled.
    progress: Option<(u64, usize)>,
    /// When this upload made its second-to-last progress, in logical time. Used to compare speeds:
    /// if this upload advanced at times 5 and 9, one that last advanced before 5 is slower.
    previous_time: u64,
    cancellation: CancellationToken,
}

/// A request's part of the [`Memory`].
pub(crate) struct Reservation {
    memory: Memory,
    id: u64,
    max: usize,
    /// Cancelled when another upload takes this request's memory. The request then gets 503.
    pub(super) cancellation: CancellationToken,
}

impl Memory {
    /// Returns an empty reservation. The reservation can grow until all reservations total `max`
    /// bytes.
    pub(super) fn reserve(&self, max: usize) -> Reservation {
        let (mut accounts, cancellation) = (self.0.lock(), CancellationToken::new());
        accounts.logical_time += 1;
        let id = accounts.logical_time;
        accounts.open.insert(
            id,
            Account {
                bytes: 0,
                progress: Some((id, 0)),
                previous_time: id,
                cancellation: cancellation.clone(),
            },
        );
        Reservation { memory: self.clone(), id, max, cancellation }
    }
}

impl Accounts {
    fn close(&mut self, id: u64) -> Option<Account> {
        self.open.remove(&id).inspect(|account| self.used -= account.bytes)
    }

    /// Chooses which uploads to cancel to free `missing` bytes for the upload with ID `own`.
    /// Returns `None` if cancelling every candidate would not free enough.
    ///
    /// Idle uploads go first: those with no progress since the logical time `since`. Next come
    /// large uploads that are newer than `own` and no faster than it, newest first. If all uploads
    /// are equally fast, the oldest ones therefore get to finish.
    fn uploads_to_cancel(&self, own: u64, since: u64, mut missing: usize) -> Option<Vec<u64>> {
        let ranked = self.open.iter().filter_map(|(&id, &Account { bytes, progress, previous_time, .. })| {
            let (last_time, _) = progress?;
            let is_idle = last_time < since;
            let is_newer_and_not_faster = id > own && previous_time <= since;
            let rank = if is_idle && bytes > 0 {
                (u8::from(bytes < TINY_BODY), last_time)
            } else if is_newer_and_not_faster && bytes > SMALL_BODY {
                (2, u64::MAX - id)
            } else {
                return None;
            };
            Some((rank, id, bytes))
        });
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort_unstable();
        for (index, &(.., bytes)) in ranked.iter().enumerate() {
            missing = missing.saturating_sub(bytes);
            if missing == 0 {
                return Some(ranked[..=index].iter().map(|&(_, id, _)| id).collect());
            }
        }
        None
    }
}

impl Reservation {
    /// Whether another `bytes` bytes would fit within the memory limit.
    pub(super) fn has_room(&self, bytes: u64) -> bool {
        bytes <= self.max.saturating_sub(self.memory.0.lock().used) as u64
    }

    /// Reserves memory for `bytes` newly received bytes, and returns whether it succeeded. If the
    /// request cannot proceed without this memory (`is_needed`), cancels slower uploads to make
    /// room.
    pub(super) fn grow(&self, bytes: usize, is_needed: bool) -> bool {
        let mut guard = self.memory.0.lock();
        let accounts = &mut *guard;
        let Some(own) = accounts.open.get_mut(&self.id) else { return false };
        let size = own.bytes + bytes;
        // Record progress once the body has grown by more than 12.5% or 16 KiB, whichever is less.
        // If every byte counted, a client could avoid cancellation by trickling single bytes.
        if let Some((last_time, before)) = own.progress
            && size > before + (before / 8).min(TINY_BODY)
        {
            accounts.logical_time += 1;
            (own.previous_time, own.progress) = (last_time, Some((accounts.logical_time, size)));
        }
        let since = if own.progress.is_some() { own.previous_time } else { u64::MAX };
        // While an upload is still small, it is too early to tell whether others are slower. Allow
        // it to exceed the shared memory limit by 12.5% before any of them is cancelled.
        let slack = if is_needed && size <= SMALL_BODY { self.max / 8 } else { 0 };
        let missing = (accounts.used + bytes).saturating_sub(self.max.saturating_add(slack));
        let mut evicted = Vec::new();
        if missing > 0 {
            if !is_needed {
                return false;
            }
            // Small bodies may have pushed the total over the limit already. Free only as much as
            // this request adds, so that one chunk does not cancel many uploads.
            match accounts.uploads_to_cancel(self.id, since, missing.min(bytes)) {
                Some(others) => evicted.extend(others.into_iter().filter_map(|id| accounts.close(id))),
                None if size <= SMALL_BODY => {}
                None => return false,
            }
        }
        accounts.used += bytes;
        accounts.open.entry(self.id).and_modify(|own| own.bytes = size);
        drop(guard);
        for account in &evicted {
            account.cancellation.cancel();
        }
        true
    }

    /// Marks the upload as finished, so it can no longer be cancelled to free memory. Returns
    /// `false` if another upload has cancelled it already.
    pub(super) fn finish(&self) -> bool {
        let mut accounts = self.memory.0.lock();
        let Some(own) = accounts.open.get_mut(&self.id) else { return false };
        own.progress = None;
        true
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.memory.0.lock().close(self.id);
    }
}
