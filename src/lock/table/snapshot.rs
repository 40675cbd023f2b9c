//! What inspection sees of the table.

use std::collections::HashMap;
use std::sync::Weak;

use super::Table;
use super::key::TableKey;
use super::record::{Line, LocalHolder, Phase, Request};
use crate::key::LockKey;
use crate::store::OwnerToken;

/// A request that was waiting when it was looked at.
#[derive(Clone, Debug)]
pub(crate) struct WaitingSnapshot {
    pub(crate) request: Request,
    pub(crate) key: LockKey,
    /// 0 unless it is behind another claim.
    pub(crate) position: usize,
    /// How often the store has refused it.
    pub(crate) refusals: u32,
}

impl Table {
    /// The lock that has this token, to be looked at outside the mutex.
    pub(crate) fn holder_with(&self, place: &LockKey, token: &OwnerToken) -> Option<Weak<dyn LocalHolder>> {
        let key = TableKey::new(place.clone());
        let state = self.state.lock();
        // The name of a place, as an inspection returns it, does not lead to its key.
        let others = place.is_named_as_place().then(|| state.entries.values());
        let entries = state.entries.get(&key).into_iter().chain(others.into_iter().flatten());
        entries.flat_map(|entry| &entry.records).find(|record| record.token == *token)?.holder.clone()
    }

    /// All locks that are held or being released, to be looked at outside the mutex.
    pub(crate) fn holders(&self) -> Vec<Weak<dyn LocalHolder>> {
        let state = self.state.lock();
        state
            .entries
            .values()
            .flat_map(|entry| &entry.records)
            .filter_map(|record| record.holder.clone())
            .collect()
    }

    /// All requests that wait, and all locks that are held or being released. The locks are to be
    /// looked at outside the mutex.
    pub(crate) fn snapshot(&self) -> (Vec<WaitingSnapshot>, Vec<Weak<dyn LocalHolder>>) {
        let state = self.state.lock();
        let (mut waiting, mut held) = (Vec::new(), Vec::new());
        for (TableKey { key, .. }, entry) in &state.entries {
            let mut lengths = HashMap::new();
            for record in &entry.records {
                held.extend(record.holder.clone());
                let Some(seeker) = record.seeker.as_ref().filter(|_| record.gone_on == u64::MAX) else {
                    continue;
                };
                let mut position = 0;
                if record.phase == Phase::Waiting {
                    position = *lengths.entry(record.line).and_modify(|length| *length += 1).or_insert(1);
                }
                let key = match record.line {
                    Line::Place(place @ 2..) => key.whole().place(place),
                    _ => key.whole().clone(),
                };
                waiting.push(WaitingSnapshot {
                    request: seeker.request,
                    key,
                    position,
                    refusals: seeker.refusals,
                });
            }
        }
        (waiting, held)
    }
}
