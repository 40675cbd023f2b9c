//! Lists stored keys for operators, and finds out whether that list can be trusted.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::try_join_all;
use futures_util::stream::{self, BoxStream, StreamExt};
use redis::{Value, from_redis_value};
use tokio::time::sleep;

use super::check::StartupCheck;
use super::commands;
use super::connection::link::Link;
use super::protocol::classify::is_split;
use super::protocol::request::{Command, Request};
use super::protocol::topology::shard;
use super::routing::cluster::Cluster;
use super::routing::router::Router;
use super::store::RedisStore;
use crate::key::LockKey;
use crate::store::{Check, LockStore, OwnerToken, StoreError, StoreErrorKind};

/// The timeout for each command of a scan. Generous, so that operators can also inspect a slow
/// server.
const SCAN_COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a scan checks whether the URL's single server has turned out to be a cluster node.
const REDIRECT_CHECK_EVERY: Duration = Duration::from_millis(100);
/// The cursor with which `SCAN` begins, and which Redis returns with the last page.
const START: &str = "0";
/// How many times the scan of one master may start again. A failover needs one or two new starts.
const MOST_RESTARTS: u8 = 3;

const NO_SCAN: &str = "a proxy such as twemproxy or Envoy has no SCAN: use the URL of each server behind it";
const JOINED: &str =
    "keys cannot be listed through a sharding proxy such as Envoy: use the URL of each server behind it";

type Pages<'a> = BoxStream<'a, Result<Vec<LockKey>, StoreError>>;

/// How far the scan of one master is.
struct Position {
    cursor: String,
    /// The connection over which the cursor came. While this handle exists, no other connection can
    /// get the same address in memory.
    link: Weak<Link>,
    restarts: u8,
}

impl RedisStore {
    /// Returns the keys that start with `prefix`, collected from all masters and sorted. To inspect
    /// a key, pass it to [`LockStore::holder`](crate::LockStore::holder). Do not pass it to a
    /// `Locker`, which would add the prefix a second time.
    ///
    /// This method is meant for admin tools, because it iterates over the whole database. In a
    /// cluster, it may miss keys whose slot is being migrated, even to a master that has no slot yet.
    ///
    /// If a page comes over another connection, as after a failover, the scan of that master starts
    /// again. A proxy that switches servers without closing its connections can still hide keys.
    ///
    /// # Errors
    ///
    /// Fails if a master is unavailable, if its connection changes more than three times, if the Redis
    /// user may not run `SCAN`, or if a proxy does not forward `SCAN` to exactly one server. A service's
    /// Redis user normally lacks the `SCAN` permission. To get the keys of the other masters if one is
    /// unavailable, use [`scan_masters`](Self::scan_masters).
    ///
    /// # Cancel safety
    ///
    /// The future can be dropped at any time.
    pub async fn scan(&self, prefix: &str) -> Result<Vec<LockKey>, StoreError> {
        let mut keys = BTreeSet::new();
        for of_master in self.key_of_each_master(prefix).await? {
            let mut pages = self.pages(of_master, prefix);
            while let Some(page) = pages.next().await {
                keys.extend(page?);
            }
        }
        Ok(keys.into_iter().collect())
    }

