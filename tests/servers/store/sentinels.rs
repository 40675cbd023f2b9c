//! The store finds the master of a group of servers, and follows it.

use std::net::SocketAddr;
use std::time::Instant;

use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::eventually::{eventually, ms, secs, within};
use test_support::lockers::{redis_locker, ttl_and_wait};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::rounds::check_in_one_of_four_rounds;
use test_support::sentinels::{Sentinel, Sentinels};
use tokio::net::TcpListener;
use tower_redis_lock::store::custom::Check;
use tower_redis_lock::store::custom::{Acquire, Attempt, Owned, Unanswered};
use tower_redis_lock::store::{LockStore, OwnerToken, Release, StoreError, StoreErrorKind, contract};
use tower_redis_lock::{LostReason, RedisStore};

/// Three of the four sentinels in the URL answer.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn locking_succeeds_even_if_the_first_sentinel_never_replies() {
    let group = Sentinels::start().await;
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("redis+sentinel://{},{}/m", silent.local_addr().unwrap(), group.hosts());
    check_in_one_of_four_rounds(async || {
        let start = Instant::now();
        RedisStore::new(&url).unwrap().check(Check::new(b"")).await.unwrap();
        if start.elapsed() < secs(1) {
            Ok(())
        } else {
            Err(format!("the first probe took {:?}", start.elapsed()))
        }
    })
    .await;
    let store = RedisStore::new(&url).unwrap();
    contract::of_concurrent_attempts_exactly_one_wins(&store).await;
    contract::a_renewal_replaces_the_ttl(&store).await;
    contract::fencing_tokens_grow_over_an_expiry(&store).await;
    contract::a_clean_up_covers_an_acquire_that_timed_out(&store).await;
    contract::a_future_dropped_at_any_poll_leaves_the_store_usable(&store).await;
    contract::an_isolated_store_sees_the_same_locks(&store).await;
    contract::a_watch_returns_the_owner_and_reports_the_next_change(&store).await;

    let error =
        RedisStore::new(&url.replace("/m", "/nosuch")).unwrap().check(Check::new(b"")).await.unwrap_err();
    assert!(error.to_string().contains(r#"in the URL; the known names are ["m"]"#), "{error}");
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn planned_failover_keeps_held_locks_and_uses_the_new_master_within_3_s() {
    check_in_one_of_four_rounds(async || {
        let group = Sentinels::start().await;
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("redis+sentinel://{},{}/m", silent.local_addr().unwrap(), group.hosts());
        let locker = redis_locker(&url, "", ttl_and_wait(secs(5), secs(10)));
        let held = locker.acquire_unsupervised(&key("held")).await.unwrap();
        // This lock does not expire during the test, so only its release removes it.
        let lasting = locker.with_settings(ttl_and_wait(secs(300), secs(10)).build().unwrap());
        let (released, kept) = (
            lasting.acquire_unsupervised(&key("released")).await.unwrap(),
            locker.acquire_unsupervised(&key("kept")).await.unwrap(),
        );
        kept.held().hold_at_least(secs(60));
        // This lock is not renewed during the test, so only a watch can notice its loss.
        let watched = lasting.acquire_unsupervised(&key("watched")).await.unwrap();
        for name in ["held", "released", "kept", "watched"] {
            group.replicas[0].until_key(name).await;
        }
        group.fail_over().await;
        let replica = group.promoted().await;

        let promoted = Instant::now();
        // The old master executes this, and the new one does not receive it.
        released.release().await.unwrap();
        kept.release().await.unwrap();
        let mut number = 0;
        eventually("a lock on the new master", secs(10), async || {
            number += 1;
            let name = format!("new{number}");
            let guard = locker.acquire_unsupervised(&key(&name)).await.unwrap();
            let left = replica.try_command::<i64>(&["PTTL", &name]).await;
            // The old master still grants locks, which are lost when it is demoted.
            let _lost = guard.release().await;
            left.is_ok_and(|left| left > 0)
        })
        .await;
        let moved = promoted.elapsed();
        eventually("the release on the new master", secs(10), async || replica.pttl("released").await == -2)
            .await;
        eventually("the rest of 60 s on the new master", secs(10), async || {
            replica.pttl("kept").await > 10_000
        })
        .await;

        // The change of the master has all locks renewed once. The old master is demoted some
        // seconds later, which does the same. The loss has to fall between the two.
        tokio::time::sleep(secs(2)).await;
        let () = replica.command(&["DEL", "watched"]).await;
        let is_noticed = tokio::time::timeout(secs(3), watched.held().lost()).await.is_ok();
        within("the loss", secs(30), watched.held().lost()).await;
        tokio::time::sleep(secs(4)).await;
        assert!(replica.pttl("held").await > 0 && held.held().is_held(), "renewed on the new master");
        if moved < secs(3) && is_noticed {
            Ok(())
        } else {
            Err(format!("moved after {moved:?}, loss noticed in time: {is_noticed}"))
        }
    })
    .await;
}

/// It refuses writes as long as it has no replica.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn release_sent_to_the_old_master_is_repeated_once_the_new_master_accepts_writes() {
    let group = Sentinels::start().await;
    let locker =
        redis_locker(&format!("redis+sentinel://{}/m", group.hosts()), "", ttl_and_wait(secs(60), secs(10)));
    let (guard, _other) = (
        locker.acquire_unsupervised(&key("k")).await.unwrap(),
        locker.acquire_unsupervised(&key("other")).await.unwrap(),
    );
    tokio::time::sleep(ms(500)).await; // until the locks are watched
    group.fail_over().await;
    let new = group.promoted().await;
    let () = new.command(&["CONFIG", "SET", "min-replicas-to-write", "9"]).await;
    guard.release().await.unwrap();
    group.announced().await;
    tokio::time::sleep(secs(2)).await;
    assert!(new.pttl("k").await > 0);
    let () = new.command(&["CONFIG", "SET", "min-replicas-to-write", "0"]).await;
    eventually("the release", secs(15), async || new.pttl("k").await == -2).await;
}

/// Two masters, the first of which is in use. Both have the lock `held`.
struct Masters {
    first: Proxy,
    second: RedisServer,
    sentinel: Proxy,
    sentinel_of_second: Sentinel,
    store: RedisStore,
    token: OwnerToken,
    /// The server behind `first`.
    old: RedisServer,
    _sentinel_of_first: Sentinel,
}

impl Masters {
    async fn start() -> Self {
        let (old, second) = tokio::join!(RedisServer::start(), RedisServer::start());
        let first = Proxy::to(old.addr()).await;
        let (sentinel_of_first, sentinel_of_second) =
            tokio::join!(Sentinel::start(first.addr(), &[]), Sentinel::start(second.addr(), &[]));
        let sentinel = Proxy::to(sentinel_of_first.addr()).await;
        let store = RedisStore::new(&format!("redis+sentinel://{}/m", sentinel.addr())).unwrap();
        let token = OwnerToken::random();
        let _sentinel_of_first = sentinel_of_first;
        let masters =
            Self { first, second, sentinel, sentinel_of_second, store, token, old, _sentinel_of_first };
        assert_eq!(masters.acquire("held").await.unwrap(), Acquire::Acquired);
        let () = masters.second.command(&["SET", "held", masters.token.as_str()]).await;
        masters
    }

    /// The next command asks the sentinel, which names the second master.
    async fn replace(&self) {
        self.sentinel.repoint(self.sentinel_of_second.addr());
        self.sentinel.close_all();
        tokio::time::sleep(ms(1100)).await;
    }

    async fn acquire(&self, name: &str) -> Result<Acquire, StoreError> {
        let unanswered = Unanswered::new();
        self.store.acquire(Attempt::new(&key(name), &self.token, secs(60), secs(5), &unanswered)).await
    }

    async fn release(&self) -> Result<Release, StoreError> {
        self.store.release(Owned::new(&key("held"), &self.token, secs(5))).await
    }
}

#[tokio::test]
async fn release_whose_answer_was_lost_is_repeated_on_the_next_master() {
    let masters = Masters::start().await;
    masters.first.swallow_replies_to("EVAL", 1);
    assert_eq!(masters.release().await.unwrap(), Release::Released);
    masters.replace().await;
    let _answer = masters.acquire("other").await;
    masters.second.until_no_key("held", secs(30)).await;
}

/// The old master still accepts commands, as for some seconds after a planned failover.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn all_connections_of_a_store_switch_to_the_new_master_together() {
    let masters = Masters::start().await;
    let background = masters.store.isolated();
    let (key, token) = (key("k"), &masters.token);
    assert_eq!(background.holder(&key, secs(3)).await.unwrap(), None);
    masters.sentinel.repoint(masters.sentinel_of_second.addr());
    masters.sentinel.close_all();
    masters.old.config_set("min-replicas-to-write", "1").await;
    assert_eq!(masters.acquire("k").await.unwrap(), Acquire::Acquired);
    masters.old.config_set("min-replicas-to-write", "0").await;
    assert!(masters.second.pttl("k").await > 0);
    assert_eq!(background.release(Owned::new(&key, token, secs(5))).await.unwrap(), Release::Released);
}

