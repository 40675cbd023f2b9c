//! Connections of the `redis` crate for each kind of URL that `--redis-url` accepts.
//!
//! An application knows its kind of server, and uses that crate's `ConnectionManager`,
//! `SentinelClient` or `ClusterClient` instead of this file.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, select_ok};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tower_redis_lock::redis::aio::MultiplexedConnection;
use tower_redis_lock::redis::io::AsyncDNSResolver;
use tower_redis_lock::redis::io::tcp::TcpSettings;
use tower_redis_lock::redis::{
    self, AsyncConnectionConfig, Cmd, ConnectionAddr, ConnectionInfo, FromRedisValue, IntoConnectionInfo,
    RedisConnectionInfo, RedisError, RedisFuture, RedisResult,
};

use crate::options::Options;

/// The timeout of a command, including retries. A request then gets 503 instead of waiting for the
/// cache.
const TIMEOUT: Duration = Duration::from_secs(3);
/// For a broken connection, and the redirects of a cluster.
const RETRIES: usize = 3;
/// The shortest time between two connections to a host. With a new connection for each failed command,
/// the handshakes could keep Redis overloaded after a stall.
const RECONNECT_EVERY: Duration = Duration::from_secs(1);

pub(crate) struct Client {
    /// The URL of a server consists of `before`, its host, and `after`.
    before: String,
    hosts: String,
    after: String,
    /// If the hosts are sentinels: the name of the master, and their credentials.
    sentinels: Option<(String, RedisConnectionInfo)>,
    options: Options,
    /// By the host that a redirect has named. Each command starts at `None`.
    connections: Mutex<HashMap<Option<String>, Connection>>,
}

/// One attempt to connect. All commands for its host share its result.
#[derive(Clone)]
struct Connection {
    opened: Shared<BoxFuture<'static, RedisResult<MultiplexedConnection>>>,
    starts: Instant,
    is_retired: bool,
}

impl Connection {
    fn has_failed(&self) -> bool {
        self.is_retired || matches!(self.opened.peek(), Some(Err(_)))
    }
}

impl Client {
    /// The lock store has checked `url`.
    pub(crate) fn new(url: &str, options: &Options) -> Self {
        let (scheme, rest) = url.split_at(url.find("://").map_or(0, |at| at + 3));
        let (authority, rest) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let (user, hosts) = authority.split_at(authority.rfind('@').map_or(0, |at| at + 1));
        let (mut after, mut sentinels) = (rest.to_owned(), None);
        if scheme.contains("sentinel") {
            let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
            let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
            let path = path.trim_matches('/');
            let (name, database) = if fragment.is_empty() {
                path.split_once('/').unwrap_or((path, ""))
            } else {
                (fragment, path)
            };
            let mut credentials = RedisConnectionInfo::default();
            for (option, value) in url::form_urlencoded::parse(query.as_bytes()) {
                match &*option {
                    "sentinel_username" => credentials = credentials.set_username(value),
                    "sentinel_password" => credentials = credentials.set_password(value),
                    _ => {}
                }
            }
            after = format!("/{database}");
            sentinels =
                Some((percent_encoding::percent_decode_str(name).decode_utf8_lossy().into(), credentials));
        }
        let before = match scheme.split_once(['+', '-']) {
            Some((plain, "sentinel://" | "cluster://")) => format!("{plain}://{user}"),
            _ => format!("{scheme}{user}"),
        };
        let (hosts, options) = (hosts.to_owned(), options.clone());
        Self { before, hosts, after, sentinels, options, connections: Mutex::default() }
    }

    /// Sends a command that may be repeated.
    pub(crate) async fn query<T: FromRedisValue>(self: &Arc<Self>, command: &Cmd) -> RedisResult<T> {
        timeout(TIMEOUT, Box::pin(self.follow_redirects(command))).await.map_err(io::Error::from)?
    }

    async fn follow_redirects<T: FromRedisValue>(self: &Arc<Self>, command: &Cmd) -> RedisResult<T> {
        let (mut host, mut is_asking, mut retries) = (None, false, 0..RETRIES);
        loop {
            let Connection { opened, starts, .. } = self.connection(&host).await;
            let mut connection = match opened.await {
                // The shared attempt can be much older than this command, which still has time.
                Err(error) if error.is_timeout() && retries.next().is_some() => continue,
                opened => opened?,
            };
            let result = if is_asking {
                let mut both = redis::pipe();
                both.cmd("ASKING").ignore().add_command(command.clone());
                both.query_async(&mut connection).await.map(|(value,)| value)
            } else {
                command.query_async(&mut connection).await
            };
            let error = match result {
                Err(error) if retries.next().is_some() => error,
                result => return result,
            };
            if error.redirect_node().is_none() {
                self.retire(&host, starts, &error).await;
            }
            let node = error.redirect_node().and_then(|(node, _slot)| node.rsplit_once(':'));
            host = node.map(|(name, port)| host_in_url(name, port));
            is_asking = error.code() == Some("ASK");
        }
    }

    /// Returns the connection to `host`, or replaces it if it has failed. A replacement waits for
    /// `RECONNECT_EVERY` to pass, so a request can take that long to learn that Redis is down.
    async fn connection(self: &Arc<Self>, host: &Option<String>) -> Connection {
        let mut connections = self.connections.lock().await;
        let starts = match connections.get(host) {
            Some(connection) if !connection.has_failed() => return connection.clone(),
            Some(failed) => Instant::now().max(failed.starts + RECONNECT_EVERY),
            None => Instant::now(),
        };
        let opened = Arc::clone(self).open(host.clone(), starts).boxed().shared();
        // The task finishes the handshake even if all requests are cancelled. Otherwise a much later
        // request would continue that handshake, and get its timeout.
        tokio::spawn(opened.clone());
        let connection = Connection { opened, starts, is_retired: false };
        connections.insert(host.clone(), connection.clone());
        connection
    }

