//! The application's own cache: in Redis if there is one, otherwise in memory.

mod server;

use std::collections::HashMap;
use std::io;
use std::time::Duration;

use redis::{Cmd, ErrorKind, FromRedisValue, RedisError, RedisResult, ServerErrorKind, cmd};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

use self::server::{Connection, connect};
use crate::options::Options;
use crate::tls::Tls;

/// The timeout of a command, including reconnects. A request then gets 503 instead of waiting for the
/// cache.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The shortest time between two connections. With a new connection for each failed command, the
/// handshakes could keep Redis overloaded after a stall.
const RECONNECT_EVERY: Duration = Duration::from_secs(1);
const LIFETIME: Duration = Duration::from_secs(10);

pub(crate) enum Cache {
    Memory(Mutex<HashMap<Vec<u8>, (u64, Instant)>>),
    Redis { client: Box<Client>, prefix: String },
}

impl Cache {
    /// Connects when it is first used.
    pub(crate) fn new(options: &Options) -> Self {
        let Some(url) = &options.redis_url else { return Self::Memory(Mutex::default()) };
        // A value must not have the key of its lock. The colon matches the locks' prefix, so the
        // same permissions apply.
        let colon =
            if options.prefix.ends_with(|last: char| last.is_ascii_alphanumeric()) { ":" } else { "" };
        let current = Mutex::new((None, Instant::now()));
        Self::Redis {
            client: Box::new(Client { url: url.clone(), tls: options.tls.clone(), current }),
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

pub(crate) struct Client {
    url: String,
    tls: Tls,
    /// The connection, and the earliest time for the next one.
    current: Mutex<(Option<Connection>, Instant)>,
}

impl Client {
    /// Sends a command, and repeats it on a new connection if that can help.
    async fn query<T: FromRedisValue>(&self, command: &Cmd) -> RedisResult<T> {
        let send = async {
            let mut failed = None;
            loop {
                match self.connection(failed).await {
                    Ok((mut connection, id)) => match connection.query(command).await {
                        Err(error) if needs_new_connection(&error) => failed = Some(id),
                        result => return result,
                    },
                    // The address may lead to a new master by now.
                    Err(error) if error.is_timeout() => {}
                    Err(error) => return Err(error),
                }
            }
        };
        timeout(TIMEOUT, Box::pin(send)).await.map_err(io::Error::from)?
    }

    /// Returns a connection other than the `failed` one, and the time that identifies it.
    async fn connection(&self, failed: Option<Instant>) -> RedisResult<(Connection, Instant)> {
        let (connection, next) = &mut *self.current.lock().await;
        if let Some(connection) = connection.as_ref().filter(|_| failed != Some(*next)) {
            return Ok((connection.clone(), *next));
        }
        *connection = None;
        sleep_until(*next).await;
        *next = Instant::now() + RECONNECT_EVERY;
        Ok((connection.insert(connect(&self.url, &self.tls).await?).clone(), *next))
    }
}

/// Whether the connection is broken, or leads to a master that has become a replica.
fn needs_new_connection(error: &RedisError) -> bool {
    error.is_io_error() || error.kind() == ErrorKind::Server(ServerErrorKind::ReadOnly)
}
