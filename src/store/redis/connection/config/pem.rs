//! Normalises PEM text for the rustls parser, and explains what is wrong with invalid PEM.
//!
//! Error messages never quote the PEM text or the parser's error, because either can contain a
//! private key.

use rustls::pki_types::pem::{Error, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

const BEGIN: &str = "-----BEGIN ";

/// Puts each `BEGIN` and `END` marker on a line of its own. The PEM reader of rustls silently skips
/// a block whose marker is indented, or follows a byte order mark or another block.
pub(crate) fn tidy(mut pem: Vec<u8>) -> String {
    // PEM is ASCII, so drop all other bytes. This removes byte order marks, and the zero bytes of a
    // file that was saved as UTF-16.
    pem.retain(|byte| byte.is_ascii() && *byte != 0);
    // PEM copied from JSON or an environment file may contain literal `\n` and `\r` escapes.
    // Convert them to real line breaks.
    let text = String::from_utf8_lossy(&pem).replace("\\r", "\n").replace("\\n", "\n");
    // Drop comment lines. Otherwise the next step would move a commented-out marker to a line of
    // its own, and a certificate that the user disabled would be trusted.
    let lines = text.split(['\r', '\n']).map(str::trim).filter(|line| !line.starts_with(['#', ';']));
    let text = lines.collect::<Vec<_>>().join("\n");
    let text = text.replace(BEGIN, "\n-----BEGIN ").replace("-----END ", "\n-----END ");
    text.replace("CERTIFICATE-----", "CERTIFICATE-----\n").replace("KEY-----", "KEY-----\n")
}

/// Parses all certificates in `pem`, and fails if there is none. The error is a phrase such as "is
/// empty", which the caller puts after the name of the setting.
pub(crate) fn certificates(pem: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    match CertificateDer::pem_slice_iter(pem.as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(all) if all.is_empty() => Err(cause(pem, "CERTIFICATE", &Error::NoItemsFound)),
        all => all.map_err(|error| cause(pem, "CERTIFICATE", &error)),
    }
}

/// Whether the PEM reader silently skips one of the certificates in `pem`, because its label is
/// unknown or its `BEGIN` line is missing.
pub(crate) fn skips_certificate(pem: &str) -> bool {
    let ends = pem.lines().filter(|line| line.starts_with("-----END ") && line.contains("CERTIFICATE-"));
    certificates(pem).is_ok_and(|read| read.len() < ends.count())
}

/// Parses the first private key in `pem`. The error is a phrase such as "is empty", which the
/// caller puts after the name of the setting.
pub(crate) fn key(pem: &str) -> Result<PrivateKeyDer<'static>, String> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|error| match pem.contains("ENCRYPTED") {
        true => "is encrypted: remove its passphrase with `openssl pkey`".to_owned(),
        false => cause(pem, "PRIVATE KEY", &error),
    })
}

fn cause(pem: &str, wanted: &str, error: &Error) -> String {
    /// The length of a full PEM line. The error suggests `base64 -d` only for input of at least
    /// this length. A file name passed by mistake can look like base64 too, but is usually shorter.
    const LINE: usize = 64;
    let is_base64 = |c: char| c.is_ascii_alphanumeric() || "+/=\n".contains(c);
    let label = pem.lines().find_map(|line| line.strip_circumfix(BEGIN, "-----"));
    match (error, label) {
        (Error::NoItemsFound, Some(label)) => format!("contains {label:?} instead of {wanted:?}"),
        _ if pem.contains("-----") => "is damaged PEM: a part is missing or was changed".to_owned(),
        _ if pem.trim().is_empty() => "is empty".to_owned(),
        _ if pem.contains(|c: char| c.is_control() && !c.is_whitespace()) => {
            "is binary, such as DER or PKCS #12: convert it to PEM with openssl".to_owned()
        }
        _ if pem.len() >= LINE && pem.chars().all(is_base64) => {
            "is base64 without a BEGIN line: decode it, for example with `base64 -d`".to_owned()
        }
        _ => format!("has no line {BEGIN}{wanted}-----: it must be the contents of a PEM file"),
    }
}
