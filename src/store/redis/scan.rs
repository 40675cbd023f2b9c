//! Lists stored keys for operators, and finds out whether that list can be trusted.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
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
use super::protocol::topology::{Shard, shard};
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

/// The masters that a scan has to search.
struct Masters {
    /// One key of each master. `SCAN` has no key of its own, so the router needs these keys to send
    /// it to every master.
    keys: Vec<LockKey>,
    /// The owners of the slots before the scan. Empty outside of a cluster.
    owners: Arc<[Owner]>,
}

impl Masters {
    fn of(cluster: &Cluster) -> Self {
        // The owners are read first, so that they cannot be newer than the choice of the keys.
        let owners = owners_in(&cluster.slot_map().unwrap_or_default());
        // These keys only select a master, so they need no prefix. A hash tag in the prefix would
        // put them all into one slot, and the other masters would not be scanned.
        let keys =
            cluster.key_of_each_master(|| LockKey::without_escaping(OwnerToken::random().as_str()).ok());
        Self { keys, owners }
    }
}

/// A range of slots, and the node id of its master.
type Owner = (RangeInclusive<usize>, Vec<u8>);

/// The part of a slot map on which all nodes agree while no slot moves. Nodes can list the ranges
/// in different orders, and know different addresses and replicas.
fn owners_in(shards: &[Shard]) -> Arc<[Owner]> {
    let owner = |(slots, nodes): &Shard| Some((slots.clone(), nodes.first()?.1.clone()));
    let mut owners: Vec<_> = shards.iter().filter_map(owner).collect();
    owners.sort_by_key(|(slots, _)| *slots.start());
    owners.into()
}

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
    /// cluster, it may miss the keys of a slot whose key-by-key migration has not ended yet.
    ///
    /// If a page comes over another connection, as after a failover, the scan of that master starts
    /// again. A proxy that switches servers without closing its connections can still hide keys.
    ///
    /// # Errors
    ///
    /// Fails if a master is unavailable, or if its connection changes more than three times. In a
    /// cluster, it also fails if a slot gets another master during the scan, as in a resharding or a
    /// failover: try again. To get the keys that could be found despite such an error, use
    /// [`scan_masters`](Self::scan_masters).
    ///
    /// Also fails if a proxy does not forward `SCAN` to exactly one server, or if the Redis user may
    /// not run `SCAN`. A service's Redis user normally lacks that permission.
    ///
    /// # Cancel safety
    ///
    /// The future can be dropped at any time.
    pub async fn scan(&self, prefix: &str) -> Result<Vec<LockKey>, StoreError> {
        let mut keys = BTreeSet::new();
        let masters = self.masters(prefix).await?;
        for of_master in masters.keys {
            let mut pages = self.pages(of_master, &masters.owners, prefix);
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
    /// The keys are complete only if all streams end without an error, because a slot that has moved
    /// is reported after a stream's last page.
    ///
    /// **Read all pages before you do slow work with their keys.** A master's scan starts again
    /// whenever its connection changes, and fails at the fourth change. A slow caller can reach that
    /// limit without a failover, if Redis stalls or a proxy closes idle connections.
    ///
    /// ```no_run
    /// use futures_util::StreamExt;
    ///
    /// # async fn example(store: tower_redis_lock::RedisStore) -> Result<(), Box<dyn std::error::Error>> {
    /// let mut keys = std::collections::BTreeSet::new();
    /// for (master, mut pages) in store.scan_masters("shop:prod:").await? {
    ///     while let Some(page) = pages.next().await {
    ///         match page {
    ///             Ok(page) => keys.extend(page),
    ///             Err(error) => eprintln!("keys of {master:?} are missing: {error}"),
    ///         }
    ///     }
    /// }
    /// for key in keys {
    ///     println!("{key}");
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
        let masters = tokio::select! {
            biased;
            masters = self.masters(prefix) => masters,
            masters = self.masters_after_redirect() => Ok(masters),
        };
        let Masters { keys, owners } = match masters {
            Err(error) if error.kind() == StoreErrorKind::ClusterDown => {
                self.masters_without_redirect().await.ok_or(error)?
            }
            masters => masters?,
        };
        Ok(keys.into_iter().map(|key| (self.master_of(&key), self.pages(key, &owners, prefix))).collect())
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

    /// Checks that the store's reads have not come from a replica. Call this method after the reads.
    ///
    /// A replica answers each read, but can lack the current locks even while it reports that its
    /// link to the master is up. A cluster's replica redirects reads, so its URL passes this check. So
    /// does a replica behind a proxy that does not forward `HELLO`.
    ///
    /// # Errors
    ///
    /// Fails if the server was a replica when the store last connected to it, or has become one since.
    ///
    /// # Cancel safety
    ///
    /// The future can be dropped at any time.
    pub async fn check_replica_link(&self) -> Result<(), StoreError> {
        let server = self.router.connector();
        // With Sentinel or in a cluster, the store reads only from masters.
        if self.router.is_one_address() && (server.is_replica() || server.was_demoted().await) {
            return Err(StoreError::new(StoreErrorKind::ReadOnly, "the server is a replica"));
        }
        Ok(())
    }

    /// Scans the master that owns the key `of_master`, and then checks that the slots still have
    /// these `owners`.
    fn pages(&self, of_master: LockKey, owners: &Arc<[Owner]>, prefix: &str) -> Pages<'_> {
        let literal = |c: char| if "*?[]\\".contains(c) { format!("\\{c}") } else { c.to_string() };
        let pattern = prefix.chars().map(literal).collect::<String>() + "*";
        let owners = Arc::clone(owners);
        let next_page = move |position: Option<Position>| {
            let (of_master, owners, pattern) = (of_master.clone(), Arc::clone(&owners), pattern.clone());
            async move {
                match position {
                    Some(position) => self.page(&of_master, &pattern, position).await.map(Some),
                    None => self.check_owners(&of_master, &owners).await.map(|()| None),
                }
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

    /// Fails if a slot has another master than `before`. Its keys may have moved to a master that
    /// was already scanned. If `of_master` moved with it, the rest of its former master was skipped.
    ///
    /// This asks the scanned master itself, because other nodes learn of a move only later.
    async fn check_owners(&self, of_master: &LockKey, before: &[Owner]) -> Result<(), StoreError> {
        if before.is_empty() || *self.owners_known_to(of_master).await? == *before {
            return Ok(());
        }
        let message = "SCAN failed: slots of the cluster got another master during the scan \
            (try again after the resharding or failover)";
        Err(StoreError::new(StoreErrorKind::ClusterDown, message))
    }

    /// Asks the server that owns `key` for the owners of all slots.
    async fn owners_known_to(&self, key: &LockKey) -> Result<Arc<[Owner]>, StoreError> {
        let question = Request::new(Command::Queries(&[&["CLUSTER", "SLOTS"]]));
        let reply = self.router.run(key, SCAN_COMMAND_TIMEOUT, &question).await;
        let reply = reply.map_err(|error| error.in_step("reading the slots of the cluster"))?;
        let Value::Array(shards) = reply.value else { return Err(reply.unexpected("a reply")) };
        Ok(owners_in(&Vec::from_iter(shards.into_iter().filter_map(shard))))
    }

    async fn masters(&self, prefix: &str) -> Result<Masters, StoreError> {
        let check = Check::new(prefix.as_bytes());
        let examination = StartupCheck { store: self, router: &self.router, check };
        let (mut topology, mut keys) = examination.topology().await?;
        let mut owners: Arc<[Owner]> = Arc::default();
        if self.router.is_one_address() {
            // The only master of a cluster redirects nothing, but its slots can move too.
            owners = self.owners_known_to(&keys[0]).await.unwrap_or_default();
        }
        if !owners.is_empty() && self.finds_cluster(&keys[0], &owners).await {
            (topology, keys) = examination.topology().await?;
        }
        if topology.advice().is_some() {
            return Err(StoreError::new(StoreErrorKind::NoPermission, topology.state()));
        }
        Ok(self.router.cluster().map_or(Masters { keys, owners }, |cluster| Masters::of(cluster)))
    }

    /// Resolves as soon as the store knows the masters of a cluster, and otherwise never.
    /// `masters` provokes a redirect by reading keys, and would wait for all of these
    /// reads, even for those that are redirected to a silent master.
    async fn masters_after_redirect(&self) -> Masters {
        loop {
            sleep(REDIRECT_CHECK_EVERY).await;
            if let Some(cluster) = self.router.cluster()
                && cluster.learn(SCAN_COMMAND_TIMEOUT).await.is_ok()
            {
                return Masters::of(cluster);
            }
        }
    }

    /// A cluster that is down redirects no command, so the router would never leave the URL's single
    /// server. Its nodes still report their slots, and answer `SCAN`.
    async fn masters_without_redirect(&self) -> Option<Masters> {
        let Router::One(server, router, slot_map) = &self.router else { return None };
        let cluster = Cluster::new(
            vec![server.connector().clone()],
            Arc::clone(server.reconnects()),
            Arc::clone(slot_map),
        );
        cluster.learn(SCAN_COMMAND_TIMEOUT).await.ok()?;
        Some(Masters::of(router.get_or_init(|| cluster)))
    }

    /// Returns whether the URL's single server is a cluster node, switching the router to cluster
    /// mode if so. Only a redirect makes the router switch, so this provokes one by reading a key
    /// in every slot range from `CLUSTER SLOTS`. Random keys are not enough: if this node owns
    /// nearly all slots, they might all land on it, and the scan would miss the other masters.
    async fn finds_cluster(&self, key: &LockKey, owners: &[Owner]) -> bool {
        for (slots, _) in owners {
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