#[tokio::test]
async fn new_connections_use_the_last_known_master_while_no_sentinel_answers() {
    let masters = Masters::start().await;
    masters.sentinel.refuse();
    masters.sentinel.close_all();
    tokio::time::sleep(secs(3)).await; // until the answer of the sentinel is outdated
    let key = key("held");
    let owned = Owned::new(&key, &masters.token, secs(5));
    assert_eq!(masters.store.isolated().release(owned).await.unwrap(), Release::Released);
}

#[tokio::test]
async fn reconnect_count_keeps_increasing_across_a_change_of_master() {
    let masters = Masters::start().await;
    masters.first.close_all();
    masters.acquire("a").await.unwrap();
    assert_eq!(masters.store.reconnects(), 1);
    masters.replace().await;
    eventually("a lock on the second master", secs(30), async || {
        masters.acquire("b").await.unwrap();
        masters.second.pttl("b").await > 0
    })
    .await;
    assert_eq!(masters.store.reconnects(), 2, "the change of the master counts");
    let _killed: i64 = masters.second.command(&["CLIENT", "KILL", "TYPE", "normal"]).await;
    masters.acquire("c").await.unwrap();
    assert_eq!(masters.store.reconnects(), 3);
}

/// The old master answers after the sentinel has named the new one.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn late_reply_from_the_old_master_is_ignored_if_the_new_master_returns_an_error() {
    let masters = Masters::start().await;
    masters.second.config_set("min-replicas-to-write", "9").await;
    masters.replace().await;
    masters.first.delay_replies(ms(500));
    let (released, acquired) = tokio::join!(masters.release(), masters.acquire("free"));
    assert_eq!(released.unwrap_err().kind(), StoreErrorKind::NoReplicas);
    assert_eq!(acquired.unwrap_err().kind(), StoreErrorKind::NoReplicas);
}

