//! A held lock as the watch and the table see it.

use std::any::Any;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use super::Hold;
use super::lease::LeaseState;
use crate::error::LostReason;
use crate::lock::engine::Engine;
use crate::lock::keeper::Observer;
use crate::lock::table::{HeldSnapshot, LocalHolder};
use crate::store::{Holder, Owned, Ownership};

/// Reports of changes after which the store is asked, between two renewals. Each renewal causes one report.
const MAX_REPORTS: u8 = 3;

impl Hold {
    /// The table and the engine are below this module, and know a hold only by its trait.
    pub(crate) fn behind(holder: &Weak<dyn LocalHolder>) -> Option<Arc<Self>> {
        (holder.upgrade()? as Arc<dyn Any + Send + Sync>).downcast().ok()
    }
}

impl Engine {
    /// The locks that are held or being released.
    pub(crate) fn holds(&self) -> impl Iterator<Item = Arc<Hold>> {
        self.table.holders().into_iter().filter_map(|holder| Hold::behind(&holder))
    }
}

impl Observer for Hold {
    fn owned(&self) -> Owned<'_> {
        Owned::new(self.key(), self.token(), self.context().settings.command_timeout())
    }

    fn is_interested(&self) -> bool {
        self.lease.state() == LeaseState::Held
    }

    /// Redis also reports a key that it can no longer track, because its table is full. To read the key again would displace
    /// another one, without end. So the key is watched again from the next renewal.
    fn asks_after_report(&self) -> bool {
        let asks = self.reports.fetch_add(1, Ordering::Relaxed) < MAX_REPORTS;
        if !asks {
            self.is_watched.store(false, Ordering::Relaxed);
        }
        asks
    }

    fn found(&self, ownership: Ownership) {
        match ownership {
            Ownership::Ours => {}
            Ownership::Other => self.lose(LostReason::TakenOver),
            Ownership::Free => self.lose(self.reason_of_absence()),
        }
    }
}

impl LocalHolder for Hold {
    fn holder(&self) -> Holder {
        Holder::new(self.token().clone(), Some(self.remaining())).in_this_process(true)
    }

    fn snapshot(&self) -> Option<HeldSnapshot> {
        let now = self.now();
        let releasing = match self.lease.state() {
            LeaseState::Held if self.overdue(now).is_none() => false,
            LeaseState::Released if self.is_releasing() => true,
            _ => return None,
        };
        Some(HeldSnapshot {
            lock: self.context().metrics.name(),
            key: self.key().clone(),
            token: self.token().clone(),
            releasing,
            held_for: self.held_for(now),
            remaining: self.lost_at().since(now),
            fencing_token: self.fencing_token.get().copied(),
            failed_renewals: self.failed_renewals.load(Ordering::Relaxed),
        })
    }
}
