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
/// Stalled uploads smaller than this are cancelled after larger ones, because they free little
/// memory. Also used as a progress threshold: receiving more than this many bytes always counts as
/// progress.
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
    /// The logical time and the body's size when the upload last made progress. `None` once the
    /// layer has stopped reading the body; other uploads then cannot cancel this one.
    progress: Option<(u64, usize)>,
    /// The logical time of the progress update before the latest one. Any upload that has not
    /// advanced since this time is considered slower than this upload.
    previous_step: u64,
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
                previous_step: id,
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
    /// Prefers stalled uploads, meaning those with no progress since the logical time `since`. If
    /// more memory is needed, picks large uploads that started after `own` and are no faster,
    /// newest first. This lets the oldest uploads finish when all are equally fast.
    fn uploads_to_cancel(&self, own: u64, since: u64, mut missing: usize) -> Option<Vec<u64>> {
        let ranked = self.open.iter().filter_map(|(&id, &Account { bytes, progress, previous_step, .. })| {
            let (last_step, _) = progress?;
            let is_stalled = last_step < since;
            let is_newer_and_not_faster = id > own && previous_step <= since;
            let rank = if is_stalled && bytes > 0 {
                (u8::from(bytes < TINY_BODY), last_step)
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
        // Only growth by over an eighth, or over 16 KiB, counts as progress. Otherwise a client
        // could keep a large upload from being cancelled by sending single bytes.
        if let Some((last_step, before)) = own.progress
            && size > before + (before / 8).min(TINY_BODY)
        {
            accounts.logical_time += 1;
            (own.previous_step, own.progress) = (last_step, Some((accounts.logical_time, size)));
        }
        let since = if own.progress.is_some() { own.previous_step } else { u64::MAX };
        // A new upload's speed is not known yet, so it cannot be ranked fairly. Let it push the
        // total an eighth over the memory limit before cancelling other uploads for it.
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
