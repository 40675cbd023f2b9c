//! Tests the choices that depend on the text of an error. The errors come from the code that
//! produces them in service, so a test fails if rewording a message changes a choice.

use std::error::Error;
use std::{fmt, io};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use redis::{Value, parse_redis_value};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::RedisStore;
use super::connection::open::stage::Stage;
use super::connection::transport::reply_check::is_refused;
use super::diagnosis::advice;
use super::protocol::classify::{refusal, store_error};
use crate::store::{Check, Evidence, LockStore, StoreErrorKind};

/// Pairs of a command name and the fake server's reply. The name `*` matches every command, and
/// `PORT` in a reply is replaced with the server's port (`$PORT`: as a bulk string).
type Replies<'a> = &'a [(&'a str, &'a str)];

/// The fake server closes the connection after this reply, as Redis does in protected mode.
const DENIED: &str = "-DENIED Redis is running in protected mode";

async fn read_length(stream: &mut BufReader<TcpStream>) -> Option<usize> {
    let mut line = String::new();
    stream.read_line(&mut line).await.ok()?;
    line.get(1..)?.trim().parse().ok()
}

async fn read_command(stream: &mut BufReader<TcpStream>) -> Option<Vec<String>> {
    let mut words = Vec::new();
    for _ in 0..read_length(stream).await? {
        let mut word = vec![0; read_length(stream).await? + 2];
        stream.read_exact(&mut word).await.ok()?;
        words.push(String::from_utf8_lossy(&word).trim_end().to_owned());
    }
    Some(words)
}

/// The reply of a server that grants every lock to every client.
fn grant(words: &[String], last_token: &mut String) -> String {
    match words[0].as_str() {
        "SET" => {
            last_token.clone_from(&words[2]);
            "+OK".to_owned()
        }
        "GET" => format!("${}\r\n{last_token}", last_token.len()),
        "EVAL" | "EVALSHA" => match words[3..].split_at(words[2].parse().unwrap()) {
            (_, []) => "-NOSCRIPT No matching script".to_owned(),
            (_, [nonce]) => format!("*2\r\n:{nonce}\r\n:0"),
            ([_, counter], [nonce, ..]) if counter.starts_with("fence:") => {
                format!("*3\r\n:{nonce}\r\n:1\r\n$1\r\n1")
            }
            (_, [nonce, ..]) => format!(":{nonce}"),
        },
        name => format!("-ERR unknown command '{name}'"),
    }
}

async fn serve(stream: TcpStream, replies: Replies<'_>) {
    let port = stream.local_addr().unwrap().port().to_string();
    let (mut stream, mut last_token) = (BufReader::new(stream), String::new());
    while let Some(words) = read_command(&mut stream).await {
        let reply = match replies.iter().find(|(name, _)| *name == "*" || *name == words[0]) {
            Some((_, reply)) => {
                reply.replace("$PORT", &format!("${}\r\n{port}", port.len())).replace("PORT", &port)
            }
            None => grant(&words, &mut last_token),
        };
        if stream.write_all(format!("{reply}\r\n").as_bytes()).await.is_err() || reply == DENIED {
            break;
        }
    }
}

/// Runs `test` with a store for `url`, in which `HOST` is replaced with a fake server's address.
async fn with_store<T>(url: &str, replies: Replies<'_>, test: impl AsyncFnOnce(RedisStore) -> T) -> T {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = url.replace("HOST", &listener.local_addr().unwrap().to_string());
    let mut test = Box::pin(test(RedisStore::new(&url).unwrap()));
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            result = &mut test => return result,
            accepted = listener.accept() => connections.push(serve(accepted.unwrap().0, replies)),
            Some(()) = connections.next() => {}
        }
    }
}

/// Asserts that the diagnosis contains `expected`, and returns the diagnosis.
async fn assert_diagnosis(url: &str, replies: Replies<'_>, expected: &str) -> String {
    let report = with_store(url, replies, async |store| store.diagnose("shop:").await.to_string()).await;
    assert!(report.contains(expected), "{expected:?} is not in:\n{report}");
    report
}

fn error_reply(text: &str) -> Value {
    parse_redis_value(format!("-{text}\r\n").as_bytes()).unwrap()
}

