//! Certificates with their own authority, in a folder that is deleted when they are dropped.

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, date_time_ymd};
use tower_redis_lock::{RedisStore, RedisStoreBuilder};

/// A builder that trusts the shared certificates if the URL has TLS.
pub fn trusting(url: &str) -> RedisStoreBuilder {
    let builder = RedisStore::builder(url);
    if url.starts_with("rediss") {
        builder.ca_certificates(Certificates::shared().read("ca.pem"))
    } else {
        builder
    }
}

/// An authority, a server certificate for `localhost`, a client certificate, and an expired client certificate.
#[derive(Debug)]
pub struct Certificates {
    folder: PathBuf,
}

impl Certificates {
    pub fn new() -> Self {
        Self::below(&std::env::temp_dir())
    }

    /// The same for all tests that do not change them.
    pub fn shared() -> &'static Self {
        // A static is never dropped, so its files are in the build folder, which `cargo clean` removes.
        static SHARED: LazyLock<Certificates> = LazyLock::new(|| {
            Certificates::below(&crate::processes::examples::build_folder().join("certificates"))
        });
        &SHARED
    }

    fn below(parent: &Path) -> Self {
        let folder = parent.join(format!("tower-redis-lock-tls-{}", uuid::Uuid::new_v4()));
        std::fs::create_dir_all(&folder).expect("a temporary folder");
        let certificates = Self { folder };
        certificates.renew();
        certificates
    }

    /// Replaces all files, also those of the authority.
    pub fn renew(&self) {
        let mut authority = CertificateParams::new([]).expect("no names");
        authority.distinguished_name.push(DnType::CommonName, "authority");
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().expect("a key");
        let write =
            |name: &str, text: &str| std::fs::write(self.folder.join(name), text).expect("a writable folder");
        write("ca.pem", &authority.self_signed(&key).expect("a certificate").pem());
        let issuer = Issuer::new(authority, key);
        for name in ["server", "client", "expired"] {
            let names = if name == "server" { vec!["localhost".to_owned()] } else { Vec::new() };
            let key = KeyPair::generate().expect("a key");
            let mut certificate = CertificateParams::new(names).expect("valid names");
            if name == "expired" {
                certificate.not_after = date_time_ymd(2020, 1, 1);
            }
            let certificate = certificate.signed_by(&key, &issuer);
            write(&format!("{name}.pem"), &certificate.expect("a certificate").pem());
            write(&format!("{name}.key"), &key.serialize_pem());
        }
    }

    /// The path of `ca.pem`, or of `server`, `client` or `expired` with `.pem` or `.key`.
    pub fn path(&self, name: &str) -> String {
        self.folder.join(name).to_str().expect("a path of text").to_owned()
    }

    pub fn read(&self, name: &str) -> Vec<u8> {
        std::fs::read(Path::new(&self.path(name))).expect("a certificate")
    }

    /// Options of a server that accepts TLS on `port`.
    pub fn server_options(&self, port: u16, client_certificate: bool) -> Vec<String> {
        let options = [
            ("--tls-port", port.to_string()),
            ("--tls-cert-file", self.path("server.pem")),
            ("--tls-key-file", self.path("server.key")),
            ("--tls-ca-cert-file", self.path("ca.pem")),
            ("--tls-auth-clients", if client_certificate { "yes" } else { "no" }.to_owned()),
        ];
        options.into_iter().flat_map(|(name, value)| [name.to_owned(), value]).collect()
    }
}

impl Drop for Certificates {
    fn drop(&mut self) {
        let _left_to_the_system = std::fs::remove_dir_all(&self.folder);
    }
}
