//! The application's connection settings: credentials, certificates and addresses.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use redis::io::tcp::socket2::TcpKeepalive;
use redis::{ConnectionAddr, ConnectionInfo, ErrorKind, RedisConnectionInfo, RedisError, RedisResult};

#[cfg(any(feature = "tls-rustls-ring", feature = "tls-rustls-aws-lc"))]
use super::certificates::Certificates;
use crate::store::redis::protocol::classify::out_of_files;
use crate::store::redis::protocol::topology::Address;

type BoxError = Box<dyn std::error::Error + Send + Sync>;
/// The application's callback that returns a username and a password. An empty username means the
/// default user of Redis.
type GetCredentials = dyn Fn() -> BoxFuture<'static, Result<(String, String), BoxError>> + Send + Sync;
#[cfg(any(feature = "tls-rustls-ring", feature = "tls-rustls-aws-lc"))]
type ReadCertificates = dyn Fn() -> Result<Certificates, BoxError> + Send + Sync;
type MapAddress = dyn Fn(&str, u16) -> Address + Send + Sync;

/// The builder's options, which apply to all servers of a store.
#[derive(Clone, Default)]
pub(crate) struct Options {
    #[cfg_attr(not(any(feature = "tls-rustls-ring", feature = "tls-rustls-aws-lc")), allow(dead_code))]
    pub(crate) server_name: Option<String>,
    /// The host names in the URL. If a cluster or a sentinel announces a server by its IP address,
    /// a certificate for one of these names is accepted too.
    #[cfg(any(feature = "tls-rustls-ring", feature = "tls-rustls-aws-lc"))]
    pub(crate) hosts_in_url: Vec<String>,
    #[cfg(any(feature = "tls-rustls-ring", feature = "tls-rustls-aws-lc"))]
    pub(crate) certificates: Option<Arc<ReadCertificates>>,
    pub(crate) credentials: Option<Arc<GetCredentials>>,
    pub(crate) map_address: Option<Arc<MapAddress>>,
}

#[cfg(any(feature = "tls-rustls-ring", feature = "tls-rustls-aws-lc"))]
impl Options {
    /// Calls the application's callback for the certificates. This runs for each new connection, so
    /// that renewed certificates are used without a restart.
    pub(crate) fn read_certificates(&self) -> RedisResult<Certificates> {
        let Some(read) = &self.certificates else { return Ok(Certificates::default()) };
        let message = "cannot read the TLS certificates";
        read().map_err(|error| callback_error(ErrorKind::InvalidClientConfig, message, &error))
    }
}

pub(crate) struct Settings {
    /// The address, login and TCP settings from the URL. Servers discovered through a cluster or a
    /// sentinel get the same settings, with only the address replaced.
    pub(crate) info: ConnectionInfo,
    pub(crate) options: Options,
}

impl Settings {
    pub(crate) fn new(info: ConnectionInfo, options: Options) -> Self {
        // Keepalive lets the kernel detect a dead peer after 30 s: 15 s of idle time, followed by
        // three probes 5 s apart.
        let keepalive = TcpKeepalive::new()
            .with_time(Duration::from_secs(15))
            .with_interval(Duration::from_secs(5))
            .with_retries(3);
        // Set `TCP_NODELAY`: commands are small and a task waits for each, so the kernel must not
        // hold them back to fill a packet.
        let tcp = info.tcp_settings().clone().set_nodelay(true).set_keepalive(keepalive);
        Self { info: info.set_tcp_settings(tcp), options }
    }

    /// Formats the URL's address for errors and logs.
    ///
    /// In a malformed URL, part of the password can end up in the host or path. To avoid leaking
    /// it, this returns "the server in the URL" unless the address is safe to show. An address is
    /// safe if DNS has resolved it (`exists`), or if it looks like a domain, `localhost`, an IP
    /// address or a socket file.
    pub(crate) fn shown(&self, exists: bool) -> String {
        let is_plain = |name: &str| {
            name.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-' | b'_' | b'/'))
        };
        let (server, host) = (self.info.addr(), host(&self.info));
        let is_safe = match server {
            ConnectionAddr::Unix(path) => {
                path.to_str().is_some_and(|path| is_plain(path) && path.ends_with(".sock"))
            }
            _ => {
                host.parse::<IpAddr>().is_ok() || host == "localhost" || is_plain(host) && host.contains('.')
            }
        };
        if exists || is_safe { server.to_string() } else { "the server in the URL".to_owned() }
    }

    /// The address to connect to. An address that a cluster or a sentinel has `announced` is passed
    /// through the application's `map_address`. If `announced` is `None`, returns the address in
    /// the URL.
    pub(crate) fn server(&self, announced: Option<&Address>) -> ConnectionAddr {
        let mut server = self.info.addr().clone();
        if let ConnectionAddr::Tcp(host, port) | ConnectionAddr::TcpTls { host, port, .. } = &mut server
            && let Some(address) = announced
        {
            (*host, *port) = match &self.options.map_address {
                Some(map) => map(&address.0, address.1),
                None => address.clone(),
            };
        }
        server
    }

    /// The username, password and database for a new connection. If the application has a
    /// `credentials` callback, its result replaces the username and password of the URL.
    pub(crate) async fn login(&self) -> RedisResult<RedisConnectionInfo> {
        // Keep the `redis` crate from sending `CLIENT SETINFO`, which older servers and proxies
        // refuse.
        let login = self.info.redis_settings().clone().set_skip_set_lib_name();
        let Some(credentials) = &self.options.credentials else { return Ok(login) };
        let (user, password) = credentials().await.map_err(|error| {
            let message = "the application's `credentials` callback returned an error, so there are no \
                credentials for Redis";
            callback_error(ErrorKind::AuthenticationFailed, message, &error)
        })?;
        let login = login.set_password(password);
        Ok(match (user.is_empty(), login.username()) {
            (true, None) => login,
            // An empty username from the callback means the default user, so it has to replace the
            // username in the URL.
            (true, Some(_)) => login.set_username("default"),
            (false, _) => login.set_username(user),
        })
    }
}

/// Converts the error of one of the application's callbacks. A lack of file descriptors keeps its
/// code, or the store would take it for a refused login or certificate, and report an outage.
fn callback_error(kind: ErrorKind, message: &'static str, error: &BoxError) -> RedisError {
    match out_of_files(&**error) {
        Some(code) => io::Error::from_raw_os_error(code).into(),
        None => (kind, message, error.to_string()).into(),
    }
}

/// The host name or IP address in `info`. Empty for a Unix socket.
pub(crate) fn host(info: &ConnectionInfo) -> &str {
    match info.addr() {
        ConnectionAddr::Tcp(host, _) | ConnectionAddr::TcpTls { host, .. } => host,
        _ => "",
    }
}
