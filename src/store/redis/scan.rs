//! Lists stored keys, for operators.

use std::collections::BTreeSet;
use std::time::Duration;

use redis::from_redis_value;

use super::check::Examination;
use super::protocol::request::{Command, Request};
use super::store::RedisStore;
use crate::key::LockKey;
use crate::store::{Check, StoreError, StoreErrorKind};

/// Time limit of one `SCAN`.
const LIMIT: Duration = Duration::from_secs(5);

impl RedisStore {
    /// The sorted keys that start with `prefix`, on all masters. They include the prefix, so pass
    /// them to [`LockStore::holder`](crate::LockStore::holder), not to a `Locker`.
    ///
    /// This is for operators' programs: it walks through all keys of the database. Keys can be
    /// missing while a cluster moves their slot.
    ///
    /// # Errors
    ///
    /// If a master cannot be used, or the user may not send `SCAN`, as that of a service.
    ///
    /// # Cancel safety
    ///
    /// Drop it at any time.
    pub async fn scan(&self, prefix: &str) -> Result<Vec<LockKey>, StoreError> {
        let check = Check::new(prefix.as_bytes());
        let (topology, of_masters) =
            Examination { store: self, router: &self.router, check }.topology().await?;
        if topology.advice().is_some() {
            return Err(StoreError::new(StoreErrorKind::NoPermission, topology.state()));
        }
        let literal = |c: char| if "*?[]\\".contains(c) { format!("\\{c}") } else { c.to_string() };
        let pattern = prefix.chars().map(literal).collect::<String>() + "*";
        let mut keys = BTreeSet::new();
        for of_master in of_masters {
            let mut cursor = "0".to_owned();
            loop {
                let scan = ["SCAN", &cursor, "MATCH", &pattern, "COUNT", "1000"];
                let reply =
                    self.router.run(&of_master, LIMIT, &Request::new(Command::Questions(&[&scan]))).await?;
                let (next, found): (String, Vec<Vec<u8>>) =
                    from_redis_value(reply.value.clone()).map_err(|_| reply.unexpected("a reply"))?;
                keys.extend(found.into_iter().filter_map(LockKey::stored));
                cursor = next;
                if cursor == "0" {
                    break;
                }
            }
        }
        Ok(keys.into_iter().collect())
    }
}