#[tokio::test]
async fn server_at_its_connection_limit_gets_advice_on_maxclients_and_none_on_tls() {
    let replies = [("*", "-ERR max number of clients reached")];
    for url in ["redis://HOST", "redis://:number@HOST"] {
        let report = assert_diagnosis(url, &replies, "maxclients").await;
        assert!(!report.contains("rediss://"), "{report}");
    }
}

#[tokio::test]
async fn diagnosis_blames_the_load_balancer_if_several_connections_acquire_the_same_lock() {
    assert_diagnosis("redis://HOST", &[], "-> Check the load balancer").await;
}

#[tokio::test]
async fn sentinel_url_for_a_plain_server_gets_advice_on_the_scheme() {
    assert_diagnosis("redis+sentinel://HOST/main", &[], "-> Check the scheme: redis+sentinel://").await;
}

#[tokio::test]
async fn diagnosis_of_a_refused_write_gives_advice_specific_to_the_redis_error() {
    for (reply, advice) in [
        ("-MISCONF Redis is configured to save RDB snapshots", "cannot write to its disk"),
        ("-NOREPLICAS Not enough good replicas to write.", "min-replicas-to-write"),
        ("-READONLY You can't write against a read only replica.", "Use the address of the master"),
        ("-NOPERM No permissions to access a key", "permissions that reference/operations.md lists"),
    ] {
        let replies = [("SET", reply), ("EVAL", reply), ("EVALSHA", reply)];
        assert_diagnosis("redis://HOST", &replies, advice).await;
    }
}

#[tokio::test]
async fn replica_that_the_sentinels_report_as_master_gets_advice_on_failover() {
    let master = "*2\r\n$9\r\n127.0.0.1\r\n$PORT";
    let replies = [("SENTINEL", master), ("HELLO", "*2\r\n+role\r\n+replica")];
    assert_diagnosis("redis+sentinel://HOST/main", &replies, "SENTINEL FAILOVER").await;
}

#[tokio::test]
async fn diagnosis_suggests_database_0_if_the_select_command_is_refused() {
    assert_diagnosis("redis://HOST/3", &[("SELECT", "-ERR DB index is out of range")], "database 0").await;
}

#[tokio::test]
async fn diagnosis_does_not_blame_tls_if_the_connection_closes_after_an_error_reply() {
    let report = assert_diagnosis("redis://HOST", &[("*", DENIED)], "protected mode").await;
    assert!(!report.contains("rediss://"), "{report}");
}

#[tokio::test]
async fn cluster_url_for_a_plain_server_gets_advice_on_the_scheme() {
    let replies = [("CLUSTER", "-ERR This instance has cluster support disabled")];
    assert_diagnosis("redis-cluster://HOST", &replies, "redis:// or rediss://").await;
}

#[tokio::test]
async fn cluster_diagnosis_fails_if_the_asking_command_is_forbidden_but_not_if_it_is_unknown() {
    let slots = ("CLUSTER", "*1\r\n*3\r\n:0\r\n:16383\r\n*2\r\n$9\r\n127.0.0.1\r\n:PORT");
    let asking = ("ASKING", "-NOPERM User shop has no permissions to run the 'asking' command");
    assert_diagnosis("redis-cluster://HOST", &[slots, asking], "'asking'").await;
    assert_diagnosis("redis-cluster://HOST", &[slots], "locks           work").await;
}

#[tokio::test]
async fn scan_error_blames_the_acl_if_scan_is_forbidden_and_the_proxy_if_it_is_unknown() {
    for (reply, advice) in [
        ("-NOPERM User shop has no permissions to run the 'scan' command", "administrator"),
        ("-ERR unknown command 'SCAN'", "twemproxy"),
    ] {
        let scan = async |store: RedisStore| store.scan("shop:").await.unwrap_err();
        let error = with_store("redis://HOST", &[("SCAN", reply)], scan).await;
        assert!(error.to_string().contains(advice), "{error}");
    }
}

#[tokio::test]
async fn password_is_redacted_from_auth_errors_except_from_standard_redis_messages() {
    for (reply, expected) in [
        ("-WRONGPASS invalid username-password pair or user is disabled.", "user is disabled"),
        ("-ERR AUTH <password> called without any password configured", "password configured"),
        ("-ERR rejected password", "rejected …"),
    ] {
        assert_diagnosis("redis://:password@HOST", &[("AUTH", reply)], expected).await;
    }
}

