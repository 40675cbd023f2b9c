//! What `check`, `diagnose` and the first lock make of each reply to `INFO`. The replies of KeyDB and
//! of managed services are imitated.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use futures_util::future::join_all;
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::eventually::{eventually, secs};
use test_support::front::{Verdict, front};
use test_support::lockers::{default_locker, tolerant_locker};
use test_support::redis_server::RedisServer;
use test_support::twemproxy::Twemproxy;
use tokio::time::Instant;
use tower_redis_lock::store::LockStore;
use tower_redis_lock::store::custom::Check;
use tower_redis_lock::{AcquireError, Locker, RedisStore};

use super::without_check::{EVICTING, locker_on, refusal_of};

fn answering_info(redis: &RedisServer, reply: impl Fn() -> Verdict + Send + Sync + 'static) -> String {
    front(redis, move |words, _| if words[0] == "INFO" { reply() } else { Verdict::Pass })
}

fn text(info: &str) -> Verdict {
    Verdict::Send(vec!["ECHO".to_owned(), info.replace(' ', "\r\n")])
}

async fn until_refused(locker: &Locker) {
    eventually("the refusal", secs(60), async || {
        matches!(locker.acquire_unsupervised(&key("k")).await, Err(AcquireError::Store(error)) if error.allows_two_holders())
    })
    .await;
}

#[tokio::test]
async fn hidden_policy_passes_with_one_warning_that_allow_eviction_silences() {
    let (redis, twemproxy) = tokio::join!(RedisServer::start_with(EVICTING), Twemproxy::start(true));
    redis.command::<()>(&["ACL", "SETUSER", "blind", "on", ">secret", "~*", "+@all", "-info"]).await;
    let imitated = [
        Verdict::Refuse("ERR unknown command 'INFO'".to_owned()),
        Verdict::Refuse("ERR invalid request".to_owned()),
        Verdict::Refuse("ERR command 'INFO' is not allowed".to_owned()),
        // Envoy sends its errors without a code.
        Verdict::Refuse("unsupported command 'INFO'".to_owned()),
        Verdict::Refuse("invalid request".to_owned()),
        Verdict::Close,
        text("role:master"),
        text("role:master maxmemory:1000 maxmemory_policy: "),
    ];
    let imitated = imitated.map(|reply| answering_info(&redis, move || reply.clone()));
    for url in
        [twemproxy.url.clone(), format!("redis://blind:secret@{}", redis.addr())].iter().chain(&imitated)
    {
        for (accepts, checks_first) in [(false, false), (false, true), (true, false)] {
            let (store, logged) = (RedisStore::new(url).unwrap(), Logged::start());
            let store = if accepts { store.allow_eviction() } else { store };
            let (locker, expected) = (locker_on(store.clone()), usize::from(!accepts));
            let warnings = || logged.lines_with("maxmemory-policy");
            if checks_first {
                locker.check().await.unwrap();
            }
            assert!(refusal_of(&locker, &key("k")).await.is_none(), "{url}");
            assert_eq!(warnings().len(), expected, "{url}: {}", logged.text());
            locker.check().await.unwrap();
            assert!(warnings().len() == expected && warnings().iter().all(|line| line.contains("WARN")));
            let report = store.diagnose("p:").await.to_string();
            assert!(report.contains("not revealed"), "{report}");
            assert_eq!(report.contains("-> Verify that maxmemory-policy"), !accepts, "{report}");
        }
    }
}

#[tokio::test]
async fn evicting_server_is_refused_if_its_info_is_not_utf8() {
    const INFO: &[&str] = &["EVAL", r"return 'config_file:/m\252ller\r\n' .. redis.call('INFO')", "0"];
    let redis = RedisServer::start_with(EVICTING).await;
    let url = answering_info(&redis, || Verdict::Replace(INFO));
    assert!(tolerant_locker(&url, "p:").check().await.unwrap_err().allows_two_holders());
    until_refused(&tolerant_locker(&url, "p:")).await;
}

#[tokio::test]
async fn active_replica_is_refused_like_a_writable_replica() {
    let redis = RedisServer::start().await;
    let url =
        answering_info(&redis, || text("role:active-replica slave_read_only:1 maxmemory_policy:noeviction"));
    let error = refusal_of(&tolerant_locker(&url, "p:"), &key("k")).await.expect("a lock was granted");
    assert!(error.to_string().contains("allow_writable_replica"), "{error}");
    assert_eq!(tolerant_locker(&url, "p:").check().await.unwrap_err().to_string(), error.to_string());

    let (accepting, logged) = (RedisStore::new(&url).unwrap().allow_writable_replica(), Logged::start());
    assert!(refusal_of(&locker_on(accepting), &key("k")).await.is_none());
    assert_eq!(logged.lines_with("active replica").len(), 1, "{}", logged.text());
}

