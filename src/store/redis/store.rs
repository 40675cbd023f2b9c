//! [`RedisStore`]: the operations of a lock store, as commands.

use std::fmt;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use super::check::Examination;
use super::clean_up::{clean_up, note_if_unanswered};
use super::commands::{self, Set};
use super::connection::link::Reply;
use super::connection::optional::Optional;
use super::diagnosis::{self, Diagnosis, Warned};
use super::protocol::classify::is_split;
use super::protocol::request::Request;
use super::queue::{Queue, release_args};
use super::routing::router::Router;
use super::watch::RedisWatch;
use crate::clock::{Clock, Moment};
use crate::key::{LockKey, beside};
use crate::log;
use crate::store::{
    Acquire, AcquirePlace, Attempt, ChangeSink, Check, Fence, Holder, LockStore, OpenedWatch, Owned,
    OwnerToken, Release, Renewal, ServerMonitor, StoreError, StoreErrorKind, Unanswered,
};

/// Keeps locks in a Redis or Valkey server.
///
/// Connections are opened when they are first needed. All requests share one, and it is replaced after an error.
///
/// [`guide::redis`](crate::guide::redis) lists the permissions and settings that the server needs, and what is stored.
#[derive(Clone)]
pub struct RedisStore {
    pub(super) router: Router,
    /// Whether first attempts use plain `SET` and `GET`. If `GET` is refused, cannot confirm the
    /// `SET` or returns a large value, the store stops sending it, and every attempt uses the
    /// acquire script.
    get: Arc<Optional>,
    queue: Arc<Queue>,
    warned: Arc<Warned>,
}

impl RedisStore {
    pub(super) fn on(router: Router) -> Self {
        let warned = Arc::<Warned>::default();
        warned.log(&diagnosis::tls(router.connector()));
        Self { router, get: Arc::default(), queue: Arc::default(), warned }
    }

    /// As [`Locker::check`](crate::Locker::check), for a locker with this prefix and the default settings.
    /// Prefer that method, unless the program has no locker.
    ///
    /// # Errors
    ///
    /// The first step that failed; the message names it.
    ///
    /// # Cancel safety
    ///
    /// If dropped, the locks of the check expire within seconds.
    pub async fn probe(&self, prefix: &str) -> Result<(), StoreError> {
        self.check(prefix.as_bytes()).await
    }

    /// Finds out whether locks with this prefix work, and what works less well on this server. Only
    /// keys with random names are touched.
    ///
    /// ```no_run
    /// # async fn example(store: tower_redis_lock::RedisStore) {
    /// println!("{}", store.diagnose("shop:prod:").await);
    /// # }
    /// ```
    ///
    /// # Cancel safety
    ///
    /// As [`probe`](Self::probe).
    pub async fn diagnose(&self, prefix: &str) -> Diagnosis {
        let check = Check { needs_fencing: false, ..Check::new(prefix.as_bytes()) };
        let mut diagnosis = Examination { store: self, router: &self.router, check }.run(true).await;
        diagnosis.findings.extend(diagnosis::prefix(check.prefix));
        diagnosis
    }

    fn avoid_get(&self, reason: &'static str) {
        if self.get.turn_off() {
            log::write(move || tracing::info!(reason, "lock store acquires locks by script from now on"));
        }
    }

