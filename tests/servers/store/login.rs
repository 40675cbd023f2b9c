//! Connections that a server refuses, and how they log in.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use redis::IntoConnectionInfo;
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::eventually::{ms, secs};
use test_support::front::{Verdict, front};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::twemproxy::Twemproxy;
use tower_redis_lock::RedisStore;
use tower_redis_lock::bb8_redis::{RedisConnectionManager, bb8};
use tower_redis_lock::store::custom::{Acquire, Attempt, ChangeSink, Owned, Unanswered};
use tower_redis_lock::store::{LockStore, OwnerToken, StoreErrorKind};

use super::{LIMIT, lock_once};

#[tokio::test]
async fn error_of_a_refused_connection_names_the_cause() {
    let redis = RedisServer::start().await;
    let mut admin = redis.connection().await;
    let check = async |url: &str, kind, text: &str| {
        let error = lock_once(&RedisStore::new(url).unwrap(), &key("k")).await.unwrap_err();
        assert_eq!(error.kind(), kind, "{url}: {error}");
        assert!(error.to_string().contains(text), "{url}: {error}");
    };
    let addr = redis.addr();
    check(&format!("redis://:secret@{addr}/"), StoreErrorKind::Auth, "without any password").await;
    check(&format!("redis://unknown:secret@{addr}/"), StoreErrorKind::Auth, "WRONGPASS").await;
    check(&format!("redis://{addr}/99"), StoreErrorKind::Server, "DB index").await;
    let () = redis::cmd("CONFIG").arg(&["SET", "maxclients", "1"]).query_async(&mut admin).await.unwrap();
    for _ in 0..20 {
        check(&redis.url(), StoreErrorKind::Connect, "max number of clients").await;
    }
    check(&format!("redis://:secret@{addr}/"), StoreErrorKind::Connect, "max number of clients").await;
    let () = redis::cmd("CONFIG")
        .arg(&["SET", "maxclients", "100", "requirepass", "secret"])
        .query_async(&mut admin)
        .await
        .unwrap();
    check(&redis.url(), StoreErrorKind::Auth, "NOAUTH").await;
    check(&format!("redis://:wrong@{addr}/"), StoreErrorKind::Auth, "WRONGPASS").await;
    lock_once(&RedisStore::new(&format!("redis://:secret@{addr}/")).unwrap(), &key("k")).await.unwrap();
}

/// A message that is cut where it matches the password hides the cause, and reveals that match.
#[tokio::test]
async fn error_of_a_login_is_the_same_if_the_password_shares_letters_with_it() {
    let open = RedisServer::start().await;
    let with_password = RedisServer::start_with(&["--requirepass", "secret"]).await;
    let without_auth = RedisServer::start_with(&["--rename-command", "AUTH", ""]).await;
    let twemproxy = Twemproxy::start(true).await;
    let twemproxy_with_password = Twemproxy::start_with("  redis_auth: secret\n").await;
    for (url, length, cause) in [
        (open.url(), 0, "without any password configured"),
        (with_password.url(), 0, "WRONGPASS"),
        (with_password.url(), 17_000, "unauthenticated bulk length"),
        (without_auth.url(), 0, "unknown command"),
        (twemproxy.url.clone(), 0, "no password is set"),
        (twemproxy_with_password.url.clone(), 0, "invalid password"),
        (front(&open, |_, _| Verdict::Close), 0, "Redis has closed the connection"),
    ] {
        let error_with = async |password: &str| {
            let url = url.replace("//", &format!("//:{password:7<length$}@"));
            lock_once(&RedisStore::new(&url).unwrap(), &key("k")).await.unwrap_err().to_string()
        };
        let expected = error_with("777777").await;
        assert!(expected.contains(cause), "{expected}");
        for password in ["redis123", "password", "default", "command", "Protocol"] {
            assert_eq!(error_with(password).await, expected, "{password}");
        }
    }
}

