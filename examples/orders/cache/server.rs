//! Chooses the client of the `redis` crate that fits `--redis-url`.
//!
//! An application knows its kind of server, and needs only one of the three. Only the client for a
//! single server supports `--redis-server-name`.

use std::net::SocketAddr;
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::cluster::ClusterClient;
use redis::cluster_async::ClusterConnection;
use redis::io::AsyncDNSResolver;
use redis::sentinel::{SentinelClientBuilder, SentinelServerType};
use redis::{
    AsyncConnectionConfig, Client, ClientTlsConfig, Cmd, ConnectionAddr, ConnectionInfo, FromRedisValue,
    IntoConnectionInfo, RedisFuture, RedisResult, TlsCertificates, TlsMode,
};

use crate::tls::Tls;

/// The timeout of a handshake and of a reply.
const TIMEOUT: Duration = Duration::from_millis(1500);

#[derive(Clone)]
pub(super) enum Connection {
    One(MultiplexedConnection),
    Cluster(ClusterConnection),
}

impl Connection {
    pub(super) async fn query<T: FromRedisValue>(&mut self, command: &Cmd) -> RedisResult<T> {
        match self {
            Self::One(connection) => command.query_async(connection).await,
            Self::Cluster(connection) => command.query_async(connection).await,
        }
    }
}

/// Connects to `url`, which the lock store has checked.
pub(super) async fn connect(url: &str, tls: &Tls) -> RedisResult<Connection> {
    let url = url.trim_matches(|c: char| c.is_whitespace() || "\"'`“”‘’\u{feff}\u{200b}".contains(c));
    let (scheme, rest) = url.split_once("://").unwrap_or_default();
    let scheme = scheme.to_ascii_lowercase();
    let (scheme, topology) = scheme.split_once(['+', '-']).unwrap_or((&scheme, ""));
    let (authority, rest) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let (user, hosts) = authority.split_at(authority.rfind('@').map_or(0, |at| at + 1));
    let hosts = hosts.split(',').map(|host| format!("{scheme}://{user}{}", host.trim()));
    let certificates = certificates(tls)?;
    let mut config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(TIMEOUT))
        .set_response_timeout(Some(TIMEOUT));
    let client = match topology {
        "cluster" => {
            let mut cluster = ClusterClient::builder(hosts.map(|host| host + rest));
            if let Some(certificates) = certificates {
                cluster = cluster.certs(certificates);
            }
            return Ok(Connection::Cluster(cluster.build()?.get_async_connection().await?));
        }
        "sentinel" => master(hosts.collect(), rest, certificates).await?,
        _ => {
            let mut server = url.into_connection_info()?;
            let mut address = server.addr().clone();
            if let (ConnectionAddr::TcpTls { host, .. }, Some(name)) = (&mut address, &tls.redis_server_name)
            {
                config = config.set_dns_resolver(ResolveAs(std::mem::replace(host, name.trim().to_owned())));
                server = server.set_addr(address);
            }
            match certificates {
                Some(certificates) => Client::build_with_tls(server, certificates)?,
                None => Client::open(server)?,
            }
        }
    };
    Ok(Connection::One(client.get_multiplexed_async_connection_with_config(&config).await?))
}

/// Asks the sentinels at `urls` for their master. `rest` is what follows the hosts in `--redis-url`:
/// `/name/database` or `/database#name`, and options.
async fn master(urls: Vec<String>, rest: &str, certificates: Option<TlsCertificates>) -> RedisResult<Client> {
    let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
    let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
    let path = path.trim_matches('/');
    let ((name, database), fragment) = match fragment {
        "" | "insecure" => (path.split_once('/').unwrap_or((path, "")), fragment),
        name => ((name, path), ""),
    };
    let mut sentinels = Vec::<ConnectionInfo>::new();
    for url in urls {
        let has_port = url.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
        let port = if has_port { "" } else { ":26379" };
        sentinels
            .push(format!("{url}{port}/{database}#{fragment}").trim_end_matches('#').into_connection_info()?);
    }
    let name = percent_encoding::percent_decode_str(name).decode_utf8_lossy();
    let addresses = sentinels.iter().map(|sentinel| sentinel.addr().clone());
    // The URL's login and database are those of the master.
    let login = sentinels[0].redis_settings();
    let mut builder = SentinelClientBuilder::new(addresses, name, SentinelServerType::Master)?
        .set_client_to_redis_db(login.db());
    if let Some(username) = login.username() {
        builder = builder.set_client_to_redis_username(username);
    }
    if let Some(password) = login.password() {
        builder = builder.set_client_to_redis_password(password);
    }
    for (option, value) in url::form_urlencoded::parse(query.as_bytes()) {
        match &*option {
            "sentinel_username" => builder = builder.set_client_to_sentinel_username(value),
            "sentinel_password" => builder = builder.set_client_to_sentinel_password(value),
            _ => {}
        }
    }
    if let ConnectionAddr::TcpTls { insecure, .. } = sentinels[0].addr() {
        let mode = if *insecure { TlsMode::Insecure } else { TlsMode::Secure };
        builder = builder.set_client_to_redis_tls_mode(mode).set_client_to_sentinel_tls_mode(mode);
    }
    if let Some(certificates) = certificates {
        builder = builder
            .set_client_to_redis_certificates(certificates.clone())
            .set_client_to_sentinel_certificates(certificates);
    }
    builder.build()?.async_get_client().await
}

/// Reads the files of the TLS options. Returns `None` if no file was given.
fn certificates(tls: &Tls) -> RedisResult<Option<TlsCertificates>> {
    let pem = tls.read()?;
    let client_tls = pem.client.map(|(certificate, key)| ClientTlsConfig {
        client_cert: tidy_pem(certificate),
        client_key: tidy_pem(key),
    });
    let root_cert = pem.authorities.map(tidy_pem);
    Ok((client_tls.is_some() || root_cert.is_some()).then_some(TlsCertificates { client_tls, root_cert }))
}

/// The lock store accepts PEM with a byte order mark, indented, or without line ends. The `redis`
/// crate needs each marker on a line of its own.
fn tidy_pem(mut pem: Vec<u8>) -> Vec<u8> {
    pem.retain(|byte| byte.is_ascii() && *byte != 0);
    let text = String::from_utf8_lossy(&pem).replace("\\r", "\n").replace("\\n", "\n");
    let lines = text.split(['\r', '\n']).map(str::trim).filter(|line| !line.starts_with(['#', ';']));
    let text = lines.collect::<Vec<_>>().join("\n");
    let text = text.replace("-----BEGIN ", "\n-----BEGIN ").replace("-----END ", "\n-----END ");
    text.replace("CERTIFICATE-----", "CERTIFICATE-----\n").replace("KEY-----", "KEY-----\n").into()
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