/// The first renewal is after 40 s at the earliest, so the loss is noticed because the master has
/// changed.
#[tokio::test]
async fn lock_that_was_not_replicated_is_reported_lost_when_its_master_was_killed() {
    let mut group = Sentinels::start().await;
    let url = format!("redis+sentinel://{}/m", group.hosts());
    let (first, second) = (
        redis_locker(&url, "", ttl_and_wait(secs(300), secs(30))),
        redis_locker(&url, "", ttl_and_wait(secs(300), secs(30))),
    );
    let kept = first.acquire_unsupervised(&key("kept")).await.unwrap();
    group.replicas[0].until_key("kept").await;

    group.replicas[0].pause().await;
    let _cut: i64 = group.master.command(&["CLIENT", "KILL", "TYPE", "replica"]).await;
    let lost = first.acquire_unsupervised(&key("k")).await.unwrap();
    group.kill_master().await;
    group.replicas[0].resume();
    let next = second.acquire_unsupervised(&key("k")).await.expect("the new master does not know the lock");
    let reason = within("the loss", secs(10), lost.held().lost()).await;
    assert!(matches!(reason, LostReason::TakenOver | LostReason::Deleted), "{reason:?}");
    let _lost = lost.release().await;
    assert!(group.replicas[0].pttl("k").await > 0, "the lock of the next owner");
    next.release().await.unwrap();
    assert!(kept.held().is_held());
    kept.release().await.unwrap();
}

/// Permissions as in the guide.
#[tokio::test]
async fn sentinel_and_master_each_authenticate_with_their_own_password() {
    let redis = RedisServer::start().await;
    let rules = "on >right resetkeys ~shop:* ~fence:* -@all +set +get +del +pexpire +pttl +time +eval +evalsha \
        +client|tracking";
    let rules = [vec!["ACL", "SETUSER", "app"], rules.split(' ').collect()].concat();
    let () = redis.command(&rules).await;
    let (open, closed, limited) = tokio::join!(
        Sentinel::start(redis.addr(), &[]),
        Sentinel::start(redis.addr(), &["requirepass guard"]),
        Sentinel::start(
            redis.addr(),
            &["user default off", "user watcher on >guard -@all +sentinel|get-master-addr-by-name"],
        ),
    );
    let probe = async |user: &str, sentinel: &Sentinel, options: &str| {
        let url = format!("redis+sentinel://{user}{}/m{options}", sentinel.addr());
        RedisStore::new(&url).unwrap().check(Check::new(b"shop:")).await
    };
    let of_limited = "?sentinel_username=watcher&sentinel_password=guard";
    for user in ["", "app:right@"] {
        probe(user, &open, "").await.unwrap();
        probe(user, &closed, "?sentinel_password=guard").await.unwrap();
        probe(user, &limited, of_limited).await.unwrap();
    }
    for (user, sentinel, options, is_sentinel) in [
        ("app:right@", &closed, "?sentinel_password=wrong", true),
        ("app:right@", &closed, "", true),
        ("app:wrong@", &closed, "?sentinel_password=guard", false),
    ] {
        let error = probe(user, sentinel, options).await.unwrap_err();
        assert_eq!(error.kind(), StoreErrorKind::Auth, "{error}");
        assert_eq!(error.to_string().contains("sentinel"), is_sentinel, "{error}");
    }
}