/// The error of a login with `password`, which the server answers with `reply`.
async fn login_error(password: &str, reply: &str) -> String {
    let probe = async |store: RedisStore| store.check(Check::new(b"shop:")).await.unwrap_err();
    let error = with_store(&format!("redis://:{password}@HOST"), &[("AUTH", reply)], probe).await;
    format!("{error} {error:?} {:?}", std::error::Error::source(&error))
}

#[tokio::test]
async fn fixed_reply_to_auth_stays_whole_if_the_password_shares_letters_with_it() {
    let rest_of_denied = "because no password is set. Redis accepts only connections from the loopback \
        interface, and needs a change to start accepting connections from the outside.";
    for reply in [
        DENIED,
        &format!("{DENIED} {rest_of_denied}"),
        &format!("-DENIED Running in protected mode {rest_of_denied}"),
        "-WRONGPASS invalid username-password pair",
        "-WRONGPASS invalid username-password pair or user is disabled",
        "-ERR AUTH <password> called without any password configured for admin port. Are you sure your \
         configuration is correct?",
        "-ERR invalid password",
        "-ERR Client sent AUTH, but no password is set",
        "-ERR wrong number of arguments for 'auth' command",
        "-ERR unknown command `AUTH`",
        "-ERR max number of clients + cluster connections reached",
        "-NOAUTH Authentication required.",
    ] {
        let (_code, text) = reply.split_once(' ').unwrap();
        for password in ["redis123", "password", "command-required", "admin-user", "ResponseError", "e"] {
            let error = login_error(password, reply).await;
            assert!(error.contains(text) && !error.contains('…'), "{password}: {error}");
        }
    }
}

#[tokio::test]
async fn reply_to_auth_that_echoes_the_password_is_cut_even_after_a_fixed_text() {
    for text in [
        DENIED,
        "-DENIED",
        "-ERR invalid password",
        "-WRONGPASS invalid username-password pair or user is disabled.",
        "-ERR fatal alert",
    ] {
        for echo in ["'hunter22'", "hunt...", "hunter22, or user is disabled."] {
            let error = login_error("hunter22", &format!("{text} {echo}")).await;
            let last_word = text.rsplit([' ', '-']).next().unwrap();
            assert!(error.contains(last_word) && !error.contains("hunt"), "{error}");
        }
    }
    for reply in [
        "-hunter22 invalid password",
        "-ERR invalid password hunter22, not accepting connections from the outside.",
    ] {
        let error = login_error("hunter22", reply).await;
        assert!(!error.contains("hunt"), "{error}");
    }
}

#[test]
fn evalsha_is_disabled_reply_is_classified_as_a_forbidden_command() {
    assert!(is_refused(&error_reply("ERR EVALSHA is disabled")));
    assert!(!is_refused(&error_reply("ERR upstream failure")));
}

#[test]
fn command_that_a_proxy_could_not_forward_counts_as_not_sent() {
    for (reply, is_unresolved) in
        [("ERR Connection refused", false), ("ERR no upstream host", false), ("upstream failure", true)]
    {
        assert_eq!(refusal(&error_reply(reply)).unwrap().is_unresolved(), is_unresolved, "{reply}");
    }
}

#[test]
fn unreachable_announced_address_is_first_said_to_be_down_at_each_stage() {
    use Stage::{Credentials, Dns, Greeting, PlainGreeting, Socket, Start, Tls};
    for kind in [StoreErrorKind::Connect, StoreErrorKind::Timeout] {
        let error = crate::store::StoreError::new(kind, "no answer");
        let is_down = |stage: Stage, is_announced| {
            let advice = stage.advice(&error, is_announced).unwrap_or_default();
            advice.starts_with("the master may be down or failing over")
        };
        for stage in [Start, Dns, Socket, Tls, PlainGreeting, Greeting] {
            assert!(is_down(stage, true) && !is_down(stage, false), "{stage:?}");
        }
        assert!(!is_down(Credentials, true));
    }
}