    /// Prepares a separate [`scan`](Self::scan) of each master, so that an admin tool can show its
    /// progress, and continue if one master fails.
    ///
    /// Each entry has the master's address, as [`master_of`](Self::master_of) returns it, and a stream
    /// of pages. A page is the result of searching about 1,000 keys, and may be empty. Keys are not
    /// sorted, and may appear twice. A stream ends after its first error, such as no reply within 5 s.
    ///
    /// ```no_run
    /// use futures_util::StreamExt;
    ///
    /// # async fn example(store: tower_redis_lock::RedisStore) -> Result<(), Box<dyn std::error::Error>> {
    /// for (master, mut pages) in store.scan_masters("shop:prod:").await? {
    ///     while let Some(page) = pages.next().await {
    ///         match page {
    ///             Ok(keys) => keys.iter().for_each(|key| println!("{key}")),
    ///             Err(error) => println!("keys of {master:?} are missing: {error}"),
    ///         }
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Fails if the store cannot find out which masters there are.
    ///
    /// # Cancel safety
    ///
    /// The future and the streams can be dropped at any time.
    pub async fn scan_masters(&self, prefix: &str) -> Result<Vec<(Option<String>, Pages<'_>)>, StoreError> {
        let of_masters = tokio::select! {
            biased;
            keys = self.key_of_each_master(prefix) => keys,
            keys = self.masters_after_redirect() => Ok(keys),
        };
        let of_masters = match of_masters {
            Err(error) if error.kind() == StoreErrorKind::ClusterDown => {
                self.masters_without_redirect().await.ok_or(error)?
            }
            keys => keys?,
        };
        Ok(of_masters.into_iter().map(|key| (self.master_of(&key), self.pages(key, prefix))).collect())
    }

    /// Returns the `host:port` of the cluster master that owns `key`, which includes its prefix.
    /// Returns `None` outside of a cluster, or if the store has not learned the owner yet. Sends no
    /// command.
    ///
    /// After one master has timed out, an admin tool can skip its other keys instead of waiting for each.
    pub fn master_of(&self, key: &LockKey) -> Option<String> {
        self.router.cluster()?;
        let [server] = &self.router.servers_of(std::slice::from_ref(key))[..] else { return None };
        server.address().map(|(host, port)| format!("{host}:{port}"))
    }

    /// Returns those [`places`](LockKey::places) of a semaphore that have a value of any type, in
    /// their order. The places have the prefix, as in the result of [`scan`](Self::scan).
    ///
    /// Redis does not record a semaphore's limit, so an admin tool has to pass `key.at_most(NonZeroU8::MAX)`.
    /// All places cost one script, and need no `SCAN`. If a slot migration or a proxy does not allow
    /// that script, each place costs one.
    ///
    /// # Errors
    ///
    /// Fails if the master of the key is unavailable, or does not reply within 5 s.
    ///
    /// # Cancel safety
    ///
    /// The future can be dropped at any time.
    pub async fn held_places(&self, prefix: &str, key: &LockKey) -> Result<Vec<LockKey>, StoreError> {
        use StoreErrorKind::{Moved, Server};
        let places = key.prefixed(prefix.as_bytes()).places();
        match self.held_among(&places).await {
            Err(error) if is_split(&error) || matches!(error.kind(), Moved | Server) => {
                Ok(try_join_all(places.chunks(1).map(|place| self.held_among(place))).await?.concat())
            }
            held => held,
        }
    }

    async fn held_among(&self, places: &[LockKey]) -> Result<Vec<LockKey>, StoreError> {
        let reply = self.router.run(&places[0], SCAN_COMMAND_TIMEOUT, &commands::held_places(places)).await?;
        if reply.answer().len() != places.len() {
            return Err(reply.unexpected("an answer"));
        }
        let held = places.iter().zip(reply.answer()).filter(|(_, is_held)| **is_held == Value::Int(1));
        Ok(held.map(|(place, _)| place.clone()).collect())
    }

    /// Checks that the store's reads have not come from a replica that is cut off from its master. Such
    /// a server answers each read, but lacks the current locks. Call this method after the reads. Unless
    /// the server has said in its handshake that it is a replica, no command is sent.
    ///
    /// # Errors
    ///
    /// Fails if the server is a replica, and does not confirm by `INFO` that its link to the master is up.
    ///
    /// # Cancel safety
    ///
    /// The future can be dropped at any time.
    pub async fn check_replica_link(&self) -> Result<(), StoreError> {
        // With Sentinel or in a cluster, the store reads only from masters.
        let Router::One(server, ..) = &self.router else { return Ok(()) };
        if !self.router.is_one_address() || !server.connector().is_replica() {
            return Ok(());
        }
        let request = Request::new(Command::Queries(&[&["INFO", "replication"]]));
        let reply = server.run(SCAN_COMMAND_TIMEOUT, &request).await;
        let reply = reply.map_err(|error| error.in_step("asking a replica for its link to the master"))?;
        let info: String = from_redis_value(reply.value).unwrap_or_default();
        if info.lines().any(|line| matches!(line, "master_link_status:up" | "role:master")) {
            return Ok(());
        }
        Err(StoreError::new(StoreErrorKind::ReadOnly, "the server is a replica without a link to its master"))
    }