    /// Finishes an attempt whose `SET` and `GET` (the reply `first`) have not confirmed that we
    /// hold the lock. The acquire script then takes the lock, finds our own token in it, or reports
    /// the holder.
    async fn acquire_after(
        &self,
        first: Reply,
        set: Set,
        attempt: Attempt<'_>,
        left: Duration,
    ) -> Result<Acquire, StoreError> {
        if matches!(set, Set::Exists { .. }) && attempt.waiter.is_some() {
            self.queue.note_held(attempt.key, attempt.timeout.saturating_sub(left));
        }
        let second = self.attempt_by_script(&attempt, left).await;
        let second = match set {
            Set::Exists { is_large } => {
                if is_large {
                    self.avoid_get("the key of a lock contains a large value");
                }
                // Redis has just answered `SET`, so a failure of the script must not count as an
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
        note_if_unanswered(&attempt, &second, second.acquired())
    }

    async fn acquire_by_script(&self, attempt: Attempt<'_>, limit: Duration) -> Result<Acquire, StoreError> {
        let reply = self.attempt_by_script(&attempt, limit).await?;
        note_if_unanswered(&attempt, &reply, reply.acquired())
    }

    async fn attempt_by_script(&self, attempt: &Attempt<'_>, limit: Duration) -> Result<Reply, StoreError> {
        let end = Clock::system().now() + limit;
        match self.attempt_in_order(attempt, slice::from_ref(attempt.key), limit).await {
            Some(reply) => reply,
            None => {
                self.run_plain(attempt.key, end.since(Clock::system().now()), &commands::acquire(attempt))
                    .await
            }
        }
    }

    /// Sends a script that does not use the queue of waiting processes. Its result also helps to
    /// decide whether an earlier failure of the queue script was a refusal.
    async fn run_plain(
        &self,
        key: &LockKey,
        limit: Duration,
        request: &Request<'_>,
    ) -> Result<Reply, StoreError> {
        let result = self.router.run(key, limit, request).await;
        self.queue.note_plain(key, &result);
        result
    }

    /// Tries to acquire one of `places` through the queue of waiting processes. Returns `None` if
    /// the attempt has no queue entry or the queue is unavailable; the caller then sends a plain
    /// command.
    async fn attempt_in_order(
        &self,
        attempt: &Attempt<'_>,
        places: &[LockKey],
        limit: Duration,
    ) -> Option<Result<Reply, StoreError>> {
        let waiter = attempt.waiter.filter(|_| self.queue.is_used())?;
        Box::pin(self.queue.acquire(&self.router, attempt, waiter, places, limit)).await
    }

    /// Releases the lock, or hands it over to the token in `next`. Uses the queue script if
    /// possible, so that waiting processes get their turn, and otherwise the plain script.
    #[expect(clippy::manual_async_fn, reason = "an `async fn` stores its arguments twice")]
    fn give_up(
        &self,
        owned: Owned<'_>,
        next: Option<(&OwnerToken, Duration)>,
    ) -> impl Future<Output = Result<Release, StoreError>> {
        async move {
            let mut was_sent = false;
            if let Some(pass_on) = owned.pass_on.filter(|_| self.queue.is_used()) {
                let args = release_args(owned, pass_on, next);
                let result =
                    self.router.run(owned.key, owned.timeout, &self.queue.release(owned.key, &args)).await;
                match self.queue.unless_refused(owned.key, result) {
                    Ok(reply) => return self.given_up(owned, next, &reply?),
                    Err(refused) => was_sent = refused.was_sent,
                }
            }
            let request = match next {
                Some((next, ttl)) => commands::hand_over(owned, next, ttl),
                None => commands::release(owned),
            };
            // The plain release is boxed, so that it does not enlarge the future of every release.
            // Most releases use the queue and return above.
            let result = Box::pin(self.run_plain(owned.key, owned.timeout, &request)).await;
            self.given_up(owned, next, &Reply::after(was_sent, result)?)
        }
    }

    fn given_up(
        &self,
        owned: Owned<'_>,
        next: Option<(&OwnerToken, Duration)>,
        reply: &Reply,
    ) -> Result<Release, StoreError> {
        let release = match reply.released()? {
            // If the request was sent twice, the first try may have released the lock and lost its
            // answer, so a token that is gone is not reported as a lost lock. This does not apply
            // to a plain hand-over: its script recognises a repetition by the next token.
            Release::Missing | Release::NotOwned if reply.was_repeated && next.is_none() => Release::Released,
            Release::Missing | Release::NotOwned if reply.was_repeated && owned.pass_on.is_some() => {
                Release::PassedOn
            }
            release => release,
        };
        // Other processes wait for this key. Mark it as contended, so that this process's next
        // attempt joins the queue. A plain `SET NX` could jump the queue while the lock is briefly
        // free.
        if release == Release::PassedOn {
            self.queue.note_contention(owned.key);
        }
        if release.has_ended_lock() {
            self.router.ended(owned, next.filter(|(next, _)| next.is_finished()));
        }
        Ok(release)
    }

    /// Tries the places of a key with a limit one at a time. This is the fallback while a cluster
    /// moves their slot: Redis refuses a single script whose keys are on two nodes.
    async fn acquire_one_of(
        &self,
        attempt: &Attempt<'_>,
        mut places: Vec<LockKey>,
        end: Moment,
    ) -> Result<AcquirePlace, StoreError> {
        let clock = Clock::system();
        if attempt.number > 1 {
            // An earlier attempt whose answer was lost may already hold one of the places. Try that
            // place first, or the token could end up holding two.
            for index in 0..places.len() {
                let holder = self.holder(&places[index], end.since(clock.now())).await?;
                if holder.is_some_and(|holder| holder.token() == Some(attempt.token)) {
                    places.swap(0, index);
                    break;
                }
            }
        }
        let mut holders = Vec::new();
        for place in places {
            let attempt = Attempt { key: &place, waiter: None, ..*attempt };
            match self.acquire_by_script(attempt, end.since(clock.now())).await? {
                Acquire::Acquired => return Ok(AcquirePlace::Acquired(place)),
                Acquire::Held(holder) => holders.push(holder),
            }
        }
        let first = holders.into_iter().min_by_key(|holder| holder.remaining().unwrap_or(Duration::MAX));
        Ok(AcquirePlace::Full(first.unwrap_or_else(|| Holder::from_value(&[], None))))
    }
}

impl fmt::Debug for RedisStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RedisStore").finish_non_exhaustive()
    }
}

