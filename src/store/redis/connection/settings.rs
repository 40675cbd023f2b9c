//! Credentials, certificates and addresses: what the application says about its connections.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use redis::io::tcp::socket2::TcpKeepalive;
use redis::{ConnectionAddr, ConnectionInfo, ErrorKind, RedisConnectionInfo, RedisError, RedisResult};

#[cfg(any(feature = "tls-rustls", feature = "tls-rustls-aws-lc"))]
use super::certificates::Certificates;
use crate::store::redis::protocol::topology::Address;

type BoxError = Box<dyn std::error::Error + Send + Sync>;
/// Username and password; an empty username is that of the default user.
type GetCredentials = dyn Fn() -> BoxFuture<'static, Result<(String, String), BoxError>> + Send + Sync;
#[cfg(any(feature = "tls-rustls", feature = "tls-rustls-aws-lc"))]
type ReadCertificates = dyn Fn() -> Result<Certificates, BoxError> + Send + Sync;
type MapAddress = dyn Fn(&str, u16) -> Address + Send + Sync;

/// What is the same for all servers of a store.
#[derive(Clone, Default)]
pub(crate) struct Options {
    pub(crate) server_name: Option<String>,
    /// A server that is announced by its IP address may have a certificate for one of these.
    #[cfg(any(feature = "tls-rustls", feature = "tls-rustls-aws-lc"))]
    pub(crate) hosts_in_url: Vec<String>,
    #[cfg(any(feature = "tls-rustls", feature = "tls-rustls-aws-lc"))]
    pub(crate) certificates: Option<Arc<ReadCertificates>>,
    pub(crate) credentials: Option<Arc<GetCredentials>>,
    pub(crate) map_address: Option<Arc<MapAddress>>,
}

#[cfg(any(feature = "tls-rustls", feature = "tls-rustls-aws-lc"))]
impl Options {
    /// Reads the certificates again, because they may have been renewed.
    pub(crate) fn read_certificates(&self) -> RedisResult<Certificates> {
        let Some(read) = &self.certificates else { return Ok(Certificates::default()) };
        let message = "cannot read the TLS certificates";
        read().map_err(|error| (ErrorKind::InvalidClientConfig, message, error.to_string()).into())
    }
}

pub(crate) struct Settings {
    /// All but the address is also used for the servers that this one names.
    pub(crate) info: ConnectionInfo,
    pub(crate) options: Options,
}

impl Settings {
    pub(crate) fn new(info: ConnectionInfo, options: Options) -> Self {
        // A connection that was cut silently is closed after 30 s without traffic.
        let keepalive = TcpKeepalive::new()
            .with_time(Duration::from_secs(15))
            .with_interval(Duration::from_secs(5))
            .with_retries(3);
        // Commands are small, and a task waits for each.
        let tcp = info.tcp_settings().clone().set_nodelay(true).set_keepalive(keepalive);
        Self { info: info.set_tcp_settings(tcp), options }
    }

    /// The server in the URL, as messages show it. A misplaced password can look like a host or a
    /// path, so the name is shown only if it `exists`, or has the form of a domain or a socket.
    pub(super) fn shown(&self, exists: bool) -> String {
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

    /// Where to connect for a server that was `announced`, or else for the one in the URL.
    pub(super) fn server(&self, announced: Option<&Address>) -> ConnectionAddr {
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

    /// Credentials and database.
    pub(super) async fn login(&self) -> RedisResult<RedisConnectionInfo> {
        // Older servers and proxies refuse `CLIENT SETINFO`.
        let login = self.info.redis_settings().clone().set_skip_set_lib_name();
        let Some(credentials) = &self.options.credentials else { return Ok(login) };
        let (user, password) = credentials().await.map_err(|error| {
            RedisError::from((ErrorKind::AuthenticationFailed, "no credentials for Redis", error.to_string()))
        })?;
        let login = login.set_password(password);
        Ok(match (user.is_empty(), login.username()) {
            (true, None) => login,
            // Not the one in the URL.
            (true, Some(_)) => login.set_username("default"),
            (false, _) => login.set_username(user),
        })
    }
}

/// Empty for a Unix socket.
pub(crate) fn host(info: &ConnectionInfo) -> &str {
    match info.addr() {
        ConnectionAddr::Tcp(host, _) | ConnectionAddr::TcpTls { host, .. } => host,
        _ => "",
    }
}
