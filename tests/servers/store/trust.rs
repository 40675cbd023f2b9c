//! TLS as providers set it up.

use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};
use test_support::cluster::Cluster;
use test_support::doubles::logged::Logged;
use test_support::redis_server::{RedisServer, free_port};
use test_support::running::Running;
use test_support::tls::{Certificates, trusting};
use tower_redis_lock::RedisStore;
use tower_redis_lock::store::custom::Check;
use tower_redis_lock::store::{LockStore, StoreErrorKind};

/// The nodes are announced by IP address, and their certificate has only the host of the URL.
#[tokio::test]
async fn startup_check_through_one_cluster_node_fails_if_another_master_is_out_of_memory() {
    let cluster = Cluster::start_over(true, 3, &[]).await;
    let url = format!("rediss://localhost:{}", cluster.nodes[0].announced().port());
    let check = async || trusting(&url).build().unwrap().check(Check::new(b"p:")).await;
    check().await.unwrap();
    cluster.nodes[2].config_set("maxmemory", "1").await;
    for _ in 0..8 {
        assert_eq!(check().await.unwrap_err().kind(), StoreErrorKind::OutOfMemory);
    }
}

#[tokio::test]
async fn insecure_url_connects_with_one_warning() {
    let (redis, logged) = (RedisServer::start_over(true, &[]).await, Logged::start());
    RedisStore::new(&format!("rediss://{}/#insecure", redis.announced()))
        .unwrap()
        .check(Check::new(b"p:"))
        .await
        .unwrap();
    assert_eq!(logged.lines_with("#insecure").len(), 1, "{}", logged.text());
    assert_eq!(logged.lines_with("watch"), [""; 0]);
}

#[tokio::test]
async fn tls_handshake_error_names_the_likely_cause() {
    let redis = RedisServer::start_over(true, &[]).await;
    let (plain, tls) = (redis.addr().port(), redis.announced().port());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let web = listener.local_addr().unwrap().port();
    let _web_server = Running::start(async { axum::serve(listener, axum::Router::new()).await });
    for (url, advice) in [
        (format!("redis://localhost:{web}"), "write rediss://; or the port may not be that of Redis"),
        (format!("rediss://localhost:{web}"), "write redis://; or the port may not be that of Redis"),
        (format!("rediss://localhost:{tls}"), "ca_certificates"),
        (format!("redis://localhost:{tls}"), "write rediss://"),
        (format!("rediss://localhost:{plain}"), "write redis://"),
    ] {
        let error = RedisStore::new(&url).unwrap().check(Check::new(b"p:")).await.unwrap_err().to_string();
        assert!(error.contains(advice) && !error.contains("server_name"), "{url}: {error}");
    }
}

/// A certificate as from `openssl req -x509`, and its key.
fn self_signed(name: Option<&str>, until_year: i32) -> (String, String) {
    let mut certificate = CertificateParams::new(Vec::from_iter(name.map(str::to_owned))).unwrap();
    certificate.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    certificate.not_after = date_time_ymd(until_year, 1, 1);
    let key = KeyPair::generate().unwrap();
    (certificate.self_signed(&key).unwrap().pem(), key.serialize_pem())
}

#[tokio::test]
async fn self_signed_certificate_is_trusted_only_if_it_is_given_and_valid() {
    for (name, until_year, is_valid) in [
        (Some("localhost"), 4000, true),
        (None, 4000, true),
        (Some("other.example"), 4000, false),
        (Some("localhost"), 2020, false),
    ] {
        let (files, port, (certificate, key)) =
            (Certificates::new(), free_port(), self_signed(name, until_year));
        std::fs::write(files.path("server.pem"), &certificate).unwrap();
        std::fs::write(files.path("server.key"), key).unwrap();
        let options = files.server_options(port, false);
        let _redis = RedisServer::start_with(&options.iter().map(String::as_str).collect::<Vec<_>>()).await;
        for (given, is_trusted) in [(certificate, is_valid), (self_signed(name, until_year).0, false)] {
            let store =
                RedisStore::builder(&format!("rediss://localhost:{port}")).ca_certificates(given).build();
            let result = store.unwrap().check(Check::new(b"p:")).await;
            let expected = (!is_trusted).then_some(StoreErrorKind::Tls);
            assert_eq!(result.as_ref().err().map(|error| error.kind()), expected, "{name:?}: {result:?}");
        }
    }
}

/// As from `openssl x509 -req` without extensions, before OpenSSL 3.2.
const VERSION_1: &str = "-----BEGIN CERTIFICATE-----
MIHeMIGRAhRh/bc5CfJfRQ5SUNE0WpjYAvFT2DAFBgMrZXAwETEPMA0GA1UEAwwG
Y2xpZW50MCAXDTI2MTIyNjAwNTYyOFoYDzIxMjYxMjAyMDA1NjI4WjARMQ8wDQYD
VQQDDAZjbGllbnQwKjAFBgMrZXADIQB+K6zN/GZ3b3aDdg2DIH7anpsKcrdDwkMz
e087qbgTAjAFBgMrZXADQQCVzgM3LHZi7Ro4gP1MgCcL9f5UyqAwEx5B915SDwgU
prbpZLQ4sd0nFFOSD4t3pkv7RqWjkhLJXPhrZ2B7v1EO
-----END CERTIFICATE-----";

#[tokio::test]
async fn tls_error_says_whether_the_server_or_the_client_certificate_is_invalid() {
    let (files, port) = (Certificates::new(), free_port());
    // The certificate of the client has a Common Name, and no other name.
    let options = files.server_options(port, false);
    let options: Vec<_> = options.iter().map(|option| option.replace("/server.", "/client.")).collect();
    let _redis = RedisServer::start_with(&options.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let builder =
        || RedisStore::builder(&format!("rediss://localhost:{port}")).ca_certificates(files.read("ca.pem"));
    let with_client = |pem: Vec<u8>| builder().client_certificate(pem, files.read("client.key"));
    for (builder, advice) in [
        (builder(), "the server needs an X.509 v3 certificate with a subjectAltName"),
        (with_client(VERSION_1.into()), "the `client_certificate` must be X.509 v3"),
        (with_client(files.read("expired.pem")), "the key does not belong to the `client_certificate`"),
    ] {
        let error = builder.build().unwrap().check(Check::new(b"p:")).await.unwrap_err().to_string();
        assert!(error.contains(advice), "{error}");
    }
}