impl LockStore for RedisStore {
    async fn acquire(&self, attempt: Attempt<'_>) -> Result<Acquire, StoreError> {
        let clock = Clock::system();
        let started = clock.now();
        if attempt.number > 1 || !self.get.is_on() {
            return Box::pin(self.acquire_by_script(attempt, attempt.timeout)).await;
        }
        let mut limit = attempt.timeout;
        if attempt.waiter.is_some() && self.queue.is_contended(attempt.key, started) {
            let places = slice::from_ref(attempt.key);
            if let Some(reply) = Box::pin(self.attempt_in_order(&attempt, places, limit)).await {
                return reply.and_then(|reply| note_if_unanswered(&attempt, &reply, reply.acquired()));
            }
            limit = (started + limit).since(clock.now());
        }
        let reply = self.router.run(attempt.key, limit, &commands::set(&attempt)).await;
        let reply = reply.inspect_err(|error| {
            if error.kind() == StoreErrorKind::Connect && error.is_unresolved() && !self.get.has_worked() {
                self.avoid_get("the connection was closed after SET and GET");
            }
        })?;
        self.get.worked();
        match note_if_unanswered(&attempt, &reply, reply.set(attempt.token))? {
            Set::Decided(acquire) => Ok(acquire),
            // The second step is boxed, so that it does not enlarge the future of every
            // acquisition. Most acquisitions are decided by the first reply.
            set => {
                Box::pin(self.acquire_after(
                    reply,
                    set,
                    attempt,
                    (started + attempt.timeout).since(clock.now()),
                ))
                .await
            }
        }
    }

    async fn acquire_place(&self, attempt: Attempt<'_>) -> Result<AcquirePlace, StoreError> {
        let mut places = attempt.key.places();
        let keys: Vec<_> = places.iter().map(LockKey::as_bytes).collect();
        let request = commands::acquire_place(&attempt, &keys);
        let end = Clock::system().now() + attempt.timeout;
        let reply = match self.attempt_in_order(&attempt, &places, attempt.timeout).await {
            Some(reply) => reply,
            None => self.run_plain(attempt.key, end.since(Clock::system().now()), &request).await,
        };
        let reply = match reply {
            Err(error) if is_split(&error) => {
                return Box::pin(self.acquire_one_of(&attempt, places, end)).await;
            }
            reply => reply?,
        };
        Ok(match note_if_unanswered(&attempt, &reply, reply.place(places.len()))? {
            Ok(number) => AcquirePlace::Acquired(places.swap_remove(number - 1)),
            Err(holder) => AcquirePlace::Full(holder),
        })
    }