#[tokio::test]
async fn database_number_in_a_sentinel_url_is_selected_on_the_master() {
    let redis = RedisServer::start().await;
    let sentinel = Sentinel::start(redis.addr(), &[]).await;
    let locker = redis_locker(
        &format!("redis+sentinel://{}/m/3", sentinel.addr()),
        "",
        ttl_and_wait(secs(30), secs(10)),
    );
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    let keys: String = redis.command(&["INFO", "keyspace"]).await;
    assert!(keys.contains("db3:keys=1") && !keys.contains("db0"), "{keys}");
    guard.release().await.unwrap();
}

/// As behind NAT: clients cannot connect to the address that the sentinel gives.
#[tokio::test]
async fn unreachable_master_address_is_named_in_the_error_and_map_address_fixes_it() {
    let redis = RedisServer::start().await;
    let sentinel = Sentinel::start("127.0.0.1:1".parse().unwrap(), &[]).await;
    let url = format!("redis+sentinel://{}/m", sentinel.addr());
    let error = RedisStore::new(&url).unwrap().check(Check::new(b"")).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Connect, "{error}");
    let text = error.to_string();
    assert!(text.contains("127.0.0.1:1 ") && text.contains("map_address"), "{text}");

    let port = redis.addr().port();
    let reachable = move |host: &str, announced| {
        assert_eq!((host, announced), ("127.0.0.1", 1));
        ("localhost".to_owned(), port)
    };
    RedisStore::builder(&url).map_address(reachable).build().unwrap().check(Check::new(b"")).await.unwrap();
}

#[tokio::test]
async fn master_named_by_most_sentinels_is_used_and_the_dissenting_sentinel_is_logged_once() {
    let logged = Logged::start();
    let (right, wrong) = tokio::join!(RedisServer::start(), RedisServer::start());
    let (outdated, second, third) = tokio::join!(
        Sentinel::start(wrong.addr(), &[]),
        Sentinel::start(right.addr(), &[]),
        Sentinel::start(right.addr(), &[]),
    );
    let url = format!("redis+sentinel://{},{},{}/m", outdated.addr(), second.addr(), third.addr());
    let store = RedisStore::new(&url).unwrap();
    let lines = || logged.lines_with("a different master");
    let start = Instant::now();
    eventually("the line, and two seconds without another one", secs(20), async || {
        store.check(Check::new(b"")).await.unwrap();
        lines().len() > 1 || (lines().len() == 1 && start.elapsed() > secs(6))
    })
    .await;
    assert_eq!(wrong.calls().await.get("set"), None);
    assert!(lines().len() == 1 && lines()[0].contains(&outdated.addr().port().to_string()), "{:?}", lines());
}

/// Three sentinels in the URL, the last of which is down. The others name different masters.
struct Disagreeing {
    url: String,
    proxies: [Proxy; 2],
    _sentinels: [Sentinel; 2],
}

impl Disagreeing {
    async fn about(first: SocketAddr, second: SocketAddr) -> Self {
        let sentinels = [Sentinel::start(first, &[]).await, Sentinel::start(second, &[]).await];
        let proxies = [Proxy::to(sentinels[0].addr()).await, Proxy::to(sentinels[1].addr()).await];
        let url = format!("redis+sentinel://{},{},127.0.0.1:1/m", proxies[0].addr(), proxies[1].addr());
        Self { url, proxies, _sentinels: sentinels }
    }

    /// This one answers after the other one.
    fn delay(&self, number: usize) {
        self.proxies[number].delay_replies(ms(20));
        self.proxies[1 - number].delay_replies(ms(0));
    }
}

async fn locks_of(redis: &RedisServer) -> u64 {
    redis.calls().await.get("set").copied().unwrap_or_default()
}