/// The texts are from the documentation of ElastiCache and Memorystore.
#[tokio::test]
async fn error_of_a_provider_is_complete_but_an_echo_of_the_token_is_cut() {
    const TOKEN: &str = "cache/?Action=connect&X-Amz-Credential=AKIA&user=backend-service";
    let redis = RedisServer::start().await;
    let error_after = async |reply: String| {
        let url = front(&redis, move |_, _| Verdict::Refuse(reply.clone()));
        let store = RedisStore::builder(&url).credentials(async || Ok(("app".to_owned(), TOKEN.to_owned())));
        lock_once(&store.build().unwrap(), &key("k")).await.unwrap_err().to_string()
    };
    for text in [
        "IAM Authentication service is not available.",
        "Exceeded limit of IAM Authentication requests",
        "service is not available",
        "(ERR_IAM_EXHAUSTED) Memorystore IAM authentication backend quota exceeded.",
        "(ERR_IAM_OTHER) Memorystore IAM authentication backend error.",
    ] {
        let error = error_after(format!("ERR {text}")).await;
        assert!(error.ends_with(text), "{error}");
        let error = error_after(format!("ERR {text} {TOKEN}")).await;
        assert!(error.ends_with(&format!("{text} …")), "{error}");
    }
}

const HELLO_IS_OFF: &str = "closes connections after HELLO";

/// Opens two connections, one after the other, through a front that refuses the logins with these
/// numbers, counted from 0. Returns how many times the second one sent `HELLO`.
async fn hellos_of_a_reconnect(refused_logins: &'static [usize], on_hello: Verdict) -> usize {
    let redis = RedisServer::start().await;
    let hellos = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&hellos);
    let url = front(&redis, move |words, connection| match words[0] {
        "AUTH" if refused_logins.contains(&connection) => {
            Verdict::Refuse("ERR service is not available".to_owned())
        }
        "HELLO" => {
            counted.fetch_add(1, Ordering::SeqCst);
            on_hello.clone()
        }
        _ => Verdict::Pass,
    });
    let store = RedisStore::new(&url.replace("//", "//default:777777@")).unwrap();
    // The question about the server's settings would add a login.
    let store = store.allow_eviction().allow_writable_replica();
    lock_once(&store, &key("first")).await.unwrap();
    let before = hellos.load(Ordering::SeqCst);
    let _killed: u32 = redis.command(&["CLIENT", "KILL", "TYPE", "normal"]).await;
    lock_once(&store, &key("second")).await.unwrap();
    hellos.load(Ordering::SeqCst) - before
}

#[tokio::test]
async fn hello_stays_on_if_auth_fails_then_succeeds_and_then_fails_again() {
    let logged = Logged::start();
    assert_ne!(hellos_of_a_reconnect(&[0, 2], Verdict::Pass).await, 0);
    assert_eq!(logged.lines_with(HELLO_IS_OFF), [""; 0]);
}

#[tokio::test]
async fn hello_is_turned_off_if_a_proxy_accepts_the_login_and_closes_after_hello() {
    let logged = Logged::start();
    assert_eq!(hellos_of_a_reconnect(&[], Verdict::Close).await, 0);
    assert_eq!(logged.lines_with(HELLO_IS_OFF).len(), 1);
}

#[tokio::test]
async fn proxy_that_closes_after_hello_is_recognised_at_the_reconnect_if_a_login_failed_at_first() {
    for refused_logins in [&[0], &[2]] {
        let logged = Logged::start();
        assert_ne!(hellos_of_a_reconnect(refused_logins, Verdict::Close).await, 0);
        assert_eq!(logged.lines_with(HELLO_IS_OFF).len(), 1);
    }
}

/// The `redis` crate sends the password. Behind a proxy, the refusal arrives as the reply.
#[tokio::test]
async fn maxclients_refusal_is_a_connect_error_not_an_auth_error() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let info = format!("redis://:secret@{}/", proxy.addr()).into_connection_info().unwrap();
    let settings = info.redis_settings().clone().set_skip_set_lib_name();
    let manager = RedisConnectionManager::new(info.set_redis_settings(settings)).unwrap();
    let store = RedisStore::from_pool(bb8::Pool::builder().build_unchecked(manager));
    let mut admin = redis.connection().await;
    let () = redis::cmd("CONFIG").arg(&["SET", "maxclients", "1"]).query_async(&mut admin).await.unwrap();
    proxy.delay_replies(ms(50)); // until the password was sent
    let error = lock_once(&store, &key("k")).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Connect, "{error}");
    assert!(error.to_string().contains("max number of clients"), "{error}");
}

