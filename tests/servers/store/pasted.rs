//! Settings as people paste them.

use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::eventually::ms;
use test_support::front::{Verdict, front};
use test_support::redis_server::RedisServer;
use test_support::sentinels::Sentinel;
use tower_redis_lock::store::custom::Check;
use tower_redis_lock::{LockStore, Locker, MemoryStore, RedisStore};

#[tokio::test]
async fn password_is_never_shown_wherever_it_is_in_the_url() {
    // Too long for a part of a host name, so no name server is asked for it.
    let secret = "5ecRet".repeat(11);
    let (redis, logged) = (RedisServer::start().await, Logged::start());
    let sentinel = Sentinel::start(redis.addr(), &[]).await;
    let repeating = front(&redis, |words, _| Verdict::Refuse(format!("ERR cannot run {words:?}")));
    let servers = [
        ("redis", redis.addr().to_string(), "/0"),
        ("redis", repeating["redis://".len()..].replace('/', ""), ""),
        ("redis-cluster", redis.addr().to_string(), ""),
        ("redis+sentinel", sentinel.addr().to_string(), "/m"),
        ("redis+sentinel", sentinel.addr().to_string(), ""),
        ("unix", "/nonexistent/redis.sock".to_owned(), ""),
    ];
    let forms = [
        ":*@HP",
        "app:*@HP",
        "*@HP",
        "H@*P",
        "H,password=*,ssl=False",
        "H:*P",
        "H/*",
        "HP#*",
        "HP?password=*",
        "HP?sentinel_password=*",
        "HP *",
        "*",
    ];
    let marks = ["", "", "@", "#", "/", "?", ",", "=", "&", "+", "%", " ", "\""];
    let (mut random, mut accepted) = (fastrand::Rng::with_seed(24), 0);
    for _ in 0..1500 {
        let (scheme, host, path) = random.choice(&servers).unwrap();
        let [first, second] = [(); 2].map(|()| random.choice(marks).unwrap());
        let form = random.choice(forms).unwrap().replace('H', host).replace('P', path);
        let url =
            format!("{scheme}://{}", form.replace('*', &format!("{secret}{first}{secret}{second}{secret}")));
        let store = RedisStore::new(&url);
        let mut shown = format!("{:?} {store:?}", RedisStore::builder(&url));
        if let Ok(store) = store {
            accepted += 1;
            let holder = store.holder(&key("k"), ms(20)).await;
            let source = holder.as_ref().err().and_then(std::error::Error::source);
            shown += &format!("{holder:?} {source:?}");
        }
        assert!(!shown.to_lowercase().contains("5ecret"), "{url}: {shown}");
    }
    assert!(accepted > 100, "{accepted}");
    assert!(!logged.text().to_lowercase().contains("5ecret"), "{}", logged.text());
}

#[tokio::test]
async fn sentinel_auth_error_mentions_sentinel_password_and_percent_encoding() {
    let redis = RedisServer::start().await;
    let sentinel = Sentinel::start(redis.addr(), &["requirepass a+b="]).await;
    let check = async |option| {
        RedisStore::new(&format!("redis+sentinel://{}/m{option}", sentinel.addr()))
            .unwrap()
            .check(Check::new(b"p:"))
            .await
    };
    for option in ["", "?sentinel_password=a+b="] {
        let error = check(option).await.unwrap_err().to_string();
        assert!(error.contains("sentinel_password") && error.contains("%2B"), "{error}");
    }
    check("?sentinel_password=a%2Bb=").await.unwrap();
}

#[test]
fn only_an_empty_key_prefix_logs_a_warning() {
    for (prefix, lines) in [("", 1), ("{shop}:prod-é:", 0), ("shop#", 0)] {
        let logged = Logged::start();
        Locker::builder(MemoryStore::new(), prefix).allow_any_prefix().build().unwrap();
        assert_eq!(logged.lines_with("prefix").len(), lines, "{}", logged.text());
        assert!(!logged.text().contains("ERROR"), "{}", logged.text());
    }
}
