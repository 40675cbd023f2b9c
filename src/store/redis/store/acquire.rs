//! Acquires a lock: with a plain `SET`, with a script, through the queue of waiting processes, or by
//! trying each key of a semaphore in turn.

use std::slice;
use std::time::Duration;

use super::RedisStore;
use crate::clock::Clock;
use crate::key::LockKey;
use crate::log;
use crate::store::redis::cleanup::note_if_unanswered;
use crate::store::redis::commands::{self, Set};
use crate::store::redis::connection::link::Reply;
use crate::store::redis::protocol::classify::is_split;
use crate::store::redis::protocol::request::Request;
use crate::store::redis::routing::budget::Budget;
use crate::store::{Acquire, AcquirePlace, Attempt, Holder, LockStore, StoreError, StoreErrorKind};

impl RedisStore {
    pub(super) async fn acquire_key(&self, attempt: Attempt<'_>) -> Result<Acquire, StoreError> {
        let budget = Budget::start(attempt.timeout);
        // Only `SET` and `GET` are cheap enough for frequent polls, so a semaphore never polls either.
        let is_poll = self.queue.polls(&attempt, budget.started);
        if (attempt.number > 1 && !is_poll) || !self.get.is_on() {
            return Box::pin(self.acquire_by_script(attempt, budget)).await;
        }
        let mut limit = attempt.timeout;
        if attempt.waiter.is_some() && !is_poll && self.queue.is_contended(attempt.key, budget.started) {
            let places = slice::from_ref(attempt.key);
            if let Some(reply) = Box::pin(self.attempt_in_order(&attempt, places, limit)).await {
                return reply.and_then(|reply| self.acquired(&attempt, &reply));
            }
            limit = budget.for_command();
        }
        let reply = self.router.run(attempt.key, limit, &commands::set(&attempt, is_poll)).await;
        let reply = reply.inspect_err(|error| {
            self.queue.note_error(&attempt, error);
            if error.kind() == StoreErrorKind::Connect && error.is_unresolved() && !self.get.has_worked() {
                self.avoid_get(
                    "the connection was closed after SET and GET, so a proxy may not support them",
                );
            }
        })?;
        self.get.worked();
        let took = self.queue.note_reply(&reply, budget.started);
        match note_if_unanswered(&attempt, &reply, reply.set(attempt.token))? {
            Set::Decided(Acquire::Held(mut holder)) => {
                if is_poll {
                    self.queue.note_held(&attempt, &reply, took);
                }
                holder.suspension = self.queue.suspension_after_set(is_poll);
                Ok(Acquire::Held(holder))
            }
            Set::Decided(acquire) => Ok(acquire),
            // `SET` and `GET` did not confirm the lock, so fall back to the acquire script. Box
            // this uncommon path to keep the `acquire` future small.
            set => Box::pin(self.acquire_after(reply, set, attempt, budget)).await,
        }
    }

    pub(super) async fn acquire_any_place(&self, attempt: Attempt<'_>) -> Result<AcquirePlace, StoreError> {
        let mut places = attempt.key.places();
        let keys: Vec<_> = places.iter().map(LockKey::as_bytes).collect();
        let request = commands::acquire_place(&attempt, &keys);
        let budget = Budget::start(attempt.timeout);
        let reply = match self.attempt_in_order(&attempt, &places, attempt.timeout).await {
            Some(reply) => reply,
            None => self.attempt_plain(&attempt, budget.for_command(), &request).await,
        };
        let reply = match reply {
            Err(error) if is_split(&error) => {
                return Box::pin(self.acquire_one_of(&attempt, places, budget)).await;
            }
            reply => reply?,
        };
        Ok(match self.place(&attempt, &reply, places.len())? {
            Ok(number) => AcquirePlace::Acquired(places.swap_remove(number - 1)),
            Err(holder) => AcquirePlace::Full(holder),
        })
    }

    fn avoid_get(&self, reason: &'static str) {
        if self.get.turn_off() {
            log::write(move || {
                tracing::info!(
                    reason,
                    "lock store switched from SET and GET to a Lua script for acquiring locks. \
                     Locking works as before, and no action is needed"
                )
            });
        }
    }

