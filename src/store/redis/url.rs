//! Parses Redis URLs, ignoring stray quotes and whitespace from copy and paste. Errors never
//! include text from the URL, because any part of a malformed URL could be a password.

#[cfg(test)]
mod tests;

use percent_encoding::percent_decode_str;
use redis::{ConnectionAddr, ConnectionInfo, IntoConnectionInfo, RedisConnectionInfo};
use url::{ParseError, Url, form_urlencoded};

use crate::store::ConfigError;

/// A parsed Redis URL: the hosts to connect to, and whether they are one server, cluster nodes or
/// sentinels.
pub(super) struct Location {
    /// The hosts in the URL; there is at least one. Each entry includes the credentials and
    /// database number. With Sentinel, those apply to the master, not to the listed sentinels.
    pub(super) hosts: Vec<ConnectionInfo>,
    pub(super) topology: Topology,
}

pub(super) enum Topology {
    One,
    /// The hosts are some nodes of a cluster.
    Cluster,
    /// The hosts are sentinels, which have their own `login` and know the master by this `name`.
    Sentinel {
        name: String,
        login: RedisConnectionInfo,
    },
}

const HAS_TLS: bool = cfg!(any(feature = "tls-rustls-ring", feature = "tls-rustls-aws-lc"));
/// The default port of Redis Sentinel, used if the URL gives none.
const SENTINEL_PORT: u16 = 26_379;
const SCHEMES: &str = "must be redis://, redis+sentinel://, redis-cluster:// or unix://. For TLS, replace \
    redis with rediss, as in rediss://:password@host:6380";
const HOST: &str = "must be a name or an IP address, as in redis://:password@host:6379 (rediss:// for TLS)";

/// Reads `scheme://[user:password@]host[:port][,host…][/name][/database][?options][#insecure]`.
pub(super) fn parse(url: &str) -> Result<Location, ConfigError> {
    let url = unwrapped(url).replace(['\t', '\r', '\n'], "");
    if url.is_empty() {
        return Err(ConfigError::new("Redis URL", "is empty: write it as in redis://:password@host:6379"));
    }
    let (scheme, rest) = url.split_once(':').unwrap_or_default();
    let scheme = scheme.to_ascii_lowercase();
    let (is_tls, topology) = match scheme.split_once(['+', '-']).unwrap_or((&scheme, "")) {
        ("unix", "") | ("redis" | "valkey", "unix") => return unix(rest),
        ("redis" | "valkey", topology) => (false, topology),
        ("rediss" | "valkeys", topology) if HAS_TLS => (true, topology),
        ("rediss" | "valkeys", _) => {
            return Err(refuse(
                "scheme",
                "asks for TLS, which needs the crate feature `tls-rustls-aws-lc` or `tls-rustls-ring`",
            ));
        }
        _ => return Err(refuse("scheme", SCHEMES)),
    };
    let (Some(rest), "" | "cluster" | "sentinel") = (rest.strip_prefix("//"), topology) else {
        return Err(refuse("scheme", SCHEMES));
    };
    let (authority, rest) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
    let (user, hosts) = authority.split_at(authority.rfind('@').map_or(0, |at| at + 1));
    let (before, fragment) = rest.split_once('#').unwrap_or((rest, ""));
    let (path, query) = before.split_once('?').unwrap_or((before, ""));
    let parts = Parts { is_tls, user, hosts, database: path.trim_matches('/'), query, fragment };
    parts.location(topology).map_err(|error| match rest.split("sentinel_").next() {
        // An `@` after the host suggests a password with an unencoded `/`, `?` or `#`. For example,
        // `redis://user:pa/ss@host` parses as host `user` and port `pa`. Report the password as the
        // problem, instead of the port.
        Some(rest) if rest.contains('@') => refuse(
            "password",
            "must come before the host and be percent-encoded: write / as %2F, ? as %3F, # as \
                 %23 and @ as %40",
        ),
        _ => error,
    })
}

/// Removes the whitespace and quotes that configuration files and shells leave around a value.
pub(super) fn unwrapped(value: &str) -> &str {
    let value = value
        .trim_matches(|c: char| c.is_whitespace() || c.is_control() || matches!(c, '\u{feff}' | '\u{200b}'));
    let quotes = [('"', '"'), ('\'', '\''), ('`', '`'), ('“', '”'), ('‘', '’')];
    quotes.iter().find_map(|&(open, close)| value.strip_circumfix(open, close)).map_or(value, str::trim)
}

