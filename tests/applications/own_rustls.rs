//! An application that has rustls itself. It runs with each provider, in a process of its own.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use rustls::NamedGroup::{self, X25519, X25519MLKEM768, secp256r1, secp384r1};
use rustls::crypto::CryptoProvider;
use rustls::server::Acceptor;
use tower_redis_lock::store::Certificates;
use tower_redis_lock::{Locker, RedisStore, StoreErrorKind};

/// `port` belongs to a Redis with TLS, and `authority` is the path of its CA's certificate.
pub(crate) async fn run(mut provider: CryptoProvider, port: u16, authority: String) {
    let url = format!("rediss://localhost:{port}/");
    let error = locker(RedisStore::new(&url).unwrap()).check().await.unwrap_err();
    let text = error.to_string();
    assert_eq!(error.kind(), StoreErrorKind::Tls, "{text}");
    assert!(text.contains("UnknownIssuer") && text.contains("`ca_certificates`"), "{text}");
    let has_no_roots = std::env::var("SSL_CERT_FILE").is_ok_and(|file| file == "/dev/null");
    assert_eq!(text.contains("the package `ca-certificates`"), has_no_roots, "{text}");

    let read = move || Ok(Certificates::default().ca_certificates(std::fs::read(&authority)?));
    let trusting = RedisStore::builder(&url).reload_certificates(read).build().unwrap();
    for store in [trusting, RedisStore::new(&format!("{url}#insecure")).unwrap()] {
        locker(store).check().await.unwrap();
    }

    let has_post_quantum = provider.kx_groups[0].name() == X25519MLKEM768;
    let expected = &[X25519MLKEM768, X25519, secp256r1, secp384r1][usize::from(!has_post_quantum)..];
    let Groups { offered, chosen } = groups_of_a_handshake(port).await;
    assert_eq!(offered, expected);
    // OpenSSL has the post-quantum group since 3.5.
    assert!([X25519, X25519MLKEM768].contains(&chosen), "{chosen:?}");

    provider.kx_groups.retain(|group| [X25519, secp384r1].contains(&group.name()));
    provider.kx_groups.sort_by_key(|group| group.name() == X25519);
    provider.install_default().expect("the store installs no provider");
    let Groups { offered, chosen } = groups_of_a_handshake(port).await;
    assert_eq!((offered, chosen), (vec![X25519, secp384r1], X25519));
}

fn locker(store: RedisStore) -> Locker {
    Locker::new(store, "shop:").unwrap()
}

/// The groups for the key exchange that the store offers, and the one that Redis chooses.
struct Groups {
    offered: Vec<NamedGroup>,
    chosen: NamedGroup,
}

async fn groups_of_a_handshake(redis: u16) -> Groups {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("rediss://{}/#insecure", listener.local_addr().unwrap());
    // On a slow machine, the store can close a connection before it has sent anything.
    let relay = std::thread::spawn(move || {
        listener.incoming().find_map(|client| read_hellos(client.unwrap(), redis).ok()).unwrap()
    });
    let began = Instant::now();
    while !relay.is_finished() {
        assert!(began.elapsed() < Duration::from_secs(60), "no handshake");
        locker(RedisStore::new(&url).unwrap()).check().await.expect_err("the relay does not answer");
    }
    relay.join().unwrap()
}

/// Passes the client's first message to Redis, and reads that message and the answer.
fn read_hellos(mut client: TcpStream, redis: u16) -> io::Result<Groups> {
    let client_hello = read_record(&mut client)?;
    let mut acceptor = Acceptor::default();
    acceptor.read_tls(&mut &*client_hello)?;
    let Ok(Some(accepted)) = acceptor.accept() else { panic!("no ClientHello") };
    let offered = accepted.client_hello().named_groups().unwrap().to_vec();

    let mut redis = TcpStream::connect(("127.0.0.1", redis))?;
    redis.write_all(&client_hello)?;
    let server_hello = read_record(&mut redis)?;
    let number_at = |at: usize| u16::from_be_bytes([server_hello[at], server_hello[at + 1]]);
    // RFC 8446, 4.1.3: the extensions follow the fixed fields. Each has a type, a length and data.
    const KEY_SHARE: u16 = 51;
    let mut at = 81;
    while number_at(at) != KEY_SHARE {
        at += 4 + usize::from(number_at(at + 2));
    }
    assert!(number_at(at + 2) > 2, "Redis asks for another key share, which costs a round trip");
    Ok(Groups { offered, chosen: number_at(at + 4).into() })
}

fn read_record(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut record = vec![0; 5];
    stream.read_exact(&mut record)?;
    record.resize(5 + usize::from(u16::from_be_bytes([record[3], record[4]])), 0);
    stream.read_exact(&mut record[5..])?;
    Ok(record)
}