#[tokio::test]
async fn credentials_with_an_empty_username_log_in_as_default_instead_of_the_user_in_the_url() {
    let redis = RedisServer::start_with(&["--requirepass", "secret"]).await;
    let url = format!("redis://app:other@{}/", redis.addr());
    let credentials = || async { Ok((String::new(), "secret".to_owned())) };
    let store = RedisStore::builder(&url).credentials(credentials).build().unwrap();
    lock_once(&store, &key("k")).await.unwrap();
}

#[tokio::test]
async fn unix_socket_is_used_with_the_credentials_and_database_of_its_url() {
    let path = std::env::temp_dir().join(format!("tower-redis-lock-{}.sock", fastrand::u64(..)));
    let socket = path.to_str().unwrap();
    let redis = RedisServer::start_with(&["--unixsocket", socket]).await;
    let () = redis.command(&["ACL", "SETUSER", "app", "on", ">secret", "~*", "&*", "+@all"]).await;
    let store = RedisStore::new(&format!("unix://{socket}?user=app&pass=secret&db=3")).unwrap();
    let (key, token, unanswered) = (key("k"), OwnerToken::random(), Unanswered::new());
    let attempt = Attempt::new(&key, &token, secs(10), LIMIT, &unanswered);
    assert_eq!(store.acquire(attempt).await.unwrap(), Acquire::Acquired);
    let list: String = redis.command(&["CLIENT", "LIST", "TYPE", "normal"]).await;
    assert!(list.lines().any(|line| line.contains("user=app") && line.contains(" db=3 ")), "{list}");
    let store = RedisStore::new(&format!("unix://{socket}?user=app&pass=wrong")).unwrap();
    assert_eq!(lock_once(&store, &key).await.unwrap_err().kind(), StoreErrorKind::Auth);
}

#[tokio::test]
async fn password_in_a_unix_url_works_if_encoded_as_the_guide_says() {
    let path = std::env::temp_dir().join(format!("tower-redis-lock-{}.sock", fastrand::u64(..)));
    let socket = path.to_str().unwrap();
    let redis = RedisServer::start_with(&["--unixsocket", socket]).await;
    let () = redis.command(&["ACL", "SETUSER", "app", "on", ">a/?#%+&=@:b", "~*", "+@all"]).await;
    let store = RedisStore::new(&format!("unix://{socket}?user=app&pass=a%2F%3F%23%25%2B%26=@:b")).unwrap();
    lock_once(&store, &key("k")).await.unwrap();
}

/// After a failover, it can be the old master, whose replicas follow its successor.
#[tokio::test]
async fn lock_commands_fail_with_no_replicas_if_redis_has_too_few_replicas() {
    let server = RedisServer::start().await;
    let store = RedisStore::new(&server.url()).unwrap();
    let watch = store.open_watch(ChangeSink::new(drop)).await.unwrap().unwrap();
    let () = server.command(&["SET", "k", "rival"]).await;
    server.config_set("min-replicas-to-write", "1").await;
    let (key, token, unanswered) = (key("k"), OwnerToken::random(), Unanswered::new());
    let (first, owned) =
        (Attempt::new(&key, &token, secs(60), LIMIT, &unanswered), Owned::new(&key, &token, LIMIT));
    let errors = [
        store.acquire(first).await.unwrap_err(),
        store.acquire(first.next()).await.unwrap_err(),
        store.acquire_place(first).await.unwrap_err(),
        watch.look(owned).await.unwrap_err(),
        store.renew(owned, secs(60)).await.unwrap_err(),
        store.release(owned).await.unwrap_err(),
    ];
    assert_eq!(errors.map(|error| error.kind()), [StoreErrorKind::NoReplicas; 6]);
}

#[tokio::test]
async fn connection_uses_resp2_by_default_and_resp3_if_the_url_asks_for_it() {
    for tls in [false, true] {
        for (option, expected) in [("", "resp=2"), ("?protocol=resp3", "resp=3")] {
            let redis = RedisServer::start_over(tls, &[]).await;
            let url = format!(
                "redis{}://localhost:{}/{option}",
                if tls { "s" } else { "" },
                redis.announced().port()
            );
            let store = test_support::tls::trusting(&url).build().unwrap();
            lock_once(&store, &key("k")).await.unwrap();
            let list: String = redis.command(&["CLIENT", "LIST"]).await;
            assert!(
                list.lines().any(|line| !line.contains("cmd=client") && line.contains(expected)),
                "{list}"
            );
        }
    }
}