struct Parts<'a> {
    is_tls: bool,
    /// The credentials as the URL has them, `user:password@`, including the `@`. Empty if there are
    /// none.
    user: &'a str,
    hosts: &'a str,
    database: &'a str,
    query: &'a str,
    fragment: &'a str,
}

impl Parts<'_> {
    fn location(mut self, topology: &str) -> Result<Location, ConfigError> {
        let mut topology = match topology {
            "sentinel" => {
                Topology::Sentinel { name: self.take_name()?, login: RedisConnectionInfo::default() }
            }
            "cluster" => Topology::Cluster,
            _ => Topology::One,
        };
        let hosts: Vec<_> = self.hosts.trim_end_matches([',', ' ']).split(',').map(str::trim).collect();
        let is_host =
            |host: &&str| host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte));
        if !hosts.iter().all(is_host) {
            return Err(refuse("host", HOST));
        }
        // A second URL follows the hosts, as in `redis://host:tcp://10.0.0.1:6379`. The rest of that
        // URL is then mistaken for the database, which must not be blamed.
        let has_second_url =
            self.hosts.ends_with(':') && self.database.contains(|c: char| !c.is_ascii_digit());
        if hosts.len() > 1 && (matches!(topology, Topology::One) || has_second_url) {
            return Err(refuse(
                "hosts",
                "must be listed after a single cluster or sentinel scheme: redis-cluster://host1,host2 or \
                 redis+sentinel://host1,host2/name",
            ));
        }
        if has_second_url && self.hosts.trim_end_matches(':').contains(':') {
            let rule = "must be a number, but is a URL. Kubernetes sets REDIS_PORT to one: use \
                 REDIS_SERVICE_PORT instead";
            return Err(refuse("port", rule));
        } else if has_second_url {
            return Err(refuse("host", HOST));
        }
        match self.database.parse::<u32>() {
            Ok(1..) if matches!(topology, Topology::Cluster) => {
                return Err(refuse("database", "must be 0 or absent in a cluster"));
            }
            Err(_) if !self.database.is_empty() => {
                return Err(refuse("database", "must be a number, as in redis://localhost/0"));
            }
            _ => {}
        }
        if !["", "insecure"].contains(&self.fragment) {
            return Err(refuse("fragment", "must be #insecure or absent (encode # in a password as %23)"));
        }
        let protocol = self.options(&mut topology)?;
        let port = matches!(topology, Topology::Sentinel { .. }).then_some(SENTINEL_PORT);
        let hosts = hosts.iter().map(|host| self.server(host, port, protocol)).collect::<Result<_, _>>()?;
        Ok(Location { hosts, topology })
    }

    /// Takes the Sentinel master name out of the URL. It is the first segment of the path, or the
    /// fragment after `#` if the path has no name.
    fn take_name(&mut self) -> Result<String, ConfigError> {
        let has_name_in_path = !self.database.is_empty() && self.database.parse::<u32>().is_err();
        let name;
        if self.fragment.is_empty() || has_name_in_path {
            (name, self.database) = self.database.split_once('/').unwrap_or((self.database, ""));
        } else {
            name = std::mem::take(&mut self.fragment);
        }
        // Reject a master name such as `word@host:26379`. It probably comes from a password with an
        // unencoded `/` or `#`, such as `pass/word`. Accepting the name would leak part of the
        // password to the logs and the sentinels.
        let has_host = name.split_once('@').is_some_and(|(_, rest)| rest.contains(['/', '#', ':', ',']));
        if name.is_empty() || has_host {
            return Err(refuse(
                "master name",
                "is missing: add the name that Sentinel monitors after the hosts, for example \
                 redis+sentinel://host1,host2/mymaster",
            ));
        }
        Ok(percent_decode_str(name).decode_utf8_lossy().into_owned())
    }

    /// Parses the URL's query options, and returns the protocol version. Options meant for other
    /// Redis clients are accepted only if they are safe to ignore. Ignoring `db`, for example,
    /// could silently put two services' locks in different databases.
    fn options(&self, topology: &mut Topology) -> Result<&'static str, ConfigError> {
        let mut protocol = "2";
        for (name, value) in form_urlencoded::parse(self.query.as_bytes()) {
            match (&*name, &*value.to_ascii_lowercase(), &mut *topology) {
                ("sentinel_username", _, Topology::Sentinel { login, .. }) => {
                    *login = login.clone().set_username(value)
                }
                ("sentinel_password", _, Topology::Sentinel { login, .. }) => {
                    *login = login.clone().set_password(value)
                }
                ("protocol", "2" | "resp2", _) => protocol = "2",
                ("protocol", "3" | "resp3", _) => protocol = "3",
                // `family` chooses IPv4 or IPv6 in other clients. It can be ignored, because the
                // store tries all addresses of a host.
                ("", ..) | ("family", "0" | "4" | "6", _) => {}
                ("ssl" | "tls", "true" | "1", _) if self.is_tls => {}
                ("ssl" | "tls", "false" | "0", _) if !self.is_tls => {}
                ("ssl_cert_reqs", "required" | "cert_required", _)
                    if self.is_tls && self.fragment.is_empty() => {}
                ("ssl_cert_reqs", "none" | "cert_none", _) if self.is_tls && !self.fragment.is_empty() => {}
                (name, ..) => return Err(unknown_option(&name.to_ascii_lowercase())),
            }
        }
        Ok(protocol)
    }

    fn server(
        &self,
        host: &str,
        default_port: Option<u16>,
        protocol: &str,
    ) -> Result<ConnectionInfo, ConfigError> {
        let Self { user, database, fragment, .. } = self;
        // Always parse with the scheme `redis`, and switch TLS on below. The `redis` crate accepts
        // `rediss` only if one of its own TLS features is enabled.
        let mut url =
            Url::parse(&format!("redis://{user}{host}/{database}?protocol={protocol}")).map_err(|error| {
                match error {
                    ParseError::InvalidPort => {
                        refuse("port", "must be a number from 1 to 65535, as in redis://:password@host:6379")
                    }
                    _ => refuse("host", HOST),
                }
            })?;
        url.set_port(url.port().or(default_port)).map_err(|()| refuse("host", "is missing"))?;
        let info =
            url.into_connection_info().map_err(|_| refuse("host, user or password", "cannot be used"))?;
        Ok(match info.addr().clone() {
            ConnectionAddr::Tcp(host, port) if self.is_tls => {
                let insecure = !fragment.is_empty();
                info.set_addr(ConnectionAddr::TcpTls { host, port, insecure, tls_params: None })
            }
            _ => info,
        })
    }
}

