//! Certificates and credentials, on real servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use test_support::doubles::key;
use test_support::eventually::{eventually, ms, secs};
use test_support::redis_server::{RedisServer, free_port};
use test_support::running::{Running, ends};
use test_support::sentinels::Sentinel;
use test_support::tls::Certificates;
use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;
use tower_redis_lock::bb8_redis::redis::{Client, TlsCertificates};
use tower_redis_lock::store::custom::Check;
use tower_redis_lock::store::{LockStore, StoreErrorKind};
use tower_redis_lock::{LockSettings, Locker, RedisStore, store};

async fn make_store() -> (RedisStore, RedisServer) {
    let (certificates, port) = (Certificates::new(), free_port());
    let options = certificates.server_options(port, false);
    let options: Vec<_> = options.iter().map(String::as_str).collect();
    let redis = RedisServer::start_with(&options).await;
    // With `--all-features`, rustls has two providers, and the `redis` crate cannot choose one.
    #[cfg(feature = "tls-rustls-aws-lc")]
    let _installed_already = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let trust = TlsCertificates { client_tls: None, root_cert: Some(certificates.read("ca.pem")) };
    let client = Client::build_with_tls(format!("rediss://localhost:{port}/"), trust).unwrap();
    (RedisStore::from_client(&client), redis)
}

tower_redis_lock::store_contract!(make_store);

/// The certificate of the server is for `localhost`, and the server requires a client certificate.
#[tokio::test]
async fn tls_connection_uses_the_certificates_and_server_name_set_on_the_builder() {
    let (certificates, port) = (Certificates::new(), free_port());
    let options = certificates.server_options(port, true);
    let options: Vec<_> = options.iter().map(String::as_str).collect();
    let _redis = RedisServer::start_with(&options).await;
    let builder = || {
        RedisStore::builder(&format!("rediss://127.0.0.1:{port}/"))
            .ca_certificates(certificates.read("ca.pem"))
    };
    let identified =
        || builder().client_certificate(certificates.read("client.pem"), certificates.read("client.key"));
    identified().server_name("localhost").build().unwrap().check(Check::new(b"")).await.unwrap();

    let error = identified().build().unwrap().check(Check::new(b"")).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Tls, "another name: {error}");
    let error = builder().server_name("localhost").build().unwrap().check(Check::new(b"")).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Tls, "no client certificate: {error}");
    let expired =
        builder().client_certificate(certificates.read("expired.pem"), certificates.read("expired.key"));
    let error = expired.server_name("localhost").build().unwrap().check(Check::new(b"")).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Tls, "expired client certificate: {error}");
    let error = builder().client_certificate("no", "PEM").build().unwrap_err();
    assert_eq!(error.field(), "Redis certificates");
}

/// As a server that restarts, or a load balancer without a server.
#[tokio::test]
async fn connection_closed_during_the_tls_handshake_is_not_reported_as_a_certificate_error() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("rediss://{}/", listener.local_addr().unwrap());
    let _server = Running::start(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let _greeting = stream.read(&mut [0; 4096]).await;
        }
    });
    let error = RedisStore::new(&url).unwrap().check(Check::new(b"")).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Connect, "{error}");
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn open_connection_is_used_after_a_pause_although_certificates_for_new_ones_are_invalid() {
    let (certificates, port) = (Certificates::new(), free_port());
    let options = certificates.server_options(port, false);
    let options: Vec<_> = options.iter().map(String::as_str).collect();
    let mut redis = RedisServer::start_with(&options).await;
    let (authority, is_valid) = (certificates.read("ca.pem"), Arc::new(AtomicBool::new(true)));
    let read = {
        let is_valid = Arc::clone(&is_valid);
        move || match is_valid.load(Ordering::SeqCst) {
            true => Ok(store::Certificates::default().ca_certificates(authority.clone())),
            false => Err("no certificates".into()),
        }
    };
    let store = RedisStore::builder(&format!("rediss://localhost:{port}/")).reload_certificates(read);
    let settings = LockSettings::builder().command_timeout(secs(1)).max_wait(ms(0)).build().unwrap();
    let locker = Locker::builder(store.build().unwrap(), "").settings(settings).build().unwrap();
    locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.unwrap();

    is_valid.store(false, Ordering::SeqCst);
    redis.pause().await;
    assert!(locker.acquire_unsupervised(&key("late")).await.is_err());
    redis.resume();
    tokio::time::sleep(ms(1500)).await; // the runbook promises recovery within a second
    locker.acquire_unsupervised(&key("k")).await.unwrap().release().await.unwrap();
}

