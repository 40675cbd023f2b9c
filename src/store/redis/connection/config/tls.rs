//! TLS streams and server certificate verification.

use std::fmt::Display;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use redis::{ErrorKind, RedisError, RedisResult};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{self, CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::sign::CertifiedKey;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, NamedGroup, RootCertStore, SignatureScheme,
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::certificates::Certificates;
use super::pem;
use super::settings::Options;

/// The server at the other end of a stream.
pub(crate) struct Peer<'a> {
    pub(crate) host: &'a str,
    /// Whether the address came from a cluster or a sentinel, and not from the URL.
    pub(crate) is_announced: bool,
    /// Whether the URL ends with `#insecure`, which turns off the verification of certificates.
    pub(crate) is_insecure: bool,
}

pub(crate) async fn connect(
    stream: TcpStream,
    peer: Peer<'_>,
    options: &Options,
    certificates: &Certificates,
) -> RedisResult<TlsStream<TcpStream>> {
    let name = options.server_name.as_deref().unwrap_or(peer.host);
    let name = ServerName::try_from(name.to_owned()).map_err(unusable)?;
    let mut other_names = Vec::new();
    if peer.is_announced && options.server_name.is_none() && matches!(name, ServerName::IpAddress(_)) {
        other_names.extend(options.hosts_in_url.iter().filter_map(|host| host.clone().try_into().ok()));
    }
    let Parsed { given, roots, identity } = parse(certificates).map_err(unusable)?;
    let roots = (!peer.is_insecure).then(|| roots.map_or_else(system_roots, Arc::new));
    let has_no_roots = roots.as_ref().is_some_and(|roots| roots.is_empty());
    let config = ClientConfig::builder_with_provider(Arc::new(provider()))
        .with_safe_default_protocol_versions()
        .map_err(unusable)?;
    let algorithms = config.crypto_provider().signature_verification_algorithms;
    let verifier = Arc::new(Verifier { roots, given, other_names, algorithms });
    let config = config.dangerous().with_custom_certificate_verifier(verifier);
    let config = match identity {
        Some((chain, key)) => {
            check_order(&chain, &key, config.crypto_provider())?;
            config.with_client_auth_cert(chain, key).map_err(unusable)?
        }
        None => config.with_no_client_auth(),
    };
    match TlsConnector::from(Arc::new(config)).connect(name, stream).await {
        Err(error) if has_no_roots && is_unknown_issuer(&error) => {
            Err(io::Error::new(error.kind(), format!("{error}, and the system has no root certificates"))
                .into())
        }
        stream => Ok(stream?),
    }
}

/// Returns the crypto provider for one connection: a copy of the one that the application has
/// installed, or else the one of this crate's feature. The store installs none, because the
/// application's own `install_default` would then fail.
fn provider() -> CryptoProvider {
    #[cfg(feature = "tls-rustls-aws-lc")]
    let of_feature = crypto::aws_lc_rs::default_provider;
    #[cfg(not(feature = "tls-rustls-aws-lc"))]
    #[allow(deprecated, reason = "the application has chosen the feature `tls-rustls-ring`")]
    let of_feature = crypto::ring::default_provider;
    with_p384_last(CryptoProvider::get_default().map_or_else(of_feature, |installed| (**installed).clone()))
}

/// rustls prefers P-384, whose key exchange costs OpenSSL 3.0 about 28 times as much as X25519, and 15
/// times as much as P-256. Redis runs handshakes on its only thread, so a fleet that reconnects would
/// overload it.
fn with_p384_last(mut provider: CryptoProvider) -> CryptoProvider {
    provider.kx_groups.sort_by_key(|group| group.name() == NamedGroup::secp384r1);
    provider
}

fn is_unknown_issuer(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(Error::InvalidCertificate(CertificateError::UnknownIssuer)))
}

/// rustls passes this error of webpki on without a type of its own, so only the text identifies it.
fn is_ca_used_as_end_entity(error: &Error) -> bool {
    format!("{error:?}").contains("CaUsedAsEndEntity")
}

pub(crate) struct Parsed {
    given: Vec<CertificateDer<'static>>,
    roots: Option<RootCertStore>,
    identity: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
}

/// Parses the application's PEM certificates and key. The error names the builder setting that is
/// wrong, and the cause.
pub(crate) fn parse(certificates: &Certificates) -> Result<Parsed, String> {
    let mut parsed = Parsed { given: Vec::new(), roots: None, identity: None };
    if let Some(authorities) = &certificates.authorities {
        parsed.given =
            pem::certificates(authorities).map_err(|cause| format!("`ca_certificates` {cause}"))?;
        let roots = parsed.roots.insert(RootCertStore::empty());
        for (number, root) in (1..).zip(&parsed.given) {
            let damaged = |error| format!("certificate {number} of `ca_certificates` is damaged: {error}");
            roots.add(root.clone()).map_err(damaged)?;
        }
    }
    if let Some((chain, key)) = &certificates.client {
        parsed.identity = Some(match (pem::certificates(chain), pem::key(key)) {
            (Ok(chain), Ok(key)) => (chain, key),
            (Err(_), Err(_)) if pem::certificates(key).is_ok() && chain.contains("PRIVATE KEY") => {
                return Err("the certificate and the key of `client_certificate` are swapped".to_owned());
            }
            (Err(cause), _) => return Err(format!("the certificate of `client_certificate` {cause}")),
            (_, Err(cause)) => return Err(format!("the key of `client_certificate` {cause}")),
        });
    }
    Ok(parsed)
}

