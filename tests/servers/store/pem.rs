//! Certificates as editors, shells and secret stores write them.

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::eventually::secs;
use test_support::redis_server::{RedisServer, free_port};
use test_support::tls::Certificates;
use tower_redis_lock::store::Certificates as Given;
use tower_redis_lock::{LockStore, RedisStore, RedisStoreBuilder, StoreError};

fn text(files: &Certificates, name: &str) -> String {
    String::from_utf8(files.read(name)).unwrap()
}

/// A server that requires a client certificate, and its URL.
async fn server(files: &Certificates, host: &str) -> (RedisServer, String) {
    let port = free_port();
    let options = files.server_options(port, true);
    let redis = RedisServer::start_with(&options.iter().map(String::as_str).collect::<Vec<_>>()).await;
    (redis, format!("rediss://{host}:{port}"))
}

async fn connect(builder: RedisStoreBuilder) -> Result<(), StoreError> {
    builder.build().unwrap().holder(&key("k"), secs(30)).await.map(drop)
}

#[tokio::test]
async fn pem_with_a_bom_utf16_or_unusual_whitespace_is_accepted() {
    let (files, other) = (Certificates::new(), Certificates::new());
    let (_redis, url) = server(&files, "localhost").await;
    type Form = fn(&str) -> Vec<u8>;
    let forms: [(&str, Form); 9] = [
        ("byte order mark", |pem| format!("\u{feff}{pem}").into()),
        ("indented", |pem| format!("    {}", pem.replace('\n', "\n\t  ")).into()),
        ("no last line end", |pem| pem.trim().into()),
        ("Windows", |pem| format!("\u{feff}{}", pem.trim().replace('\n', " \r\n")).into()),
        ("UTF-16", |pem| format!("\u{feff}{pem}").encode_utf16().flat_map(u16::to_le_bytes).collect()),
        ("JSON", |pem| format!("{pem:?}").into()),
        ("folded", |pem| pem.replace('\n', " ").into()),
        ("no line ends", |pem| pem.replace('\n', "").into()),
        ("comments", |pem| format!("# Zürich\nsubject=CN = a\n{pem}").into()),
    ];
    for (name, form) in forms {
        let bundle = [form(&text(&other, "ca.pem")), form(&text(&files, "ca.pem"))].concat();
        let [certificate, key] = ["client.pem", "client.key"].map(|file| form(&text(&files, file)));
        let given = Given::default().ca_certificates(bundle).client_certificate(certificate, key);
        let result = connect(RedisStore::builder(&url).reload_certificates(move || Ok(given.clone()))).await;
        assert!(result.is_ok(), "{name}: {result:?}");
    }

    let bundle = format!("{}# {}", text(&other, "ca.pem"), text(&files, "ca.pem"));
    let error = connect(RedisStore::builder(&url).ca_certificates(bundle)).await.unwrap_err();
    assert!(error.to_string().contains("unknown authority"), "commented out: {error}");
}