    /// Scans the master that owns the key `of_master`.
    fn pages(&self, of_master: LockKey, prefix: &str) -> Pages<'_> {
        let literal = |c: char| if "*?[]\\".contains(c) { format!("\\{c}") } else { c.to_string() };
        let pattern = prefix.chars().map(literal).collect::<String>() + "*";
        let next_page = move |position: Option<Position>| {
            let (of_master, pattern) = (of_master.clone(), pattern.clone());
            async move {
                let Some(position) = position else { return Ok(None) };
                self.page(&of_master, &pattern, position).await.map(Some)
            }
        };
        let start = Position { cursor: START.to_owned(), link: Weak::new(), restarts: 0 };
        stream::try_unfold(Some(start), next_page).boxed()
    }

    /// Returns the keys of one `SCAN`, and the position of the next page if there is one.
    async fn page(
        &self,
        of_master: &LockKey,
        pattern: &str,
        Position { cursor, link: earlier, restarts }: Position,
    ) -> Result<(Vec<LockKey>, Option<Position>), StoreError> {
        // Each `SCAN` examines about 1,000 keys, which blocks Redis for only about a millisecond.
        let scan = ["SCAN", &cursor, "MATCH", pattern, "COUNT", "1000"];
        let reply =
            self.router.run(of_master, SCAN_COMMAND_TIMEOUT, &Request::new(Command::Queries(&[&scan]))).await;
        // After a page has arrived, the cause of an error is neither a permission nor a proxy.
        let is_first = cursor == START && restarts == 0;
        let explain =
            |error: StoreError| if is_first { self.scan_error(error) } else { error.in_step("SCAN") };
        let reply = reply.map_err(explain)?;
        let (next, found): (String, Vec<Vec<u8>>) =
            from_redis_value(reply.value.clone()).map_err(|_| explain(reply.unexpected("a reply")))?;
        let keys = found.into_iter().filter_map(LockKey::stored).collect();
        let link = Arc::downgrade(&reply.link);
        if cursor == START || link.ptr_eq(&earlier) {
            return Ok((keys, (next != START).then_some(Position { cursor: next, link, restarts })));
        }
        // Another connection can lead to another server, even at the same address. Each server has
        // its own order of keys, so the cursor of the former one would skip some.
        if restarts == MOST_RESTARTS {
            let message = "SCAN failed: the connection changed in each of its tries, so keys may be missing \
                (try again after the failover, or use the address of the master instead of a proxy)";
            return Err(StoreError::new(StoreErrorKind::Connect, message));
        }
        Ok((keys, Some(Position { cursor: START.to_owned(), link, restarts: restarts + 1 })))
    }

    /// Returns one key for each master. `SCAN` has no key of its own, so the router needs these
    /// keys to send it to every master.
    async fn key_of_each_master(&self, prefix: &str) -> Result<Vec<LockKey>, StoreError> {
        let check = Check::new(prefix.as_bytes());
        let examination = StartupCheck { store: self, router: &self.router, check };
        let (mut topology, mut keys) = examination.topology().await?;
        if self.router.is_one_address() && self.finds_cluster(&keys[0]).await {
            (topology, keys) = examination.topology().await?;
        }
        if topology.advice().is_some() {
            return Err(StoreError::new(StoreErrorKind::NoPermission, topology.state()));
        }
        Ok(self.router.cluster().map_or(keys, |cluster| selectors(cluster)))
    }

    /// Resolves as soon as the store knows the masters of a cluster, and otherwise never.
    /// `key_of_each_master` provokes a redirect by reading keys, and would wait for all of these
    /// reads, even for those that are redirected to a silent master.
    async fn masters_after_redirect(&self) -> Vec<LockKey> {
        loop {
            sleep(REDIRECT_CHECK_EVERY).await;
            if let Some(cluster) = self.router.cluster()
                && cluster.learn(SCAN_COMMAND_TIMEOUT).await.is_ok()
            {
                return selectors(cluster);
            }
        }
    }

    /// A cluster that is down redirects no command, so the router would never leave the URL's single
    /// server. Its nodes still report their slots, and answer `SCAN`.
    async fn masters_without_redirect(&self) -> Option<Vec<LockKey>> {
        let Router::One(server, router, slot_map) = &self.router else { return None };
        let cluster = Cluster::new(
            vec![server.connector().clone()],
            Arc::clone(server.reconnects()),
            Arc::clone(slot_map),
        );
        cluster.learn(SCAN_COMMAND_TIMEOUT).await.ok()?;
        Some(selectors(router.get_or_init(|| cluster)))
    }

    /// Returns whether the URL's single server is a cluster node, switching the router to cluster
    /// mode if so. Only a redirect makes the router switch, so this provokes one by reading a key
    /// in every slot range from `CLUSTER SLOTS`. Random keys are not enough: if this node owns
    /// nearly all slots, they might all land on it, and the scan would miss the other masters.
    async fn finds_cluster(&self, key: &LockKey) -> bool {
        let question = Request::new(Command::Queries(&[&["CLUSTER", "SLOTS"]]));
        let answer = self.router.run(key, SCAN_COMMAND_TIMEOUT, &question).await.map(|reply| reply.value);
        let Ok(Value::Array(shards)) = answer else { return false };
        for (slots, _) in shards.into_iter().filter_map(shard) {
            let _holder = self.holder(&key.in_slot(*slots.start()), SCAN_COMMAND_TIMEOUT).await;
        }
        self.router.cluster().is_some()
    }

    /// Adds advice to a `SCAN` error. Other commands have just succeeded, so the likely cause is a
    /// missing permission or a proxy. twemproxy disconnects on unsupported commands, while other
    /// proxies return an error. Envoy sends `SCAN` to all shards and returns one cursor per shard,
    /// so the scan cannot continue: `SCAN` accepts only a single cursor.
    fn scan_error(&self, error: StoreError) -> StoreError {
        let advice = match error.kind() {
            _ if error.to_string().contains("no permission") => "use an administrator's account",
            StoreErrorKind::Connect if self.router.is_one_address() => {
                // Replace the message, because `error` quotes the last error reply received on this
                // connection. That reply belongs to an earlier command and would be misleading
                // here.
                let closed = StoreError::new(error.kind(), "SCAN failed: the connection was closed");
                return closed.with_advice(Some(NO_SCAN)).with_source(error);
            }
            StoreErrorKind::Protocol if self.router.is_one_address() => {
                let joined = StoreError::new(
                    error.kind(),
                    "SCAN failed: the reply seems to come from more than one server",
                );
                return joined.with_advice(Some(JOINED)).with_source(error);
            }
            StoreErrorKind::NoPermission | StoreErrorKind::Server if self.router.is_one_address() => NO_SCAN,
            _ => return error,
        };
        error.in_step("SCAN").with_advice(Some(advice))
    }
}

/// Returns one key for each master. These keys only select a master, so they need no prefix. A hash
/// tag in the prefix would put them all into one slot, and the other masters would not be scanned.
fn selectors(cluster: &Cluster) -> Vec<LockKey> {
    cluster.key_of_each_master(|| LockKey::without_escaping(OwnerToken::random().as_str()).ok())
}