    /// Makes the next command replace the connection that started at `starts`. A connection that is
    /// still open stays in use until it may be replaced, because other commands can succeed on it.
    async fn retire(&self, host: &Option<String>, starts: Instant, error: &RedisError) {
        if let Some(connection) = self.connections.lock().await.get_mut(host)
            && connection.starts == starts
            && (error.is_unrecoverable_error() || starts.elapsed() >= RECONNECT_EVERY)
        {
            connection.is_retired = true;
        }
    }

    async fn open(self: Arc<Self>, host: Option<String>, at: Instant) -> RedisResult<MultiplexedConnection> {
        sleep_until(at).await;
        // A handshake with a silent master hangs until `TIMEOUT`. A second one can find the new master
        // while the waiting commands still have time.
        let second = async {
            sleep(TIMEOUT / 2).await;
            self.handshake(&host).await
        };
        tokio::select! {
            first = self.handshake(&host) => first,
            Ok(second) = second => Ok(second),
        }
    }

    async fn handshake(&self, host: &Option<String>) -> RedisResult<MultiplexedConnection> {
        match host {
            Some(host) => self.connect(self.server(host)?).await,
            None => {
                let attempts: Vec<_> =
                    self.hosts.split(',').map(|host| Box::pin(self.enter_at(host))).collect();
                Ok(select_ok(attempts).await?.0)
            }
        }
    }

    /// Connects to a host of the URL or, if it is a sentinel, to its master.
    async fn enter_at(&self, host: &str) -> RedisResult<MultiplexedConnection> {
        let Some((master, credentials)) = &self.sentinels else {
            return self.connect(self.server(host)?).await;
        };
        let port = if host.contains(':') && !host.ends_with(']') { "" } else { ":26379" };
        let sentinel = self.server(&format!("{host}{port}"))?.set_redis_settings(credentials.clone());
        let mut sentinel = self.connect(sentinel).await?;
        let (name, port): (String, String) = redis::cmd("SENTINEL")
            .arg("get-master-addr-by-name")
            .arg(master)
            .query_async(&mut sentinel)
            .await?;
        self.connect(self.server(&host_in_url(&name, &port))?).await
    }

    fn server(&self, host: &str) -> RedisResult<ConnectionInfo> {
        format!("{}{host}{}", self.before, self.after).into_connection_info()
    }

    async fn connect(&self, server: ConnectionInfo) -> RedisResult<MultiplexedConnection> {
        let mut config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(TIMEOUT))
            .set_response_timeout(Some(TIMEOUT / 2));
        let mut address = server.addr().clone();
        if let (ConnectionAddr::TcpTls { host, .. }, Some(name)) =
            (&mut address, &self.options.tls.redis_server_name)
        {
            config = config.set_dns_resolver(ResolveAs(std::mem::replace(host, name.trim().to_owned())));
        }
        let server = server.set_addr(address).set_tcp_settings(TcpSettings::default().set_nodelay(true));
        let client = match server.addr() {
            #[cfg(feature = "tls-rustls")]
            ConnectionAddr::TcpTls { .. } => {
                let pem = self.options.tls.read()?;
                let client_tls = pem.client.map(|(certificate, key)| redis::ClientTlsConfig {
                    client_cert: tidy_pem(certificate),
                    client_key: tidy_pem(key),
                });
                let root_cert = pem.authorities.map(tidy_pem);
                redis::Client::build_with_tls(server, redis::TlsCertificates { client_tls, root_cert })?
            }
            _ => redis::Client::open(server)?,
        };
        client.get_multiplexed_async_connection_with_config(&config).await
    }
}

/// The lock store accepts PEM with a byte order mark, indented, or without line ends. The `redis`
/// crate needs each marker on a line of its own.
#[cfg(feature = "tls-rustls")]
fn tidy_pem(mut pem: Vec<u8>) -> Vec<u8> {
    pem.retain(|byte| byte.is_ascii() && *byte != 0);
    let text = String::from_utf8_lossy(&pem).replace("\\r", "\n").replace("\\n", "\n");
    let lines = text.split(['\r', '\n']).map(str::trim).filter(|line| !line.starts_with(['#', ';']));
    let text = lines.collect::<Vec<_>>().join("\n");
    let text = text.replace("-----BEGIN ", "\n-----BEGIN ").replace("-----END ", "\n-----END ");
    text.replace("CERTIFICATE-----", "CERTIFICATE-----\n").replace("KEY-----", "KEY-----\n").into()
}

fn host_in_url(name: &str, port: &str) -> String {
    if name.contains(':') { format!("[{name}]:{port}") } else { format!("{name}:{port}") }
}

/// Connects to this host, while the certificate is checked for another name.
struct ResolveAs(String);

impl AsyncDNSResolver for ResolveAs {
    fn resolve<'a, 'b: 'a>(
        &'a self,
        _: &'b str,
        port: u16,
    ) -> RedisFuture<'a, Box<dyn Iterator<Item = SocketAddr> + Send + 'a>> {
        Box::pin(async move { Ok(Box::new(tokio::net::lookup_host((self.0.clone(), port)).await?) as _) })
    }
}
