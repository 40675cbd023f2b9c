//! The options for `rediss://`.

use std::fmt::Display;
use std::path::Path;

use clap::Args;
use tower_redis_lock::RedisStore;

// PEM text begins with hyphens. Without `allow_hyphen_values`, clap would call it an unknown option.
#[derive(Args)]
#[command(next_help_heading = "TLS")]
pub(crate) struct Tls {
    /// PEM file with the certificate authorities to trust, instead of those of the system
    #[arg(long, global = true, env = "REDIS_CA", value_name = "FILE")]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    redis_ca: Option<String>,

    /// PEM file with the client certificate
    #[arg(long, global = true, env = "REDIS_CERT", value_name = "FILE")]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    redis_cert: Option<String>,

    /// PEM file with the private key of the client certificate
    #[arg(long, global = true, env = "REDIS_KEY", value_name = "FILE")]
    #[arg(hide_env_values = true, allow_hyphen_values = true)]
    redis_key: Option<String>,

    /// Host name in the server's certificate, if it differs from the host in the URL
    #[arg(long, global = true, env = "REDIS_SERVER_NAME", value_name = "NAME", hide_env_values = true)]
    redis_server_name: Option<String>,
}

impl Tls {
    /// The store at `url`. The error names the option to correct.
    pub(crate) fn store(&self, url: &str) -> Result<RedisStore, String> {
        let mut files = Vec::new();
        let mut read = |option: &str, value: &Option<String>| {
            let Some(path) = given(value) else { return Ok(None) };
            files.push(format!("{option} {path:?}"));
            read_pem(option, Path::new(path)).map(Some)
        };
        let mut store = RedisStore::builder(url);
        if let Some(authorities) = read("--redis-ca", &self.redis_ca)? {
            store = store.ca_certificates(authorities);
        }
        match (read("--redis-cert", &self.redis_cert)?, read("--redis-key", &self.redis_key)?) {
            (Some(certificate), Some(key)) => store = store.client_certificate(certificate, key),
            (None, None) => {}
            _ => return Err("--redis-cert and --redis-key must be given together".to_owned()),
        }
        if let Some(name) = given(&self.redis_server_name) {
            store = store.server_name(name);
        }
        store.build().map_err(|error| match error.field() {
            "Redis certificates" => format!("{}: {error}", files.join(", ")),
            "server_name" => format!("--redis-server-name {}", error.rule()),
            _ => format!("--redis-url: {error}"),
        })
    }
}

/// Removes the blanks and quotes that environment files leave. An empty value counts as not set.
fn given(value: &Option<String>) -> Option<&str> {
    let is_padding = |c: char| c.is_whitespace() || matches!(c, '"' | '\'' | '\u{feff}');
    Some(value.as_ref()?.trim_matches(is_padding)).filter(|value| !value.is_empty())
}

/// An error shows the value only if its folder exists. Any other value may be a private key.
fn read_pem(option: &str, path: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|error| {
        if path.parent().is_some_and(Path::is_dir) {
            format!("{option} {path:?} cannot be read: {error}")
        } else if path.to_string_lossy().contains("-----BEGIN") {
            format!("{option} must be the path of a file, not PEM text")
        } else {
            format!(
                "{option} cannot be read: {error}. Its value is not shown, and must be the path of a file"
            )
        }
    })
}

/// The library's advice names the methods of its builder. This replaces them with the tool's options.
pub(crate) fn with_option_names(message: impl Display) -> String {
    message
        .to_string()
        .replace("`ca_certificates`", "--redis-ca")
        .replace("`client_certificate`", "--redis-cert and --redis-key")
        .replace("translate it with `map_address`", "run this command on a host that can reach it")
        .replace("`server_name`", "--redis-server-name")
}