    async fn renew(&self, owned: Owned<'_>, ttl: Duration) -> Result<Renewal, StoreError> {
        self.router.run(owned.key, owned.timeout, &commands::renew(owned, ttl)).await?.renewed()
    }

    fn release(&self, owned: Owned<'_>) -> impl Future<Output = Result<Release, StoreError>> + Send {
        self.give_up(owned, None)
    }

    fn hand_over(
        &self,
        owned: Owned<'_>,
        next: &OwnerToken,
        ttl: Duration,
    ) -> impl Future<Output = Result<Release, StoreError>> + Send {
        self.give_up(owned, Some((next, ttl)))
    }

    async fn fence(&self, owned: Owned<'_>) -> Result<Fence, StoreError> {
        let key = owned.key.as_bytes();
        let counter = beside(commands::FENCE_PREFIX, key);
        let keys = [key, &counter];
        self.router.run(owned.key, owned.timeout, &commands::fence(owned.token, &keys)).await?.fenced()
    }

    async fn clean_up(&self, owned: Owned<'_>, unanswered: &Unanswered) -> Result<Release, StoreError> {
        let release = match owned.pass_on.filter(|_| self.queue.is_used()) {
            Some(pass_on) => {
                let args = release_args(owned, pass_on, None);
                clean_up(
                    &commands::release_queued(owned.key, &args),
                    owned.timeout,
                    unanswered,
                    self.release(owned),
                )
                .await?
            }
            None => {
                clean_up(&commands::release(owned), owned.timeout, unanswered, self.release(owned)).await?
            }
        };
        if release.has_ended_lock() {
            self.router.ended(owned, None);
        }
        Ok(release)
    }

    async fn holder(&self, key: &LockKey, timeout: Duration) -> Result<Option<Holder>, StoreError> {
        self.router.run(key, timeout, &commands::holder(key)).await?.holder()
    }

    async fn open_watch(&self, changes: ChangeSink) -> OpenedWatch {
        Ok(RedisWatch::open(&self.router, &changes, self.warned.has(diagnosis::WATCH))
            .map(|watch| Arc::new(watch) as _))
    }

    async fn check(&self, prefix: &[u8]) -> Result<(), StoreError> {
        self.check_with(Check::new(prefix)).await
    }

    async fn check_with(&self, check: Check<'_>) -> Result<(), StoreError> {
        // Only the default user asks for the eviction policy. A user with the documented
        // permissions may not send `INFO`, and Redis would log a refusal at each start.
        let is_default_user = self.router.connector().settings().is_some_and(|settings| {
            settings.options.credentials.is_none()
                && settings.info.redis_settings().username().is_none_or(|user| user == "default")
        });
        let diagnosis = Examination { store: self, router: &self.router, check }.run(is_default_user).await;
        diagnosis.findings.iter().for_each(|finding| self.warned.log(finding));
        diagnosis.error.map_or(Ok(()), Err)
    }

    fn has_queue(&self) -> bool {
        true
    }

    fn server_monitor(&self) -> Option<ServerMonitor> {
        let changes = self.router.connector().replacements().subscribe();
        Some(ServerMonitor { server: Arc::new(self.router.clone()), changes, seen: 0 })
    }

    fn reconnects(&self) -> u64 {
        self.router.reconnects()
    }

    fn isolated(&self) -> Self {
        Self { router: self.router.isolated(Clone::clone), ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These futures are boxed for each request, so they should fit into the fast per-thread cache
    /// of glibc's allocator. That cache serves up to 1032 bytes, of which the metrics need 88.
    #[test]
    fn commands_of_a_free_lock_are_small_enough_for_the_cache_of_the_allocator() {
        let store = RedisStore::new("redis://127.0.0.1/").expect("valid");
        let (key, token) = (LockKey::new("k").expect("valid"), OwnerToken::random());
        let (owned, unanswered) = (Owned::new(&key, &token, Duration::ZERO), Unanswered::new());
        let attempt = Attempt::new(&key, &token, Duration::ZERO, Duration::ZERO, &unanswered);
        let sizes = [size_of_val(&store.acquire(attempt)), size_of_val(&store.release(owned))];
        assert!(sizes.iter().all(|size| *size <= 944), "{sizes:?}");
    }
}