/// The only node of a cluster does not know its own host.
#[tokio::test]
async fn cluster_nodes_are_discovered_over_tls() {
    let (certificates, port) = (Certificates::new(), free_port());
    let mut options = certificates.server_options(port, false);
    options.extend(["--cluster-enabled", "yes", "--tls-cluster", "yes"].map(str::to_owned));
    let options: Vec<_> = options.iter().map(String::as_str).collect();
    let redis = RedisServer::start_with(&options).await;
    let () = redis.command(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]).await;
    let builder = RedisStore::builder(&format!("rediss-cluster://127.0.0.1:{port}"));
    let store =
        builder.ca_certificates(certificates.read("ca.pem")).server_name("localhost").build().unwrap();
    eventually("the cluster to be up", secs(60), async || store.check(Check::new(b"")).await.is_ok()).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn credentials_closure_is_called_for_each_connection() {
    let redis = RedisServer::start().await;
    let asked = Arc::new(AtomicUsize::new(0));
    let get = {
        let asked = Arc::clone(&asked);
        move || {
            let number = asked.fetch_add(1, Ordering::SeqCst);
            async move { Ok(("app".to_owned(), format!("token{number}"))) }
        }
    };
    let store = RedisStore::builder(&redis.url()).credentials(get).build().unwrap();
    // Reading the server's settings would take one more connection.
    let store = store.allow_eviction().allow_writable_replica();
    for number in 0..3 {
        let token = format!(">token{number}");
        let () = redis.command(&["ACL", "SETUSER", "app", "reset", "on", &token, "~*", "&*", "+@all"]).await;
        let _killed: i64 = redis.command(&["CLIENT", "KILL", "USER", "app"]).await;
        super::lock_once(&store, &key("k")).await.unwrap();
    }
    assert_eq!(asked.load(Ordering::SeqCst), 3);
}

#[tokio::test]
async fn master_is_found_by_a_sentinel_over_tls() {
    let certificates = Certificates::new();
    let (port, sentinel_port) = (free_port(), free_port());
    let options = certificates.server_options(port, true);
    let options: Vec<_> = options.iter().map(String::as_str).collect();
    let _redis = RedisServer::start_with(&options).await;
    let lines = certificates.server_options(sentinel_port, true);
    let lines: Vec<_> = lines.chunks(2).map(|option| option.join(" ").replacen("--", "", 1)).collect();
    let lines: Vec<_> = lines.iter().map(String::as_str).collect();
    let _sentinel = Sentinel::start(([127, 0, 0, 1], port).into(), &lines).await;
    let builder = || {
        RedisStore::builder(&format!("rediss+sentinel://localhost:{sentinel_port}/m"))
            .ca_certificates(certificates.read("ca.pem"))
            .client_certificate(certificates.read("client.pem"), certificates.read("client.key"))
    };
    builder().server_name("localhost").build().unwrap().check(Check::new(b"")).await.unwrap();

    builder().build().unwrap().check(Check::new(b"")).await.unwrap();
    let renamed = builder().server_name("other.example");
    let error = renamed.build().unwrap().check(Check::new(b"")).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Tls, "{error}");
    let text = error.to_string();
    for word in ["other.example", "localhost", "server_name"] {
        assert!(text.contains(word), "{text}");
    }
}

/// The password is replaced, and all connections are closed, up to five times a second.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn no_request_fails_and_no_lock_is_lost_while_passwords_are_replaced() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["ACL", "SETUSER", "app", "on", ">0", "~*", "&*", "+@all"]).await;
    let current = Arc::new(AtomicUsize::new(0));
    let get = {
        let current = Arc::clone(&current);
        move || {
            let password = current.load(Ordering::SeqCst).to_string();
            async move { Ok(("app".to_owned(), password)) }
        }
    };
    let store = RedisStore::builder(&redis.url()).credentials(get).build().unwrap();
    let settings =
        LockSettings::builder().ttl(secs(6)).command_timeout(secs(2)).max_wait(secs(30)).build().unwrap();
    let locker = Locker::builder(store, "").settings(settings).build().unwrap();
    let held = locker.acquire_unsupervised(&key("held")).await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let turns = Arc::new([const { AtomicUsize::new(0) }; 8]);
    let clients: Vec<_> = (0..8)
        .map(|number| {
            let (locker, key, stop) = (locker.clone(), key(&format!("k{number}")), Arc::clone(&stop));
            let turns = Arc::clone(&turns);
            Running::start(async move {
                while !stop.load(Ordering::Relaxed) {
                    locker.acquire_unsupervised(&key).await.unwrap().release().await.unwrap();
                    turns[number].fetch_add(1, Ordering::SeqCst);
                    tokio::time::sleep(ms(1)).await;
                }
            })
        })
        .collect();
    for number in 1..=25 {
        let (new, old) = (format!(">{number}"), format!("<{}", number - 1));
        let () = redis.command(&["ACL", "SETUSER", "app", &new]).await;
        current.store(number, Ordering::SeqCst);
        let () = redis.command(&["ACL", "SETUSER", "app", &old]).await;
        let _killed: i64 = redis.command(&["CLIENT", "KILL", "USER", "app"]).await;
        // A release that loses its new connection too rightly fails. So each client has to complete
        // a whole turn before the connections are closed again, however busy the machine is.
        for turns in turns.iter() {
            turns.store(0, Ordering::SeqCst);
        }
        tokio::time::sleep(ms(200)).await;
        eventually("a turn of each client", secs(30), async || {
            turns.iter().all(|turns| turns.load(Ordering::SeqCst) >= 2)
        })
        .await;
    }
    stop.store(true, Ordering::Relaxed);
    ends(clients).await;
    assert!(held.held().is_held());
    held.release().await.unwrap();
}

#[tokio::test]
async fn credentials_are_asked_for_again_if_the_server_refuses_them() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["ACL", "SETUSER", "app", "on", ">2", "~*", "&*", "+@all"]).await;
    let asked = AtomicUsize::new(0);
    let get = move || {
        let password = (asked.fetch_add(1, Ordering::SeqCst) + 1).min(2).to_string();
        async move { Ok(("app".to_owned(), password)) }
    };
    let store = RedisStore::builder(&redis.url()).credentials(get).build().unwrap();
    store.check(Check::new(b"")).await.unwrap();
}