/// The error for a query option that is not supported. The message does not repeat the option's
/// name, which can be a part of a password.
fn unknown_option(name: &str) -> ConfigError {
    let has = |words: &[&str]| words.iter().any(|word| name.contains(word));
    let rule = match name {
        "protocol" => return refuse("protocol", "must be resp2 or resp3"),
        "db" | "database" => {
            "cannot select the database: put its number in the path, as in redis://localhost/3"
        }
        _ if has(&["cert_reqs", "verif", "insecure", "unauthorized", "check_hostname"]) => {
            "cannot configure certificate verification: rediss://host/ verifies certificates, and \
             rediss://host/#insecure does not"
        }
        _ if has(&["ssl", "tls"]) => {
            "cannot set up TLS: write rediss:// for TLS, and give certificates to RedisStore::builder"
        }
        _ if has(&["pass", "user"]) && !has(&["sentinel"]) => {
            "cannot contain credentials: write redis://user:password@host"
        }
        _ if has(&["timeout"]) => "cannot set timeouts: use command_timeout in LockSettings",
        _ => {
            "include an unknown name: only `protocol` is supported, plus sentinel_username and \
             sentinel_password for redis+sentinel:// (encode & in a password as %26)"
        }
    };
    refuse("options", rule)
}

fn unix(rest: &str) -> Result<Location, ConfigError> {
    let wrong = || {
        refuse(
            "path or options",
            "are invalid: use the form unix:///run/redis.sock?db=0&user=…&pass=…&protocol=resp2",
        )
    };
    let url = Url::parse(&format!("unix:{rest}")).map_err(|_| wrong())?;
    if url.query_pairs().any(|(name, _)| !["", "db", "user", "pass", "protocol"].contains(&&*name)) {
        return Err(refuse(
            "options",
            "must be db, user, pass or protocol for a Unix socket: remove any other query parameter",
        ));
    }
    Ok(Location { hosts: vec![url.into_connection_info().map_err(|_| wrong())?], topology: Topology::One })
}

fn refuse(part: &str, rule: &'static str) -> ConfigError {
    ConfigError::new(format!("{part} of the Redis URL"), rule)
}
