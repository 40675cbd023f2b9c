//! Replies that do not belong to their commands.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use test_support::doubles::key;
use test_support::eventually::{ms, secs, within};
use test_support::guards::Guards;
use test_support::lockers::redis_locker;
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::rounds::check_in_one_of_four_rounds;
use test_support::running::{Running, ends};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::time::sleep;
use tower_redis_lock::store::custom::{Acquire, Attempt, Owned, Renewal, Unanswered};
use tower_redis_lock::store::{LockStore, OwnerToken, Release, StoreErrorKind};
use tower_redis_lock::{AcquireError, LockKey, LockSettings, RedisStore};

/// For commands that get their reply, also on a busy machine.
const LIMIT: Duration = Duration::from_secs(5);
/// For commands that wait until their limit.
const SHORT_LIMIT: Duration = Duration::from_millis(500);

/// Sixteen tasks compete for four keys until there were `grants` grants, while replies are lost and duplicated. Returns how
/// often two tasks held one key.
async fn overlaps_of(grants: usize, proxy: &Proxy) -> usize {
    let store = RedisStore::new(&proxy.url()).unwrap();
    let holders: Arc<[AtomicUsize; 4]> = Arc::default();
    let granted = Arc::new(AtomicUsize::new(0));
    let compete = || {
        let (store, holders, granted) = (store.clone(), Arc::clone(&holders), Arc::clone(&granted));
        async move {
            let mut overlaps = 0;
            while granted.load(Ordering::SeqCst) < grants {
                let index = fastrand::usize(..4);
                let (key, token) = (key(&format!("k{index}")), OwnerToken::random());
                let unanswered = Unanswered::new();
                let attempt = Attempt::new(&key, &token, secs(60), SHORT_LIMIT, &unanswered);
                if let Ok(Acquire::Acquired) = store.acquire(attempt).await {
                    granted.fetch_add(1, Ordering::SeqCst);
                    overlaps += usize::from(holders[index].fetch_add(1, Ordering::SeqCst) > 0);
                    sleep(ms(1)).await;
                    holders[index].fetch_sub(1, Ordering::SeqCst);
                }
                let owned = Owned::new(&key, &token, SHORT_LIMIT);
                let _in_order = store.clean_up(owned, &unanswered).await;
                while store.release(owned).await.is_err() {}
            }
            overlaps
        }
    };
    let tasks = (0..16).map(|_| Running::start(compete())).collect();
    let damage = async {
        let mut last = 0;
        loop {
            sleep(ms(20)).await;
            // Once for each grant at most. Otherwise, there would be none on a busy machine.
            let now = granted.load(Ordering::SeqCst);
            if std::mem::replace(&mut last, now) != now {
                // 0 loses the reply.
                proxy.repeat_reply(fastrand::usize(..4));
            }
        }
    };
    tokio::select! {
        overlaps = ends(tasks) => overlaps.into_iter().sum(),
        () = damage => unreachable!("it does not end"),
    }
}

#[tokio::test]
async fn lost_or_duplicated_replies_never_cause_two_holders() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    assert_eq!(within("300 grants", secs(300), overlaps_of(300, &proxy)).await, 0);
}

/// A server that sends `reply` to every command after the handshake.
async fn answering(reply: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut bytes = [0; 4096];
                while let Ok(read @ 1..) = stream.read(&mut bytes).await {
                    let text = String::from_utf8_lossy(&bytes[..read]).into_owned();
                    let commands = text.matches('*').count();
                    let reply = if text.contains("HELLO") { "+OK\r\n" } else { reply };
                    if stream.write_all(reply.repeat(commands).as_bytes()).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    format!("redis://{addr}/")
}

#[tokio::test]
async fn any_unexpected_reply_is_a_protocol_error_and_never_a_grant() {
    let (key, token): (LockKey, _) = (key("k"), OwnerToken::random());
    for reply in
        ["+OK\r\n", ":0\r\n", ":1\r\n", "+QUEUED\r\n", "*0\r\n", "*1\r\n:1\r\n", "$1\r\n1\r\n", "$-1\r\n"]
    {
        let store = RedisStore::new(&answering(reply).await).unwrap();
        let unanswered = Unanswered::new();
        let attempt = Attempt::new(&key, &token, secs(1), LIMIT, &unanswered);
        let owned = Owned::new(&key, &token, LIMIT);
        let errors = [
            store.acquire(attempt).await.unwrap_err(),
            store.acquire(attempt.next()).await.unwrap_err(),
            store.acquire_place(attempt).await.unwrap_err(),
            store.renew(owned, secs(1)).await.map(|_: Renewal| ()).unwrap_err(),
            store.release(owned).await.map(|_: Release| ()).unwrap_err(),
            store.hand_over(owned, &token, secs(1)).await.unwrap_err(),
            store.fence(owned).await.unwrap_err(),
            store.holder(&key, LIMIT).await.unwrap_err(),
        ];
        for (operation, error) in errors.iter().enumerate() {
            assert_eq!(error.kind(), StoreErrorKind::Protocol, "{reply:?} to operation {operation}: {error}");
        }
        assert_eq!(store.reconnects(), 7, "each unexpected reply costs the connection");
    }
}

/// A server that restarts: it executes the second command of its first connection, and closes the connection without
/// an answer. It refuses all other commands.
async fn restarting() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut closes = true;
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut bytes = [0; 4096];
            let mut answered = 0;
            while let Ok(read @ 1..) = stream.read(&mut bytes).await {
                let text = String::from_utf8_lossy(&bytes[..read]).into_owned();
                let reply = if text.contains("HELLO") { "+OK\r\n" } else { "-BUSY script\r\n" };
                answered += usize::from(!text.contains("HELLO"));
                if closes && answered == 2 {
                    break;
                }
                stream.write_all(reply.repeat(text.matches('*').count()).as_bytes()).await.unwrap();
            }
            closes = false;
        }
    });
    format!("redis://{addr}/")
}

