//! A store that passes each command on unchanged, and reports it to the [`Journal`].

use std::fmt;
use std::time::Duration;

use futures_util::FutureExt;
use tower_redis_lock::LockKey;
use tower_redis_lock::store::custom::*;
use tower_redis_lock::store::{Holder, OwnerToken, StoreError};

use super::journal::Journal;

pub(super) struct Observed<S> {
    pub(super) store: S,
    pub(super) instance: usize,
    pub(super) journal: Journal,
}

impl<S> Observed<S> {
    async fn remove(
        &self,
        what: String,
        token: &OwnerToken,
        command: impl Future<Output = Result<Release, StoreError>>,
    ) -> Result<Release, StoreError> {
        let is_first = self.journal.removal_sent(self.instance, token);
        self.note(token, format_args!("{what} is sent"));
        let result = command.await;
        self.note(token, format_args!("{what}: {result:?}"));
        // If only a repetition has failed, the holder's own release can still be unanswered.
        if is_first || result.is_ok() {
            self.journal.removal_ended(self.instance, token, result.is_ok());
        }
        result
    }

    fn note(&self, token: &OwnerToken, event: fmt::Arguments<'_>) {
        if let Some(call) = token.label() {
            self.journal.note(format!("call {call}: {event}"));
        }
    }
}

impl<S: LockStore> LockStore for Observed<S> {
    async fn acquire(&self, attempt: Attempt<'_>) -> Result<Acquire, StoreError> {
        let calls_before = self.journal.attempt_sent(self.instance, attempt.token);
        let result = self.store.acquire(attempt).await;
        self.note(attempt.token, format_args!("attempt: {result:?}"));
        match &result {
            Ok(Acquire::Held(holder)) => self.journal.reported(self.instance, holder, calls_before),
            Ok(_) => self.journal.receives(self.instance, attempt.token),
            Err(_) => {}
        }
        result
    }

    async fn release(&self, owned: Owned<'_>) -> Result<Release, StoreError> {
        self.remove("release".to_owned(), owned.token, self.store.release(owned)).await
    }

    async fn clean_up(&self, owned: Owned<'_>, unanswered: &Unanswered) -> Result<Release, StoreError> {
        self.remove("cleanup".to_owned(), owned.token, self.store.clean_up(owned, unanswered)).await
    }

    async fn hand_over(
        &self,
        owned: Owned<'_>,
        next: &OwnerToken,
        ttl: Duration,
    ) -> Result<Release, StoreError> {
        self.journal.handover_sent(owned.token);
        self.journal.receives(self.instance, next);
        let command =
            self.store.hand_over(owned, next, ttl).inspect(|_| self.journal.handover_ended(owned.token));
        let result = self.remove(format!("handover to {next:?}"), owned.token, command).await;
        if !matches!(result, Ok(Release::Released)) {
            self.journal.handover_failed(self.instance, next);
        }
        result
    }

    async fn acquire_place(&self, attempt: Attempt<'_>) -> Result<AcquirePlace, StoreError> {
        self.store.acquire_place(attempt).await
    }

    async fn renew(&self, owned: Owned<'_>, ttl: Duration) -> Result<Renewal, StoreError> {
        self.store.renew(owned, ttl).await
    }

    async fn fence(&self, owned: Owned<'_>) -> Result<Fence, StoreError> {
        self.store.fence(owned).await
    }

    async fn holder(&self, key: &LockKey, timeout: Duration) -> Result<Option<Holder>, StoreError> {
        self.store.holder(key, timeout).await
    }

    async fn open_watch(&self, changes: ChangeSink) -> OpenedWatch {
        self.store.open_watch(changes).await
    }

    fn has_queue(&self) -> bool {
        self.store.has_queue()
    }

    fn server_monitor(&self) -> Option<ServerMonitor> {
        self.store.server_monitor()
    }

    async fn check(&self, check: Check<'_>) -> Result<(), StoreError> {
        self.store.check(check).await
    }

    fn isolated(&self) -> Self {
        Self { store: self.store.isolated(), instance: self.instance, journal: self.journal.clone() }
    }
}

impl<S: fmt::Debug> fmt::Debug for Observed<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}