/// Fails with a clear message if the client's own certificate is not the first in its chain. rustls
/// compares the key with the first certificate only, and would report a wrong key instead.
fn check_order(
    chain: &[CertificateDer<'static>],
    key: &PrivateKeyDer<'static>,
    provider: &CryptoProvider,
) -> RedisResult<()> {
    let is_own = |certificate: &CertificateDer<'static>| {
        CertifiedKey::from_der(vec![certificate.clone()], key.clone_key(), provider).is_ok()
    };
    match chain.iter().position(is_own) {
        None | Some(0) => Ok(()),
        Some(_) => Err(unusable(
            "the chain of `client_certificate` is in the wrong order: put the client's own certificate first",
        )),
    }
}

pub(crate) fn unusable(reason: impl Display) -> RedisError {
    (ErrorKind::InvalidClientConfig, "the TLS settings cannot be used", reason.to_string()).into()
}

/// The root certificates of the operating system. They are cached, because loading them takes
/// milliseconds. If none were found, the next call tries again.
fn system_roots() -> Arc<RootCertStore> {
    static ROOTS: Mutex<Option<Arc<RootCertStore>>> = Mutex::new(None);
    let mut cached = ROOTS.lock();
    cached.take_if(|roots| roots.is_empty());
    Arc::clone(cached.get_or_insert_with(|| {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        Arc::new(roots)
    }))
}

/// Verifies the server's certificate as rustls does, with two additions: the certificate may match
/// any of several host names, and may be a self-signed certificate that the application configured
/// as a CA.
#[derive(Debug)]
struct Verifier {
    /// The trusted authorities. With `None` (`#insecure` in the URL), any certificate is accepted.
    roots: Option<Arc<RootCertStore>>,
    /// The certificates that the application passed to `ca_certificates`. A server with a
    /// self-signed certificate presents one of these directly. The verifier then tolerates two
    /// things that rustls rejects: the CA flag, and a missing host name.
    given: Vec<CertificateDer<'static>>,
    other_names: Vec<ServerName<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(roots) = &self.roots else { return Ok(ServerCertVerified::assertion()) };
        let is_given = self.given.iter().any(|given| given == certificate);
        let parsed = ParsedCertificate::try_from(certificate)?;
        match verify_server_cert_signed_by_trust_anchor(
            &parsed,
            roots,
            intermediates,
            now,
            self.algorithms.all,
        ) {
            // `openssl req -x509` marks self-signed certificates as CAs, and rustls rejects a CA
            // certificate used as a server certificate. Ignore that error if the application
            // explicitly trusts this certificate. Expired certificates still fail, because rustls
            // checks the validity period first.
            Err(error) if is_given && is_ca_used_as_end_entity(&error) => {}
            result => result?,
        }
        match verify_server_name(&parsed, name) {
            Err(_) if self.other_names.iter().any(|name| verify_server_name(&parsed, name).is_ok()) => {}
            // `openssl req -x509` adds no host name by default. Accept a certificate without any
            // name if the application trusts this very certificate.
            Err(Error::InvalidCertificate(CertificateError::NotValidForNameContext {
                presented, ..
            })) if is_given && presented.is_empty() => {}
            result => result?,
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.roots {
            Some(_) => crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        match self.roots {
            Some(_) => crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms),
            None => Ok(HandshakeSignatureValid::assertion()),
        }
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use NamedGroup::{X25519, secp256r1, secp384r1};
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

    use super::*;

    #[test]
    fn p384_is_offered_last_and_the_other_groups_keep_their_order() {
        let all = provider().kx_groups;
        let group = |name| *all.iter().find(|group| group.name() == name).unwrap();
        for (given, offered) in [
            (vec![secp384r1, secp256r1], vec![secp256r1, secp384r1]), // a FIPS build
            (vec![secp384r1, secp256r1, X25519], vec![secp256r1, X25519, secp384r1]),
            (vec![X25519, secp384r1, secp256r1], vec![X25519, secp256r1, secp384r1]),
            (vec![secp384r1], vec![secp384r1]),
        ] {
            let kx_groups = given.into_iter().map(group).collect();
            let sorted = with_p384_last(CryptoProvider { kx_groups, ..provider() });
            assert_eq!(Vec::from_iter(sorted.kx_groups.iter().map(|group| group.name())), offered);
        }
    }

    #[test]
    fn text_of_rustls_still_identifies_a_ca_certificate_that_a_server_presents() {
        let mut params = CertificateParams::new(["localhost".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().clone();
        let mut roots = RootCertStore::empty();
        roots.add(certificate.clone()).unwrap();
        let parsed = ParsedCertificate::try_from(&certificate).unwrap();
        let algorithms = provider().signature_verification_algorithms.all;
        let error =
            verify_server_cert_signed_by_trust_anchor(&parsed, &roots, &[], UnixTime::now(), algorithms)
                .unwrap_err();
        assert!(is_ca_used_as_end_entity(&error), "{error:?}");
    }
}