#[test]
fn invalid_pem_error_names_the_setting_and_cause_without_leaking_the_private_key() {
    let files = Certificates::new();
    let [certificate, key] = ["client.pem", "client.key"].map(|name| text(&files, name));
    let secret = key.lines().nth(2).unwrap();
    let builder = || RedisStore::builder("rediss://127.0.0.1:1");
    let check = |builder: RedisStoreBuilder, expected: &str| {
        let error = builder.build().unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains(secret), "{expected}: {error}");
    };
    let pair = KeyPair::generate().unwrap();
    let der = CertificateParams::default().self_signed(&pair).unwrap().der().to_vec();
    let cut = |pem: &str| pem.as_bytes()[..pem.len() - 40].to_vec();
    let encoded = "LS0tLS1CRUdJTiBDRVJUSUZJQ0FURS0tLS0tCk1JSGVNSUdSQWhSaC9iYzVDZkpmUlE1U1VORTBXcGpZ\n";
    for (as_certificate, as_key, cause) in [
        (der, pair.serialize_der(), "is binary, such as DER"),
        (Vec::new(), "\u{feff}\n".into(), "is empty"),
        (encoded.into(), encoded.into(), "is base64"),
        ("/run/tls/ca.pem".into(), "tls.key".into(), "has no line -----BEGIN"),
        (cut(&certificate), cut(&key), "is damaged"),
        (pair.public_key_pem().into(), pair.public_key_pem().into(), "contains \"PUBLIC KEY\" instead"),
    ] {
        check(builder().ca_certificates(&*as_certificate), &format!("`ca_certificates` {cause}"));
        let setting = format!("of `client_certificate` {cause}");
        check(builder().client_certificate(as_certificate, &*key), &format!("the certificate {setting}"));
        check(builder().client_certificate(&*certificate, as_key), &format!("the key {setting}"));
    }
    let headers = "KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\n";
    for encrypted in [key.replace("PRIVATE", "ENCRYPTED PRIVATE"), key.replacen("KEY-----\n", headers, 1)] {
        check(
            builder().client_certificate(&*certificate, encrypted),
            "the key of `client_certificate` is encrypted",
        );
    }
    check(builder().client_certificate(&*key, &*certificate), "are swapped");
    let mislabelled = key.replace("PRIVATE KEY", "CERTIFICATE");
    check(
        builder().ca_certificates(certificate + &mislabelled),
        "certificate 2 of `ca_certificates` is damaged",
    );
    check(builder().reload_certificates(|| Err("no /run/ca.crt".into())), "cannot be read: no /run/ca.crt");
}

#[test]
fn unreadable_certificate_in_a_ca_bundle_is_logged_as_ignored() {
    let authority = text(Certificates::shared(), "ca.pem");
    for (second, warnings) in [
        (authority.clone(), 0),
        (authority.replace("CERTIFICATE", "TRUSTED CERTIFICATE"), 1),
        (authority[1..].to_owned(), 1),
    ] {
        let logged = Logged::start();
        RedisStore::builder("rediss://127.0.0.1:1")
            .ca_certificates(authority.clone() + &second)
            .build()
            .unwrap();
        assert_eq!(logged.lines_with("ca_certificates ignored").len(), warnings, "{second}");
    }
}

#[tokio::test]
async fn client_chain_with_the_intermediate_first_fails_with_a_wrong_order_error() {
    let authority = |name: &str| {
        let mut authority = CertificateParams::default();
        authority.distinguished_name.push(DnType::CommonName, name);
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        (authority, KeyPair::generate().unwrap())
    };
    let files = Certificates::new();
    let of_server = files.read("ca.pem");
    let (root, root_key) = authority("root");
    std::fs::write(files.path("ca.pem"), root.self_signed(&root_key).unwrap().pem()).unwrap();
    let (middle, middle_key) = authority("intermediate");
    let intermediate = middle.signed_by(&middle_key, &Issuer::new(root, root_key)).unwrap().pem();
    let key = KeyPair::generate().unwrap();
    let own = CertificateParams::default().signed_by(&key, &Issuer::new(middle, middle_key)).unwrap().pem();

    let (_redis, url) = server(&files, "localhost").await;
    let with_chain = |chain: String| {
        RedisStore::builder(&url).ca_certificates(&*of_server).client_certificate(chain, key.serialize_pem())
    };
    connect(with_chain(format!("{own}{intermediate}"))).await.unwrap();
    let error = connect(with_chain(format!("{intermediate}{own}"))).await.unwrap_err().to_string();
    assert!(error.contains("the chain of `client_certificate` is in the wrong order"), "{error}");
}

#[tokio::test]
async fn tls_server_name_is_trimmed_and_an_invalid_host_name_is_refused() {
    let files = Certificates::new();
    let (_redis, url) = server(&files, "127.0.0.1").await;
    let named = |name| {
        let builder = RedisStore::builder(&url).ca_certificates(files.read("ca.pem")).server_name(name);
        builder.client_certificate(files.read("client.pem"), files.read("client.key"))
    };
    for name in ["localhost\n", " localhost\r\n", "\u{feff}\"localhost\"", "LOCALHOST"] {
        connect(named(name)).await.unwrap();
    }
    for name in ["", "localhost:6380", "rediss://localhost", "local host", "*.example.com"] {
        assert_eq!(named(name).build().unwrap_err().field(), "server_name", "{name}");
    }
}
