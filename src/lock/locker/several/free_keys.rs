//! How a call acquires its free keys in one round trip for each batch.
//!
//! This module chooses the batches. `acquire/tried.rs` handles each of their keys.

use std::time::Duration;

use tokio::sync::oneshot;

use super::{BATCH, Refused, Several, send_batch};
use crate::lock::engine::AcquireOptions;
use crate::lock::locker::acquire::Tried;

/// A batch is sent only if the call can still wait this long. Two competing calls can each win some
/// of the keys, and then need time to release them and to acquire them in order.
const MIN_TIME_LEFT: Duration = Duration::from_millis(100);

impl Several<'_> {
    /// Acquires the keys in sorted order, up to the first one that has to wait. Returns how many keys
    /// were acquired.
    pub(super) async fn acquire_free(&self) -> Result<usize, Refused> {
        let is_ordinary = |index: usize| {
            let key = &self.keys[index].prefixed;
            !key.whole().has_limit() && key.place_number() == 1
        };
        if !self.options.waits() || !(0..self.keys.len()).all(is_ordinary) {
            return Ok(0);
        }
        let mut acquired = 0;
        while let [first, _, ..] = &self.keys[acquired..]
            && self.time_left() >= MIN_TIME_LEFT
            && !self.locker.context.engine.table.has(&first.prefixed)
        {
            let keys = self.keys[acquired..].iter().take(BATCH).map(|key| &key.prefixed);
            let batch =
                Tried::batch(self.locker, keys, AcquireOptions { since: self.locker.now(), ..self.options });
            let start = acquired;
            // A key that may not be tried now, as in its fairness pause, is acquired alone. The next
            // keys can still form a batch.
            let has_waited = if batch.is_empty() {
                self.acquire_key(start, self.options).await?;
                false
            } else {
                self.acquire_in_turn(start, batch).await?
            };
            acquired += (start..self.keys.len()).take_while(|index| self.locks.has(*index)).count();
            if has_waited {
                break;
            }
        }
        Ok(acquired)
    }

    /// Acquires the keys of `batch`, whose first has the index `start`, up to the first one that has
    /// to wait. Returns whether there was such a key.
    async fn acquire_in_turn(&self, start: usize, batch: Vec<Tried<'_>>) -> Result<bool, Refused> {
        let (first_turn, mut turn) = oneshot::channel();
        let _has_receiver = first_turn.send(());
        let mut acquisitions = Vec::with_capacity(batch.len());
        for (index, tried) in (start..).zip(batch) {
            let (next_turn, of_next) = oneshot::channel();
            let own_turn = std::mem::replace(&mut turn, of_next);
            acquisitions.push(async move {
                let Some(result) = tried.acquire(own_turn, next_turn, self.call).await else { return Ok(()) };
                self.put(index, result)
            });
        }
        send_batch(acquisitions).await?;
        Ok(turn.try_recv().is_err())
    }
}
