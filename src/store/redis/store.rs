//! [`RedisStore`]: the operations of a lock store, as commands.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::check::Examination;
use super::clean_up::{clean_up, resolved};
use super::commands::{self, Set};
use super::connection::link::Reply;
use super::connection::optional::Optional;
use super::diagnosis::{self, Diagnosis, Warned};
use super::protocol::classify::is_split;
use super::routing::router::Router;
use super::watch::RedisWatch;
use crate::clock::{Clock, Moment};
use crate::key::{LockKey, beside};
use crate::log;
use crate::store::{
    Acquire, AcquirePlace, Attempt, ChangeSink, Check, Fence, Holder, LockStore, OpenedWatch, Owned,
    OwnerToken, Release, Renewal, StoreError, StoreErrorKind, Unanswered,
};

/// Keeps locks in a Redis or Valkey server.
///
/// Connections are opened when they are first needed. All requests share one, and it is replaced after an error.
///
/// [`guide::redis`](crate::guide::redis) lists the permissions and settings that the server needs, and what is stored.
#[derive(Clone)]
pub struct RedisStore {
    pub(super) router: Router,
    /// The `GET` after `SET`. If it is of no use here, each attempt uses the script.
    get: Arc<Optional>,
    warned: Arc<Warned>,
}

impl RedisStore {
    pub(super) fn on(router: Router) -> Self {
        let warned = Arc::<Warned>::default();
        warned.log(&diagnosis::tls(router.connector()));
        Self { router, get: Arc::default(), warned }
    }

    /// As [`Locker::check`](crate::Locker::check), for a locker with this prefix and the default settings.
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

    /// Lets the script decide what the `first` reply, to `SET` and `GET`, has left open.
    async fn acquire_after(
        &self,
        first: Reply,
        set: Set,
        attempt: Attempt<'_>,
        left: Duration,
    ) -> Result<Acquire, StoreError> {
        let second = self.router.run(attempt.key, left, &commands::acquire(&attempt)).await;
        let second = match set {
            Set::Exists { is_large } => {
                if is_large {
                    self.avoid_get("the key of a lock contains a large value");
                }
                // The store works, even if the script was refused or not answered.
                Reply::after(first.was_repeated, second.map_err(StoreError::not_fault_of_store))?
            }
            _ => {
                if second.as_ref().is_ok_and(|second| second.link.id() == first.link.id()) {
                    self.avoid_get("GET does not return what SET has written");
                } else {
                    attempt.unanswered.add(first.link);
                }
                Reply::after(true, second)?
            }
        };
        resolved(&attempt, &second, second.acquired())
    }

    async fn acquire_by_script(&self, attempt: Attempt<'_>, limit: Duration) -> Result<Acquire, StoreError> {
        let reply = self.router.run(attempt.key, limit, &commands::acquire(&attempt)).await?;
        resolved(&attempt, &reply, reply.acquired())
    }

    /// Asks for one place after the other, because Redis refuses to look at keys on two nodes.
    async fn acquire_one_of(
        &self,
        attempt: &Attempt<'_>,
        mut places: Vec<LockKey>,
        end: Moment,
    ) -> Result<AcquirePlace, StoreError> {
        let clock = Clock::system();
        if attempt.number > 1 {
            // An earlier attempt may have acquired one of them.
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
            let attempt = Attempt { key: &place, ..*attempt };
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
        if attempt.number > 1 || !self.get.is_on() {
            return Box::pin(self.acquire_by_script(attempt, attempt.timeout)).await;
        }
        let clock = Clock::system();
        let started = clock.now();
        let reply = self.router.run(attempt.key, attempt.timeout, &commands::set(&attempt)).await;
        let reply = reply.inspect_err(|error| {
            if error.kind() == StoreErrorKind::Connect && error.is_unresolved() && !self.get.has_worked() {
                self.avoid_get("the connection was closed after SET and GET");
            }
        })?;
        self.get.worked();
        match resolved(&attempt, &reply, reply.set(attempt.token))? {
            Set::Decided(acquire) => Ok(acquire),
            // Boxed, because most acquisitions end before.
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
        let reply = match self.router.run(attempt.key, attempt.timeout, &request).await {
            Err(error) if is_split(&error) => {
                return Box::pin(self.acquire_one_of(&attempt, places, end)).await;
            }
            reply => reply?,
        };
        Ok(match resolved(&attempt, &reply, reply.place(places.len()))? {
            Ok(number) => AcquirePlace::Acquired(places.swap_remove(number - 1)),
            Err(holder) => AcquirePlace::Full(holder),
        })
    }

    async fn renew(&self, owned: Owned<'_>, ttl: Duration) -> Result<Renewal, StoreError> {
        self.router.run(owned.key, owned.timeout, &commands::renew(owned, ttl)).await?.renewed()
    }

    async fn release(&self, owned: Owned<'_>) -> Result<Release, StoreError> {
        let reply = self.router.run(owned.key, owned.timeout, &commands::release(owned)).await?;
        let release = reply.released()?;
        // An earlier try may have released it without an answer.
        let release = if reply.was_repeated { Release::Released } else { release };
        if release == Release::Released {
            self.router.ended(owned, None);
        }
        Ok(release)
    }

    async fn hand_over(
        &self,
        owned: Owned<'_>,
        next: &OwnerToken,
        ttl: Duration,
    ) -> Result<Release, StoreError> {
        let request = commands::hand_over(owned, next, ttl);
        let release = self.router.run(owned.key, owned.timeout, &request).await?.released()?;
        if release == Release::Released {
            self.router.ended(owned, next.is_finished().then_some((next, ttl)));
        }
        Ok(release)
    }

    async fn fence(&self, owned: Owned<'_>) -> Result<Fence, StoreError> {
        let key = owned.key.as_bytes();
        let counter = beside(commands::FENCE_PREFIX, key);
        let keys = [key, &counter];
        self.router.run(owned.key, owned.timeout, &commands::fence(owned.token, &keys)).await?.fenced()
    }

    async fn clean_up(&self, owned: Owned<'_>, unanswered: &Unanswered) -> Result<Release, StoreError> {
        let release = clean_up(owned, unanswered).await?;
        if release == Release::Released {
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
        // A user with the documented permissions may not send `INFO`, and Redis logs each refusal.
        let is_default_user = self.router.connector().settings().is_some_and(|settings| {
            settings.options.credentials.is_none()
                && settings.info.redis_settings().username().is_none_or(|user| user == "default")
        });
        let diagnosis = Examination { store: self, router: &self.router, check }.run(is_default_user).await;
        diagnosis.findings.iter().for_each(|finding| self.warned.log(finding));
        diagnosis.error.map_or(Ok(()), Err)
    }

    fn reconnects(&self) -> u64 {
        self.router.reconnects()
    }

    fn isolated(&self) -> Self {
        Self { router: self.router.isolated(Clone::clone), ..self.clone() }
    }
}
