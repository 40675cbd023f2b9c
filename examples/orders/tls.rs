//! The options for `rediss://`.

use std::io;
use std::path::{Path, PathBuf};

use tower_redis_lock::RedisStore;
#[cfg(any(feature = "tls-rustls-aws-lc", feature = "tls-rustls-ring"))]
use tower_redis_lock::store::Certificates;

// PEM text begins with hyphens. Without `allow_hyphen_values`, clap would print it as an unknown option.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Tls {
    /// PEM file with the certificate authorities to trust for rediss://, instead of those of the system
    #[arg(long, global = true, env = "REDIS_CA", allow_hyphen_values = true)]
    redis_ca: Option<PathBuf>,

    /// PEM file with the client certificate for Redis
    #[arg(long, global = true, env = "REDIS_CERT", allow_hyphen_values = true)]
    redis_cert: Option<PathBuf>,

    /// PEM file with the private key of the client certificate
    #[arg(long, global = true, env = "REDIS_KEY", allow_hyphen_values = true)]
    redis_key: Option<PathBuf>,

    /// Host name in the Redis server's certificate, if it differs from the host in the URL
    #[arg(long, global = true, env = "REDIS_SERVER_NAME")]
    pub(crate) redis_server_name: Option<String>,
}

/// The contents of the files.
#[cfg_attr(not(any(feature = "tls-rustls-aws-lc", feature = "tls-rustls-ring")), allow(dead_code))]
pub(crate) struct Pem {
    pub(crate) authorities: Option<Vec<u8>>,
    /// Certificate and key.
    pub(crate) client: Option<(Vec<u8>, Vec<u8>)>,
}

impl Tls {
    /// The store at `url`. The error names the option to correct.
    pub(crate) fn store(&self, url: &str) -> Result<RedisStore, String> {
        let mut store = RedisStore::builder(url);
        let given = self.files().into_iter().filter_map(|(option, file)| Some(shown(option, file?)));
        let given = given.collect::<Vec<_>>().join(", ");
        if !given.is_empty() {
            if cfg!(not(any(feature = "tls-rustls-aws-lc", feature = "tls-rustls-ring"))) {
                return Err(format!("{given} needs --all-features: this program was built without TLS"));
            }
            #[cfg(any(feature = "tls-rustls-aws-lc", feature = "tls-rustls-ring"))]
            {
                let options = self.clone();
                store = store.reload_certificates(move || Ok(options.certificates()?));
            }
        }
        if let Some(name) = &self.redis_server_name {
            store = store.server_name(name);
        }
        store.build().map_err(|error| match error.field() {
            "Redis certificates" => format!("{given}: {error}"),
            "server_name" => format!("--redis-server-name {}", error.rule()),
            _ => format!("--redis-url: {error}"),
        })
    }

    fn files(&self) -> [(&'static str, Option<&PathBuf>); 3] {
        [
            ("--redis-ca", self.redis_ca.as_ref()),
            ("--redis-cert", self.redis_cert.as_ref()),
            ("--redis-key", self.redis_key.as_ref()),
        ]
    }

    /// Each connection uses the files as they are then.
    #[cfg_attr(not(any(feature = "tls-rustls-aws-lc", feature = "tls-rustls-ring")), allow(dead_code))]
    pub(crate) fn read(&self) -> io::Result<Pem> {
        let [authorities, certificate, key] =
            self.files().map(|(option, file)| file.map(|file| read_file(option, file)).transpose());
        let client = match (certificate?, key?) {
            (Some(certificate), Some(key)) => Some((certificate, key)),
            (None, None) => None,
            _ => return Err(io::Error::other("--redis-cert and --redis-key must be given together")),
        };
        Ok(Pem { authorities: authorities?, client })
    }

    #[cfg(any(feature = "tls-rustls-aws-lc", feature = "tls-rustls-ring"))]
    fn certificates(&self) -> io::Result<Certificates> {
        let Pem { authorities, client } = self.read()?;
        let mut certificates = Certificates::default();
        if let Some(pem) = authorities {
            certificates = certificates.ca_certificates(pem);
        }
        if let Some((certificate, key)) = client {
            certificates = certificates.client_certificate(certificate, key);
        }
        Ok(certificates)
    }
}

/// Whether the value of an option is known to be a path. Any other value may be a private key, as
/// PEM text or in some encoding, and must not be printed.
fn is_path(value: &Path) -> bool {
    value.exists() || value.parent().is_some_and(Path::is_dir)
}

fn shown(option: &str, file: &Path) -> String {
    if is_path(file) { format!("{option} {file:?}") } else { option.to_owned() }
}

fn read_file(option: &str, file: &Path) -> io::Result<Vec<u8>> {
    std::fs::read(file).map_err(|error| {
        let message = if file.to_string_lossy().contains("-----BEGIN") {
            format!("{option} contains PEM text: write the text to a file, and give the path of that file")
        } else if is_path(file) {
            format!("{option} cannot be read: {error}")
        } else {
            format!(
                "{option} cannot be read: {error}. Its value is not shown, and must be the path of a file"
            )
        };
        // Keep the cause: the store must not count a lack of file descriptors as an outage of Redis.
        io::Error::other(anyhow::Error::new(error).context(message))
    })
}