#[tokio::test]
async fn busy_error_on_the_retry_of_an_unanswered_command_reports_an_unknown_outcome() {
    let (key, token) = (key("k"), OwnerToken::random());
    let (unanswered, owned) = (Unanswered::new(), Owned::new(&key, &token, LIMIT));
    let attempt = Attempt::new(&key, &token, secs(1), LIMIT, &unanswered);
    for operation in 0..3 {
        let store = RedisStore::new(&restarting().await).unwrap();
        let send = async || match operation {
            0 => store.acquire(attempt).await.map(drop),
            1 => store.hand_over(owned, &token, secs(1)).await.map(drop),
            _ => store.release(owned).await.map(drop),
        };
        let refused = send().await.unwrap_err();
        assert_eq!((refused.kind(), refused.is_unresolved()), (StoreErrorKind::Busy, false));
        let unknown = send().await.unwrap_err();
        assert_eq!((unknown.kind(), unknown.is_unresolved()), (StoreErrorKind::Busy, true));
    }
}

/// A server that executes each `SET`, and refuses what follows it.
async fn refusing_all_but_set() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut bytes = [0; 4096];
                while let Ok(read @ 1..) = stream.read(&mut bytes).await {
                    let set = if bytes[..read].starts_with(b"*6\r\n$3\r\nSET") { "+OK\r\n" } else { "" };
                    stream
                        .write_all(format!("{set}-MASTERDOWN Link with MASTER is down\r\n").as_bytes())
                        .await
                        .unwrap();
                }
            });
        }
    });
    format!("redis://{addr}/")
}

#[tokio::test]
async fn loading_error_after_a_successful_set_reports_an_unknown_outcome() {
    let (key, token, unanswered) = (key("k"), OwnerToken::random(), Unanswered::new());
    let store = RedisStore::new(&refusing_all_but_set().await).unwrap();
    let error = store.acquire(Attempt::new(&key, &token, secs(1), LIMIT, &unanswered)).await.unwrap_err();
    assert_eq!((error.kind(), error.is_unresolved()), (StoreErrorKind::Loading, true));
}

