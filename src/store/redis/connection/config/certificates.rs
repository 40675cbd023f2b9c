//! TLS certificates supplied by the application.

use std::fmt;

use super::pem::tidy;

/// Certificates in PEM format, for
/// [`reload_certificates`](crate::RedisStoreBuilder::reload_certificates). The default value trusts
/// the system's root CAs and has no client certificate.
#[derive(Clone, Default)]
#[must_use]
pub struct Certificates {
    pub(crate) authorities: Option<String>,
    /// The client's certificate chain and its private key, both as PEM.
    pub(crate) client: Option<(String, String)>,
}

impl Certificates {
    /// Like [`RedisStoreBuilder::ca_certificates`](crate::RedisStoreBuilder::ca_certificates).
    pub fn ca_certificates(self, pem: impl Into<Vec<u8>>) -> Self {
        Self { authorities: Some(tidy(pem.into())), ..self }
    }

    /// Like
    /// [`RedisStoreBuilder::client_certificate`](crate::RedisStoreBuilder::client_certificate).
    pub fn client_certificate(self, certificate: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        Self { client: Some((tidy(certificate.into()), tidy(key.into()))), ..self }
    }
}

impl fmt::Debug for Certificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Certificates").finish_non_exhaustive()
    }
}