    /// Falls back to the acquire script when `first`, the reply to `SET NX` and `GET`, did not
    /// confirm the lock. The script takes the lock if it is free, succeeds if the key already
    /// contains the attempt's token, and otherwise reports the holder.
    async fn acquire_after(
        &self,
        first: Reply,
        set: Set,
        attempt: Attempt<'_>,
        budget: Budget,
    ) -> Result<Acquire, StoreError> {
        if matches!(set, Set::Exists { .. }) {
            self.queue.note_held(&attempt, &first, budget.used().min(attempt.timeout));
        }
        let second = self.attempt_by_script(&attempt, budget).await;
        let second = match set {
            Set::Exists { is_large } => {
                if is_large {
                    self.avoid_get(
                        "the key of a lock contains a large value, which is costly to read with GET",
                    );
                }
                // Redis just answered the `SET`, so it is reachable. If the script failed, mark its
                // error as affecting only this key, so that the engine does not count it as an
                // outage of the store.
                Reply::after(first.was_repeated, second.map_err(StoreError::key_only))?
            }
            _ => {
                if second.as_ref().is_ok_and(|second| second.link.id() == first.link.id()) {
                    self.avoid_get("GET does not return what SET has written");
                } else {
                    attempt.unanswered.add(first.link.sent());
                }
                Reply::after(true, second)?
            }
        };
        self.acquired(&attempt, &second)
    }

    async fn acquire_by_script(&self, attempt: Attempt<'_>, budget: Budget) -> Result<Acquire, StoreError> {
        let reply = self.attempt_by_script(&attempt, budget).await?;
        self.acquired(&attempt, &reply)
    }

    /// Interprets the reply of a script that acquires an ordinary lock.
    fn acquired(&self, attempt: &Attempt<'_>, reply: &Reply) -> Result<Acquire, StoreError> {
        Ok(self.place(attempt, reply, 1)?.map_or_else(Acquire::Held, |_| Acquire::Acquired))
    }

    /// Interprets the reply of an acquire script, like [`Reply::place`].
    fn place(
        &self,
        attempt: &Attempt<'_>,
        reply: &Reply,
        places: usize,
    ) -> Result<Result<usize, Holder>, StoreError> {
        let mut place = note_if_unanswered(attempt, reply, reply.place(places))?;
        if let Err(holder) = &mut place {
            holder.suspension = self.queue.suspension(attempt);
        }
        Ok(place)
    }

    async fn attempt_by_script(&self, attempt: &Attempt<'_>, budget: Budget) -> Result<Reply, StoreError> {
        match self.attempt_in_order(attempt, slice::from_ref(attempt.key), budget.for_command()).await {
            Some(reply) => reply,
            None => self.attempt_plain(attempt, budget.for_command(), &commands::acquire(attempt)).await,
        }
    }

    /// Sends `script`, an acquire script that does not use the queue.
    async fn attempt_plain(
        &self,
        attempt: &Attempt<'_>,
        limit: Duration,
        script: &Request<'_>,
    ) -> Result<Reply, StoreError> {
        let sent = Clock::system().now();
        let result = self.run_plain(attempt.key, limit, script).await;
        self.queue.note_result(attempt, &result, sent);
        result
    }

    /// Tries to acquire one of `places` with the queue script, which serves waiting processes in
    /// order of arrival. `places` contains one key per semaphore place, or a single key for an
    /// ordinary lock.
    ///
    /// Returns `None` if the attempt has no queue entry (`attempt.waiter`), the queue is suspended,
    /// or the server rejected the script. The caller must then acquire the lock without the queue.
    async fn attempt_in_order(
        &self,
        attempt: &Attempt<'_>,
        places: &[LockKey],
        limit: Duration,
    ) -> Option<Result<Reply, StoreError>> {
        let waiter = self.queue.entry(attempt)?;
        Box::pin(self.queue.acquire(&self.router, attempt, &waiter, places, limit)).await
    }

    /// Tries to acquire a semaphore place by attempting each key in `places` separately. This is
    /// the fallback during a slot migration, when the keys may be split across two nodes and Redis
    /// rejects the usual multi-key script.
    async fn acquire_one_of(
        &self,
        attempt: &Attempt<'_>,
        mut places: Vec<LockKey>,
        budget: Budget,
    ) -> Result<AcquirePlace, StoreError> {
        if attempt.number > 1 {
            // An earlier attempt whose reply was lost may already have acquired a place. If so,
            // try that place's key first, so that the caller does not end up holding two places.
            for index in 0..places.len() {
                let holder = self.holder(&places[index], budget.for_command()).await?;
                if holder.is_some_and(|holder| holder.token() == Some(attempt.token)) {
                    places.swap(0, index);
                    break;
                }
            }
        }
        let mut holders = Vec::new();
        for place in places {
            let attempt = Attempt { key: &place, waiter: None, ..*attempt };
            match self.acquire_by_script(attempt, budget).await? {
                Acquire::Acquired => return Ok(AcquirePlace::Acquired(place)),
                Acquire::Held(holder) => holders.push(holder),
            }
        }
        let first = holders.into_iter().min_by_key(|holder| holder.remaining().unwrap_or(Duration::MAX));
        Ok(AcquirePlace::Full(first.unwrap_or_else(|| Holder::from_value(&[], None))))
    }
}
