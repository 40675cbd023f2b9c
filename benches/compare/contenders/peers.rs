//! The contenders.

use std::sync::LazyLock;
use std::time::Duration;

use redis::aio::{ConnectionManager, ConnectionManagerConfig, MultiplexedConnection};
use redis::io::tcp::TcpSettings;
use redis::{IntoConnectionInfo, Script, ScriptInvocation};
use tokio::time::sleep;
use tower_redis_lock::bb8_redis::{RedisConnectionManager, bb8};
use tower_redis_lock::{LockGuard, LockKey, LockSettings, Locker, RedisStore};
use uuid::Uuid;

use crate::servers::server::Server;

pub(crate) const TTL: Duration = Duration::from_secs(30);
pub(crate) const TTL_MS: u64 = 30_000;

/// The pause of a hand-written lock between two attempts: 50 ms on average.
pub(crate) fn poll_pause() -> Duration {
    Duration::from_millis(50).mul_f64(0.5 + fastrand::f64())
}

pub(crate) trait Peer: Clone + Send + Sync + 'static {
    const NAME: &'static str;
    type Key: Send + Sync + 'static;
    type Held: Send;

    fn key(&self, name: &str) -> Self::Key;

    fn acquire(&self, key: &Self::Key) -> impl Future<Output = Self::Held> + Send;

    fn release(&self, key: &Self::Key, held: Self::Held) -> impl Future<Output = ()> + Send;
}

/// This crate, with its defaults.
#[derive(Clone, Debug)]
pub(crate) struct Ours(pub(crate) Locker);

impl Ours {
    pub(crate) const WITHOUT_QUEUE: &str = "ours, without the queue";
    pub(crate) const POOL: &str = "ours, from a pool";

    pub(crate) fn pooled(url: &str) -> RedisStore {
        let info = url.into_connection_info().expect("a valid URL");
        let manager =
            RedisConnectionManager::new(info.set_tcp_settings(TcpSettings::default().set_nodelay(true)));
        RedisStore::from_pool(bb8::Pool::builder().build_unchecked(manager.expect("a valid URL")))
    }

    pub(crate) async fn new(server: &Server) -> Self {
        Self::at(&server.url()).await
    }

    pub(crate) async fn at(url: &str) -> Self {
        Self::on(RedisStore::new(url).expect("a valid URL"))
    }

    pub(crate) fn without_queue(url: &str) -> Self {
        Self::on(RedisStore::new(url).expect("a valid URL").without_queue())
    }

    fn on(store: RedisStore) -> Self {
        let settings = LockSettings::builder().ttl(TTL).max_wait(Duration::from_secs(120)).build();
        let locker = Locker::builder(store, "ours:").name("bench").settings(settings.expect("valid"));
        Self(locker.build().expect("a locker"))
    }
}

impl Peer for Ours {
    const NAME: &'static str = "ours";
    type Key = LockKey;
    type Held = LockGuard;

    fn key(&self, name: &str) -> LockKey {
        LockKey::without_escaping(name).expect("valid")
    }

    async fn acquire(&self, key: &LockKey) -> LockGuard {
        self.0.acquire_unsupervised(key).await.expect("acquired")
    }

    async fn release(&self, _: &LockKey, held: LockGuard) {
        held.release().await.expect("released");
    }
}

pub(crate) const COMPARE_AND_DELETE: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) else return 0 end";

static RELEASE: LazyLock<Script> = LazyLock::new(|| Script::new(COMPARE_AND_DELETE));

/// `SET NX PX` and a compare-and-delete on the connection manager of the redis crate.
#[derive(Clone)]
pub(crate) struct Handwritten(ConnectionManager);

impl Handwritten {
    pub(crate) async fn at(url: &str) -> Self {
        Self::with_tcp(url, TcpSettings::default()).await
    }

    /// As an expert writes it: no command waits in the socket until the previous one is answered.
    pub(crate) async fn without_delay(url: &str) -> Self {
        Self::with_tcp(url, TcpSettings::default().set_nodelay(true)).await
    }