#[tokio::test]
async fn at_maxclients_check_fails_and_locks_are_granted_until_the_store_gets_its_answer() {
    let redis = RedisServer::start_with(EVICTING).await;
    let mut admin = redis.connection().await;
    let mut command = async |words: &[&str]| {
        redis::Cmd::new().arg(words).query_async::<redis::Value>(&mut admin).await.unwrap();
    };
    // A read opens the store's connection, and takes no lock.
    let locker = tolerant_locker(&redis.url(), "p:");
    locker.holder(&key("k")).await.unwrap();
    command(&["CONFIG", "SET", "maxclients", "1"]).await;
    let error = locker.check().await.unwrap_err();
    assert!(!error.allows_two_holders() && error.to_string().contains("max number of clients"), "{error}");
    assert!(refusal_of(&locker, &key("k")).await.is_none());

    command(&["CONFIG", "SET", "maxclients", "100"]).await;
    until_refused(&locker).await;
}

/// An evicting server behind a proxy that answers `INFO` with `failure` until it `works`.
struct FailingInfo {
    _redis: RedisServer,
    url: String,
    works: Arc<AtomicBool>,
    questions: Arc<AtomicU64>,
}

impl FailingInfo {
    async fn start(failure: Verdict) -> Self {
        let redis = RedisServer::start_with(EVICTING).await;
        let (works, questions) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let (answers, counted) = (Arc::clone(&works), Arc::clone(&questions));
        let url = answering_info(&redis, move || {
            counted.fetch_add(1, Ordering::Relaxed);
            if answers.load(Ordering::Relaxed) { Verdict::Pass } else { failure.clone() }
        });
        Self { _redis: redis, url, works, questions }
    }

    async fn check_locks_work_until_info_does(&self, locker: &Locker) {
        let (before, began) = (self.questions.load(Ordering::Relaxed), Instant::now());
        for _ in 0..10 {
            eventually("a lock", secs(30), async || locker.with_lock(&key("k"), async |_| ()).await.is_ok())
                .await;
        }
        assert!(self.questions.load(Ordering::Relaxed) - before <= began.elapsed().as_secs() + 1);

        self.works.store(true, Ordering::Relaxed);
        until_refused(locker).await;
    }
}

#[tokio::test]
async fn info_without_an_answer_fails_check_and_a_lock_is_granted_until_the_store_gets_its_answer() {
    let proxy = FailingInfo::start(Verdict::Hang).await;
    let error = default_locker(&proxy.url, "p:").check().await.unwrap_err();
    assert!(!error.allows_two_holders() && error.to_string().contains("INFO"), "{error}");
    // With both risks accepted, the answer could change nothing.
    let accepting = RedisStore::new(&proxy.url).unwrap().allow_eviction().allow_writable_replica();
    accepting.check(Check::new(b"p:")).await.unwrap();
    proxy.check_locks_work_until_info_does(&default_locker(&proxy.url, "p:")).await;
}

#[tokio::test]
async fn error_reply_to_info_passes_check_with_one_warning_and_neither_accepts_nor_clears_eviction() {
    let replies = [
        "no upstream host",                // Envoy without a catch-all route
        "NOAUTH Authentication required.", // Garnet before 2.1.2
        "BUSY Redis is busy running a script",
        "upstream failure",
        "ERR Connection timed out",
        "ERR service is not available",
    ];
    let logged = Logged::start();
    join_all(replies.map(async |reply| {
        let proxy = FailingInfo::start(Verdict::Refuse(reply.to_owned())).await;
        let locker = tolerant_locker(&proxy.url, "p:");
        locker.check().await.unwrap();
        locker.check().await.unwrap();
        proxy.check_locks_work_until_info_does(&locker).await;

        proxy.works.store(false, Ordering::Relaxed);
        assert!(locker.check().await.unwrap_err().allows_two_holders(), "{reply}");
        assert!(refusal_of(&locker, &key("k")).await.is_some(), "{reply}");
    }))
    .await;
    let warnings = logged.lines_with("INFO failed");
    assert!(warnings.iter().all(|line| line.contains("WARN") && line.contains("maxmemory-policy")));
    assert_eq!(warnings.len(), replies.len(), "{}", logged.text());
}

#[tokio::test]
async fn first_lock_after_a_check_whose_info_failed_waits_for_the_verdict() {
    let proxy = FailingInfo::start(Verdict::Refuse("upstream failure".to_owned())).await;
    let locker = tolerant_locker(&proxy.url, "p:");
    locker.check().await.unwrap();
    proxy.works.store(true, Ordering::Relaxed);
    assert!(refusal_of(&locker, &key("k")).await.is_some());
}

#[tokio::test]
async fn connection_that_closes_once_does_not_pass_for_a_hidden_policy() {
    let (redis, has_closed) = (RedisServer::start_with(EVICTING).await, AtomicBool::new(false));
    let reply = move || if has_closed.swap(true, Ordering::Relaxed) { Verdict::Pass } else { Verdict::Close };
    let error = refusal_of(&tolerant_locker(&answering_info(&redis, reply), "p:"), &key("k")).await;
    let error = error.expect("a lock was granted").to_string();
    assert!(error.contains("/guide/providers/"), "{error}");
}
