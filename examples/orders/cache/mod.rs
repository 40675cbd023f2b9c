//! The application's own cache: in Redis if there is one, otherwise in memory.

mod client;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;
use tower_redis_lock::redis::{Cmd, RedisResult, cmd};

use self::client::Client;
use crate::options::Options;

const LIFETIME: Duration = Duration::from_secs(10);

pub(crate) enum Cache {
    Memory(Mutex<HashMap<Vec<u8>, (u64, Instant)>>),
    Redis { client: Arc<Client>, prefix: String },
}

impl Cache {
    /// Connects when it is first used.
    pub(crate) fn new(options: &Options) -> Self {
        let Some(url) = &options.redis_url else { return Self::Memory(Mutex::default()) };
        // A value must not have the key of its lock. The colon matches the locks' prefix, so the
        // same permissions apply.
        let colon =
            if options.prefix.ends_with(|last: char| last.is_ascii_alphanumeric()) { ":" } else { "" };
        Self::Redis {
            client: Arc::new(Client::new(url, options)),
            prefix: format!("{}{colon}cache:", options.prefix),
        }
    }

    pub(crate) async fn get(&self, key: &[u8]) -> RedisResult<Option<u64>> {
        match self {
            Self::Memory(entries) => {
                let entry = entries.lock().await.get(key).copied();
                Ok(entry.filter(|(_, stored)| stored.elapsed() < LIFETIME).map(|(value, _)| value))
            }
            Self::Redis { client, prefix } => {
                client.query(&Cmd::get([prefix.as_bytes(), key].concat())).await
            }
        }
    }

    pub(crate) async fn set(&self, key: &[u8], value: u64) -> RedisResult<()> {
        match self {
            Self::Memory(entries) => {
                let mut entries = entries.lock().await;
                if entries.len() == entries.capacity() {
                    entries.retain(|_, (_, stored)| stored.elapsed() < LIFETIME);
                }
                entries.insert(key.to_vec(), (value, Instant::now()));
                Ok(())
            }
            Self::Redis { client, prefix } => {
                let key = [prefix.as_bytes(), key].concat();
                client.query(cmd("SET").arg(key).arg(value).arg("EX").arg(LIFETIME.as_secs())).await
            }
        }
    }
}
