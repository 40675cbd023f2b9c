//! The memory that a layer may use for bodies, and which upload ends when it is full.
//!
//! No request waits for memory, because uploads that each have a part would wait for each other.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// A body up to this size is not refused for lack of memory. A server buffers as much for each
/// connection.
const SMALL_BODY: usize = 64 * 1024;
/// To end an upload below this size frees little, so it ends after all others.
const TINY_BODY: usize = 16 * 1024;

/// The bodies of all requests of a layer.
#[derive(Clone, Default)]
pub(crate) struct Memory(Arc<Mutex<Accounts>>);

#[derive(Default)]
struct Accounts {
    used: usize,
    /// Counts new accounts and steps of progress, so it orders both.
    events: u64,
    open: HashMap<u64, Account>,
}

struct Account {
    bytes: usize,
    /// The event and the size at the last progress. `None` after the upload.
    progress: Option<(u64, usize)>,
    /// The event of the progress before. An upload without progress since then is slower.
    earlier: u64,
    ended: CancellationToken,
}

/// A request's part of the [`Memory`].
pub(crate) struct Reservation {
    memory: Memory,
    id: u64,
    max: usize,
    /// Cancelled if another upload has taken this part.
    pub(super) ended: CancellationToken,
}

impl Memory {
    /// An empty reservation, which can grow until all together have `max` bytes.
    pub(super) fn reserve(&self, max: usize) -> Reservation {
        let (mut accounts, ended) = (self.0.lock(), CancellationToken::new());
        accounts.events += 1;
        let id = accounts.events;
        accounts
            .open
            .insert(id, Account { bytes: 0, progress: Some((id, 0)), earlier: id, ended: ended.clone() });
        Reservation { memory: self.clone(), id, max, ended }
    }
}

impl Accounts {
    fn close(&mut self, id: u64) -> Option<Account> {
        self.open.remove(&id).inspect(|account| self.used -= account.bytes)
    }

    /// The uploads that end to free `missing` bytes for the upload `own`: first those whose last progress
    /// was before `event`, and then later ones that are not faster. So of equally fast ones, the oldest finish.
    fn to_end_for(&self, own: u64, event: u64, mut missing: usize) -> Option<Vec<u64>> {
        let ranked = self.open.iter().filter_map(|(&id, &Account { bytes, progress, earlier, .. })| {
            let rank = match progress? {
                (last, _) if last < event && bytes > 0 => (u8::from(bytes < TINY_BODY), last),
                _ if id > own && earlier <= event && bytes > SMALL_BODY => (2, u64::MAX - id),
                _ => return None,
            };
            Some((rank, id, bytes))
        });
        let mut ranked: Vec<_> = ranked.collect();
        ranked.sort_unstable();
        let last = ranked.iter().position(|&(.., bytes)| {
            missing = missing.saturating_sub(bytes);
            missing == 0
        })?;
        Some(ranked[..=last].iter().map(|&(_, id, _)| id).collect())
    }
}

impl Reservation {
    /// Whether `bytes` more would fit now.
    pub(super) fn has_room(&self, bytes: u64) -> bool {
        bytes <= self.max.saturating_sub(self.memory.0.lock().used) as u64
    }

    /// Counts bytes that have arrived, if they fit. If the request cannot do without them, other
    /// uploads end to make room.
    pub(super) fn grow(&self, bytes: usize, is_needed: bool) -> bool {
        let mut guard = self.memory.0.lock();
        let accounts = &mut *guard;
        let Some(own) = accounts.open.get_mut(&self.id) else { return false };
        let size = own.bytes + bytes;
        // Single bytes are no progress, so they do not keep a large upload alive.
        if let Some((event, _)) =
            own.progress.filter(|(_, before)| size > before + (before / 8).min(TINY_BODY))
        {
            accounts.events += 1;
            (own.earlier, own.progress) = (event, Some((accounts.events, size)));
        }
        let event = if own.progress.is_some() { own.earlier } else { u64::MAX };
        // An upload that has just begun says little about the pace of others, so it gets some slack.
        let slack = if is_needed && size <= SMALL_BODY { self.max / 8 } else { 0 };
        let missing = (accounts.used + bytes).saturating_sub(self.max.saturating_add(slack));
        let mut ended = Vec::new();
        if missing > 0 {
            if !is_needed {
                return false;
            }
            // Small bodies may have exceeded the limit. A request makes room only for its own bytes.
            match accounts.to_end_for(self.id, event, missing.min(bytes)) {
                Some(others) => ended.extend(others.into_iter().filter_map(|id| accounts.close(id))),
                None if size <= SMALL_BODY => {}
                None => return false,
            }
        }
        accounts.used += bytes;
        accounts.open.entry(self.id).and_modify(|own| own.bytes = size);
        drop(guard);
        ended.iter().for_each(|account| account.ended.cancel());
        true
    }

    /// From now on, no other upload can take this part. `false` if one has.
    pub(super) fn finish(&self) -> bool {
        self.memory.0.lock().open.get_mut(&self.id).map(|own| own.progress = None).is_some()
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.memory.0.lock().close(self.id);
    }
}