/// A node of a cluster that executes the first `SET` and closes the connection without an answer. Later it says that the slot
/// has moved, to itself.
async fn moving() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let addr = listener.local_addr().unwrap();
    let was_set = Arc::new(AtomicBool::new(false));
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let was_set = Arc::clone(&was_set);
            tokio::spawn(async move {
                let mut bytes = [0; 4096];
                while let Ok(read @ 1..) = stream.read(&mut bytes).await {
                    let text = String::from_utf8_lossy(&bytes[..read]).into_owned();
                    if text.contains("SET") && !was_set.swap(true, Ordering::Relaxed) {
                        return;
                    }
                    let moved = format!("-MOVED 1 {addr}\r\n");
                    let reply = if text.contains("HELLO") { "+OK\r\n" } else { &moved };
                    stream.write_all(reply.repeat(text.matches('*').count()).as_bytes()).await.unwrap();
                }
            });
        }
    });
    format!("redis-cluster://{addr}/")
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn redirects_after_an_unanswered_acquire_give_an_error_with_an_unknown_outcome() {
    // The last try has little more than 100 ms, so on a busy machine it can end with a timeout.
    check_in_one_of_four_rounds(async || {
        let (key, token, unanswered) = (key("k"), OwnerToken::random(), Unanswered::new());
        let store = RedisStore::new(&moving().await).unwrap();
        let error =
            store.acquire(Attempt::new(&key, &token, secs(1), SHORT_LIMIT, &unanswered)).await.unwrap_err();
        assert!(error.is_unresolved(), "{error}");
        if error.kind() == StoreErrorKind::Timeout {
            return Err(error.to_string());
        }
        assert_eq!(error.kind(), StoreErrorKind::ClusterDown);
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn permission_error_after_an_unanswered_set_reports_an_unknown_outcome() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let () = redis.command(&["ACL", "SETUSER", "default", "-evalsha", "-eval"]).await;
    let (key, token, unanswered) = (key("k"), OwnerToken::random(), Unanswered::new());
    let store = RedisStore::new(&proxy.url()).unwrap();
    proxy.swallow_replies_to("SET", 1);
    let error = store.acquire(Attempt::new(&key, &token, secs(60), LIMIT, &unanswered)).await.unwrap_err();
    assert_eq!(redis.get("k").await.as_deref(), Some(token.as_str()));
    assert_eq!((error.kind(), error.is_unresolved()), (StoreErrorKind::NoPermission, true));
}

/// Random pieces of replies: valid, malformed, or with a wrong length. A quarter of the results is truncated.
fn damaged_reply() -> Vec<u8> {
    const PIECES: &[&str] = &[
        "+OK\r\n",
        "+",
        "-ERR no\r\n",
        "-NOSCRIPT no\r\n",
        "-MOVED 1 127.0.0.1:1\r\n",
        "-MOVED x\r\n",
        "-ASK 1 :1\r\n",
        "-\r\n",
        ":1\r\n",
        ":",
        "$-1\r\n",
        "$3\r\nabc\r\n",
        "$536870912\r\n",
        "*3\r\n",
        "*-1\r\n",
        "*0\r\n",
        "*1000000\r\n",
        "\r\n",
        "\n",
        ">2\r\n",
        "%1\r\n",
        "_\r\n",
        "HTTP/1.1 400 Bad Request\r\n",
        "\0",
        "\u{e9}",
    ];
    let count = fastrand::usize(..6);
    let mut bytes: Vec<u8> = (0..count).flat_map(|_| fastrand::choice(PIECES).unwrap().bytes()).collect();
    if fastrand::u8(..4) == 0 {
        bytes.truncate(fastrand::usize(..=bytes.len()));
    }
    bytes
}

/// Answers the handshake, and all other commands with damaged replies, until it closes or resets the connection.
async fn damage(mut stream: tokio::net::TcpStream) -> std::io::Result<()> {
    let mut bytes = [0; 4096];
    while let read @ 1.. = stream.read(&mut bytes).await? {
        if bytes[..read].windows(5).any(|word| word == b"HELLO") {
            stream.write_all(b"+OK\r\n").await?;
            continue;
        }
        stream.write_all(&damaged_reply()).await?;
        match fastrand::u8(..20) {
            0 => return Ok(()),
            1 => stream.shutdown().await?,
            2 => return stream.set_zero_linger(),
            _ => {}
        }
    }
    Ok(())
}

#[tokio::test]
async fn corrupted_replies_never_grant_a_lock_panic_or_exceed_the_timeout() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("redis://{}/", listener.local_addr().unwrap());
    let _server = Running::start(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(damage(stream));
        }
    });
    let store = RedisStore::new(&url).unwrap();
    let limit = ms(100);
    let ask = || {
        let store = store.clone();
        async move {
            for round in 0..40 {
                let (key, token, unanswered) = (key("k"), OwnerToken::random(), Unanswered::new());
                let attempt = Attempt::new(&key, &token, secs(1), limit, &unanswered);
                let owned = Owned::new(&key, &token, limit);
                let start = std::time::Instant::now();
                let result = match round % 4 {
                    0 => store.acquire(attempt).await.map(drop),
                    1 => store.acquire_place(attempt).await.map(drop),
                    2 => store.renew(owned, secs(1)).await.map(drop),
                    _ => store.hand_over(owned, &token, secs(1)).await.map(drop),
                };
                let error = result.expect_err("no reply fits");
                assert!(!error.to_string().contains("runtime"), "a task has panicked: {error}");
                assert!(start.elapsed() < secs(10), "{:?}: {error}", start.elapsed());
            }
        }
    };
    ends((0..16).map(|_| Running::start(ask())).collect()).await;
}

/// Otherwise, requests for such a key would delay all others on the same connection.
#[tokio::test]
async fn large_foreign_value_at_the_lock_key_is_downloaded_only_by_the_first_acquire() {
    const LENGTH: usize = 5_000_000;
    let redis = RedisServer::start().await;
    let () = redis.command(&["SET", "k", &"x".repeat(LENGTH)]).await;
    let locker = redis_locker(&redis.url(), "", LockSettings::builder().command_timeout(secs(10)));
    for most in [LENGTH * 2, LENGTH / 10, LENGTH / 10] {
        let before = bytes_sent(&redis).await;
        let refused = locker.try_guard(&key("k")).await;
        assert!(matches!(refused, Err(AcquireError::Contended(_))), "{refused:?}");
        let bytes = bytes_sent(&redis).await - before;
        assert!(bytes < most, "{bytes} bytes");
    }
    locker.try_guard(&key("free")).await.unwrap().release().await.unwrap();
}

async fn bytes_sent(redis: &RedisServer) -> usize {
    let stats: String = redis.command(&["INFO", "stats"]).await;
    let field = stats.lines().find_map(|line| line.strip_prefix("total_net_output_bytes:"));
    field.and_then(|bytes| bytes.parse().ok()).unwrap()
}