    async fn with_tcp(url: &str, tcp: TcpSettings) -> Self {
        let info = url.into_connection_info().expect("a valid URL").set_tcp_settings(tcp);
        let client = redis::Client::open(info).expect("a valid URL");
        // A busy machine must not end the benchmark.
        let config = ConnectionManagerConfig::new().set_response_timeout(Some(Duration::from_secs(30)));
        let connection = client.get_connection_manager_with_config(config).await;
        Self(connection.expect("a connection"))
    }

    /// The token, if the lock was free.
    pub(crate) async fn try_acquire(&self, key: &str) -> Option<String> {
        let token = Uuid::new_v4().to_string();
        let mut set = redis::cmd("SET");
        set.arg(key).arg(&token).arg("NX").arg("PX").arg(TTL_MS);
        let acquired: Option<String> = set.query_async(&mut self.0.clone()).await.expect("SET");
        acquired.map(|_| token)
    }

    pub(crate) async fn invoke(&self, script: &ScriptInvocation<'_>) -> bool {
        script.invoke_async(&mut self.0.clone()).await.expect("the script")
    }

    pub(crate) async fn release(&self, key: &str, token: &str) {
        let removed: i64 =
            RELEASE.key(key).arg(token).invoke_async(&mut self.0.clone()).await.expect("the script");
        assert_eq!(removed, 1, "{key} was held");
    }
}

impl Peer for Handwritten {
    const NAME: &'static str = "hand-written";
    type Key = String;
    type Held = String;

    fn key(&self, name: &str) -> String {
        format!("handwritten:{name}")
    }

    async fn acquire(&self, key: &String) -> String {
        loop {
            if let Some(token) = self.try_acquire(key).await {
                return token;
            }
            sleep(poll_pause()).await;
        }
    }

    async fn release(&self, key: &String, token: String) {
        self.release(key, &token).await;
    }
}

/// The crate rslock on one server, as its README shows it.
#[derive(Clone)]
pub(crate) struct Rslock(pub(crate) rslock::LockManager);

impl Rslock {
    pub(crate) fn at(url: &str) -> Self {
        Self(rslock::LockManager::new(vec![url]))
    }
}

impl Peer for Rslock {
    const NAME: &'static str = "rslock";
    type Key = String;
    type Held = rslock::LockGuard;

    fn key(&self, name: &str) -> String {
        format!("rslock:{name}")
    }

    async fn acquire(&self, key: &String) -> rslock::LockGuard {
        self.0.acquire(key.as_str(), TTL).await.expect("acquired")
    }

    async fn release(&self, _: &String, held: rslock::LockGuard) {
        held.release().await;
    }
}

/// The lower limit: the same two commands on one open connection, without time limits, reconnecting, error handling
/// and secure tokens.
#[derive(Clone)]
pub(crate) struct Bare(MultiplexedConnection);

impl Bare {
    pub(crate) async fn new(server: &Server) -> Self {
        let bare = Self(server.connection().await);
        RELEASE.prepare_invoke().load_async(&mut bare.0.clone()).await.expect("the script is loaded");
        bare
    }
}

impl Peer for Bare {
    const NAME: &'static str = "bare";
    type Key = String;
    type Held = String;

    fn key(&self, name: &str) -> String {
        format!("bare:{name}")
    }

    async fn acquire(&self, key: &String) -> String {
        let token = format!("{:032x}", fastrand::u128(..));
        let mut set = redis::Cmd::with_capacity(6, 128);
        set.arg("SET").arg(key).arg(&token).arg("NX").arg("PX").arg(TTL_MS);
        let acquired: Option<redis::Value> = set.query_async(&mut self.0.clone()).await.expect("SET");
        acquired.map(|_| token).expect("a free lock")
    }

    async fn release(&self, key: &String, token: String) {
        let mut script = redis::Cmd::with_capacity(5, 192);
        script.arg("EVALSHA").arg(RELEASE.get_hash()).arg(1).arg(key).arg(token);
        let removed: i64 = script.query_async(&mut self.0.clone()).await.expect("the script");
        assert_eq!(removed, 1, "{key} was held");
    }
}
