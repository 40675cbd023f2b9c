//! Lists stored keys, for operators.

use std::collections::BTreeSet;
use std::time::Duration;

use redis::{Value, from_redis_value};

use super::check::StartupCheck;
use super::protocol::request::{Command, Request};
use super::protocol::topology::shard;
use super::store::RedisStore;
use crate::key::LockKey;
use crate::store::{Check, LockStore, OwnerToken, StoreError, StoreErrorKind};

/// The timeout for each command of a scan. Generous, so that operators can also inspect a slow
/// server.
const SCAN_COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

const NO_SCAN: &str = "a proxy such as twemproxy or Envoy has no SCAN: use the URL of each server behind it";
const JOINED: &str =
    "keys cannot be listed through a sharding proxy such as Envoy: use the URL of each server behind it";

impl RedisStore {
    /// Returns the keys that start with `prefix`, collected from all masters and sorted. To inspect
    /// a key, pass it to [`LockStore::holder`](crate::LockStore::holder). Do not pass it to a
    /// `Locker`, which would add the prefix a second time.
    ///
    /// This method is meant for admin tools, because it iterates over the whole database. In a
    /// cluster, it may miss keys whose slot is being migrated.
    ///
    /// # Errors
    ///
    /// Fails if a master is unavailable, if the Redis user may not run `SCAN`, or if a proxy does
    /// not forward `SCAN` to exactly one server. A service's Redis user normally lacks the `SCAN`
    /// permission.
    ///
    /// # Cancel safety
    ///
    /// The future can be dropped at any time.
    pub async fn scan(&self, prefix: &str) -> Result<Vec<LockKey>, StoreError> {
        let of_masters = self.key_of_each_master(prefix).await?;
        let literal = |c: char| if "*?[]\\".contains(c) { format!("\\{c}") } else { c.to_string() };
        let pattern = prefix.chars().map(literal).collect::<String>() + "*";
        let mut keys = BTreeSet::new();
        for of_master in of_masters {
            let mut cursor = "0".to_owned();
            loop {
                // Each `SCAN` examines about 1,000 keys, which blocks Redis for only about a
                // millisecond.
                let scan = ["SCAN", &cursor, "MATCH", &pattern, "COUNT", "1000"];
                let reply = self
                    .router
                    .run(&of_master, SCAN_COMMAND_TIMEOUT, &Request::new(Command::Queries(&[&scan])))
                    .await;
                let reply = reply.map_err(|error| self.scan_error(error))?;
                let (next, found): (String, Vec<Vec<u8>>) = from_redis_value(reply.value.clone())
                    .map_err(|_| self.scan_error(reply.unexpected("a reply")))?;
                keys.extend(found.into_iter().filter_map(LockKey::stored));
                cursor = next;
                if cursor == "0" {
                    break;
                }
            }
        }
        Ok(keys.into_iter().collect())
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
        // These keys only select a master, so they need no prefix. A hash tag in the prefix would
        // put them all into one slot, and the other masters would not be scanned.
        let any_key = || LockKey::without_escaping(OwnerToken::random().as_str()).ok();
        Ok(self.router.cluster().map_or(keys, |cluster| cluster.key_of_each_master(any_key)))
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