/// An error of the operating system under other words than those of this machine's C library.
#[derive(Debug)]
struct Reworded(io::Error);

impl fmt::Display for Reworded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("No file descriptors available")
    }
}

impl Error for Reworded {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        Some(&self.0)
    }
}

#[cfg(unix)]
#[test]
fn lack_of_file_descriptors_is_recognised_by_its_code_and_is_no_outage() {
    use rustix::io::Errno;

    let plain = |code: Errno| io::Error::from_raw_os_error(code.raw_os_error());
    let reworded = |code| io::Error::other(Reworded(plain(code)));
    for (error, is_out_of_files) in [
        (plain(Errno::MFILE), true),
        (plain(Errno::NFILE), true),
        (reworded(Errno::MFILE), true),
        (reworded(Errno::NFILE), true),
        (io::Error::other(plain(Errno::MFILE)), true),
        (plain(Errno::CONNREFUSED), false),
        (reworded(Errno::HOSTUNREACH), false),
        (io::Error::other("Too many open files"), false),
    ] {
        let error = store_error(&error.into()).in_step("connecting");
        assert_eq!(error.kind(), StoreErrorKind::Connect);
        assert_eq!(error.evidence() == Evidence::KeyOnly, is_out_of_files, "{error}");
        assert_eq!(Stage::Dns.advice(&error, false).is_none(), is_out_of_files, "{error}");
        assert_eq!(advice(&error).contains("limit of open files"), is_out_of_files, "{error}");
    }
}

/// The callback needs a file descriptor before the socket does.
#[cfg(unix)]
#[tokio::test]
async fn credentials_callback_without_a_file_descriptor_is_no_outage() {
    use rustix::io::Errno;

    for (code, is_out_of_files) in [(Errno::MFILE, true), (Errno::NOENT, false)] {
        let fail =
            move || async move { Err(Reworded(io::Error::from_raw_os_error(code.raw_os_error())).into()) };
        let store = RedisStore::builder("redis://127.0.0.1:1/").credentials(fail).build().unwrap();
        let error = store.check(Check::new(b"p:")).await.unwrap_err();
        assert_eq!(error.evidence() == Evidence::KeyOnly, is_out_of_files, "{error}");
        assert_eq!(advice(&error).contains("limit of open files"), is_out_of_files, "{error}");
    }
}

#[cfg(any(feature = "tls-rustls-ring", feature = "tls-rustls-aws-lc"))]
#[test]
fn each_kind_of_tls_error_gets_its_own_troubleshooting_advice() {
    use rustls::{AlertDescription, CertificateError, Error, InconsistentKeys, OtherError};

    use super::connection::config::tls::unusable;
    use super::connection::open::stage::Stage;

    let handshake = |error: Error| io::Error::new(io::ErrorKind::InvalidData, error).into();
    // rustls passes these errors on from webpki, and does not export their type.
    let webpki = |name: &str| {
        Error::from(CertificateError::Other(OtherError(std::sync::Arc::new(io::Error::other(name)))))
    };
    let valid_for = |presented| {
        let expected = "redis.test".try_into().unwrap();
        Error::from(CertificateError::NotValidForNameContext { expected, presented })
    };
    for (error, expected) in [
        (handshake(CertificateError::UnknownIssuer.into()), "`ca_certificates`"),
        (handshake(CertificateError::BadSignature.into()), "`ca_certificates`"),
        (handshake(webpki("CaUsedAsEndEntity")), "`ca_certificates`"),
        (unusable(webpki("UnsupportedCertVersion")), "`client_certificate` must be X.509 v3"),
        (unusable(Error::from(InconsistentKeys::KeyMismatch)), "key does not belong"),
        (handshake(webpki("UnsupportedCertVersion")), "subjectAltName"),
        (handshake(valid_for(Vec::new())), "subjectAltName"),
        (handshake(valid_for(vec!["other.test".to_owned()])), "`server_name`"),
        (handshake(Error::AlertReceived(AlertDescription::HandshakeFailure)), "valid `client_certificate`"),
    ] {
        let error = store_error(&error);
        let advice = Stage::Tls.advice(&error, false).unwrap_or_default();
        assert!(advice.contains(expected), "{error}: {advice:?}");
    }
}