/// As if one sentinel knows the host name and the other one the IP address.
#[tokio::test]
async fn store_does_not_flap_between_two_addresses_of_one_master_if_sentinels_disagree() {
    let logged = Logged::start();
    let redis = RedisServer::start().await;
    let other_address = Proxy::to(redis.addr()).await;
    let sentinels = Disagreeing::about(redis.addr(), other_address.addr()).await;
    let store = RedisStore::new(&sentinels.url).unwrap();
    for round in 0..4 {
        store.check(Check::new(b"")).await.unwrap();
        sentinels.delay(round % 2);
        tokio::time::sleep(ms(1100)).await; // the next command asks the sentinels
    }
    let changes = logged.lines_with("uses this master");
    assert_eq!(changes.len(), 1, "{changes:?}");
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn store_stays_on_one_master_until_it_dies_if_the_sentinel_vote_is_tied() {
    let (first, second) = tokio::join!(RedisServer::start(), RedisServer::start());
    let sentinels = Disagreeing::about(first.addr(), second.addr()).await;
    let store = RedisStore::new(&sentinels.url).unwrap();
    for round in 0..4 {
        store.check(Check::new(b"")).await.unwrap();
        sentinels.delay(round % 2);
        tokio::time::sleep(ms(1100)).await;
    }
    let is_first = locks_of(&first).await > 0;
    let (mut used, other) = if is_first { (first, second) } else { (second, first) };
    assert_eq!(locks_of(&other).await, 0);
    used.kill();
    store.check(Check::new(b"")).await.unwrap();
    assert!(locks_of(&other).await > 0);
}

#[tokio::test]
async fn store_leaves_a_hung_or_demoted_master_if_the_sentinel_vote_is_tied() {
    for hangs in [false, true] {
        let (first, second) = tokio::join!(RedisServer::start(), RedisServer::start());
        let sentinels = Disagreeing::about(first.addr(), second.addr()).await;
        let store = RedisStore::new(&sentinels.url).unwrap();
        // On a busy machine, a sentinel may answer too late.
        eventually("a master", secs(30), async || store.check(Check::new(b"")).await.is_ok()).await;
        let is_first = locks_of(&first).await > 0;
        let (mut used, other) = if is_first { (first, second) } else { (second, first) };
        if hangs {
            used.pause().await;
        } else {
            let port = other.addr().port().to_string();
            let () = used.command(&["REPLICAOF", "127.0.0.1", &port]).await;
        }
        eventually("the other master", secs(60), async || store.check(Check::new(b"")).await.is_ok()).await;
        assert!(locks_of(&other).await > 0);
    }
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn new_processes_mostly_pick_the_same_master_if_the_sentinel_vote_is_tied() {
    let (first, second) = tokio::join!(RedisServer::start(), RedisServer::start());
    let sentinels = Disagreeing::about(first.addr(), second.addr()).await;
    for round in 0..10 {
        sentinels.delay(round % 2);
        // On a busy machine, a sentinel may answer too late.
        let _late = RedisStore::new(&sentinels.url).unwrap().check(Check::new(b"")).await;
    }
    let (first, second) = (locks_of(&first).await, locks_of(&second).await);
    assert!(first.min(second) * 4 < first.max(second), "{first} and {second}");
}

/// Opening a connection takes two round trips, with TLS four.
#[tokio::test]
async fn startup_check_passes_with_a_sentinel_that_replies_after_200_ms() {
    let redis = RedisServer::start().await;
    let sentinel = Sentinel::start(redis.addr(), &[]).await;
    let distant = Proxy::to(sentinel.addr()).await;
    distant.delay_replies(ms(200));
    let store = RedisStore::new(&format!("redis+sentinel://{}/m", distant.addr())).unwrap();
    store.check(Check::new(b"")).await.unwrap();
}

#[tokio::test]
async fn outdated_sentinel_is_not_followed_while_the_others_are_slow() {
    let (right, wrong) = tokio::join!(RedisServer::start(), RedisServer::start());
    let (outdated, second, third) = tokio::join!(
        Sentinel::start(wrong.addr(), &[]),
        Sentinel::start(right.addr(), &[]),
        Sentinel::start(right.addr(), &[]),
    );
    let slow = [Proxy::to(second.addr()).await, Proxy::to(third.addr()).await];
    let url = format!("redis+sentinel://{},{},{}/m", outdated.addr(), slow[0].addr(), slow[1].addr());
    let store = RedisStore::new(&url).unwrap();
    store.check(Check::new(b"")).await.unwrap();
    slow.iter().for_each(|proxy| proxy.delay_replies(secs(1)));
    for _ in 0..4 {
        tokio::time::sleep(ms(1100)).await;
        store.check(Check::new(b"")).await.unwrap();
    }
    assert_eq!(wrong.calls().await.get("set"), None);
}
