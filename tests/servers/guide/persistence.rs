//! "Persistence" in `reference/operations.md`. Carts are other data.

use std::convert::Infallible;
use std::fs;
use std::path::PathBuf;

use redis::AsyncCommands;
use test_support::eventually::{eventually, secs};
use test_support::lockers::{redis_locker, ttl_and_wait};
use test_support::redis_server::{RedisServer, connect};
use tower_redis_lock::lock_key;

use super::advice::locker;
use super::moving::{due_at, first_tick_run_on, this_second};

const CARTS: usize = 100;
const SNAPSHOTS: [&str; 3] = ["--save", "3600", "1"];

/// Adds the carts to databases 0 and 1, and writes a snapshot.
async fn with_carts(redis: RedisServer) -> RedisServer {
    let fill = "for db = 0, 1 do redis.call('SELECT', db) \
        for cart = 1, ARGV[1] do redis.call('SET', 'cart:' .. cart, 'milk') end end";
    redis.command::<()>(&["EVAL", fill, "0", &(CARTS / 2).to_string()]).await;
    redis.command::<()>(&["SAVE"]).await;
    redis
}

async fn carts(redis: &RedisServer) -> usize {
    let count = "local carts = 0 for db = 0, 1 do redis.call('SELECT', db) \
        carts = carts + #redis.call('KEYS', 'cart:*') end return carts";
    redis.command(&["EVAL", count, "0"]).await
}

pub(super) async fn path_of(redis: &RedisServer, file: &str) -> PathBuf {
    let [_, folder]: [String; 2] = redis.command(&["CONFIG", "GET", "dir"]).await;
    PathBuf::from(folder).join(file)
}

async fn until_loaded(url: &str) {
    let ping = async || connect(url.to_owned()).await?.ping::<String>().await;
    eventually("Redis to load its data", secs(60), async || ping().await.is_ok()).await;
}

/// `shutdown` is the command that ends the server, and `options` are added to its command line.
async fn restart(redis: &mut RedisServer, shutdown: &[&str], options: &[&str]) {
    let _connection_closed = redis.try_command::<()>(shutdown).await;
    redis.restart_with_data(options).await;
    until_loaded(&redis.url()).await;
}

/// Whether a nightly job runs, or is skipped because Redis remembers its success.
async fn job_runs(redis: &RedisServer) -> bool {
    let work = |_held| async { Ok::<_, Infallible>(()) };
    locker(&redis.url()).run_once(&lock_key!("bills").unwrap(), secs(3600), work).await.unwrap().unwrap()
}

#[tokio::test]
async fn appendonly_in_the_configuration_of_a_server_with_snapshots_erases_all_keys_at_the_next_start() {
    let mut redis = with_carts(RedisServer::start_from_file("", &SNAPSHOTS).await).await;
    restart(&mut redis, &["SHUTDOWN"], &[]).await;
    assert_eq!(carts(&redis).await, CARTS);

    fs::write(path_of(&redis, "redis.conf").await, "appendonly yes\n").unwrap();
    restart(&mut redis, &["SHUTDOWN"], &[]).await;
    assert_eq!(carts(&redis).await, 0);
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Restored {
    Nothing,
    Snapshot,
    Everything,
}

#[tokio::test]
async fn restart_keeps_locks_and_job_records_with_aof_or_after_a_clean_shutdown_with_snapshots() {
    let (clean, crash): (&[_], &[_]) = (&["SHUTDOWN"], &["PING"]); // `restart` kills a server that still runs
    let cases: [(&[_], _, _); 5] = [
        (&[], clean, Restored::Nothing),
        (&SNAPSHOTS, clean, Restored::Everything),
        (&SNAPSHOTS, crash, Restored::Snapshot),
        (&["--appendonly", "yes"], clean, Restored::Everything),
        (&["--appendonly", "yes"], crash, Restored::Everything),
    ];
    for (options, end, restored) in cases {
        let mut redis = RedisServer::start_with(options).await;
        let holder = locker(&redis.url());
        let released = holder.acquire_unsupervised(&lock_key!("released").unwrap()).await.unwrap();
        if options == SNAPSHOTS {
            redis.command::<()>(&["SAVE"]).await;
        }
        released.release().await.unwrap();
        let guard = holder.acquire_unsupervised(&lock_key!("held").unwrap()).await.unwrap();
        assert!(job_runs(&redis).await);
        let finished = first_tick_run_on(&redis, due_at([this_second()])).await;

        restart(&mut redis, end, &[]).await;

        let (case, is_kept) = (format!("{options:?} {end:?}"), restored == Restored::Everything);
        assert_eq!(redis.get("p:released").await.is_some(), restored == Restored::Snapshot, "{case}");
        assert_eq!(redis.get("p:held").await.is_some(), is_kept, "{case}");
        assert_eq!(guard.held().fencing_token().await.is_ok(), is_kept, "{case}");
        assert_eq!(job_runs(&redis).await, !is_kept, "{case}");
        // If the finished tick is skipped, the first run is the next one.
        let next = this_second() + if is_kept { secs(2) } else { secs(3600) };
        let first = first_tick_run_on(&redis, due_at([finished, next])).await;
        assert_eq!(first, if is_kept { next } else { finished }, "{case}");
    }
}

/// What a server with AOF still has after a clean restart.
struct Replayed {
    has_transaction: bool,
    /// Whether a lock that went to a waiting instance still belongs to that instance.
    has_new_holder: bool,
    server_info: String,
}

async fn restart_with_aof_and(default_user: &str) -> Replayed {
    let configuration = format!("appendonly yes\n{default_user}\nuser admin on >secret ~* &* +@all\n");
    let mut redis = RedisServer::start_from_file(&configuration, &[]).await;
    let url = format!("redis://admin:secret@{}/", redis.addr());
    until_loaded(&url).await;
    let mut admin = connect(url.clone()).await.unwrap();
    redis::pipe().atomic().set("cart:1", "milk").set("cart:2", "tea").exec_async(&mut admin).await.unwrap();

    // With a waiter, the release and the acquisition each write the lock and its queue.
    let instance = || redis_locker(&url, "p:", ttl_and_wait(secs(600), secs(60)).command_timeout(secs(60)));
    let (first, second, order) = (instance(), instance(), lock_key!("order").unwrap());
    let guard = first.acquire_unsupervised(&order).await.unwrap();
    let (next, ()) = tokio::join!(second.acquire_unsupervised(&order), async {
        eventually("a waiter", secs(60), async || admin.exists("p:queue:{p:order}").await.unwrap()).await;
        guard.release().await.unwrap();
    });
    let _next = next.unwrap();
    let holder: String = admin.get("p:order").await.unwrap();

    let _connection_closed = redis::cmd("SHUTDOWN").exec_async(&mut admin).await;
    redis.restart_with_data(&[]).await;
    until_loaded(&url).await;

    assert_eq!(redis.try_command::<()>(&["GET", "cart:1"]).await.unwrap_err().code(), Some("NOAUTH"));
    assert_eq!(
        redis.try_command::<()>(&["AUTH", "default", ""]).await.unwrap_err().code(),
        Some("WRONGPASS")
    );
    let mut admin = connect(url).await.unwrap();
    Replayed {
        has_transaction: admin.exists("cart:1").await.unwrap(),
        has_new_holder: admin.get::<_, Option<String>>("p:order").await.unwrap() == Some(holder),
        server_info: redis::cmd("INFO").arg("server").query_async(&mut admin).await.unwrap(),
    }
}

#[tokio::test]
async fn documented_default_user_refuses_anonymous_clients_and_keeps_the_writes_that_aof_otherwise_loses() {
    let guide = include_str!("../../../reference/operations.md");
    let line =
        guide.split('`').rfind(|code| code.starts_with("user default")).expect("the guide has the line");
    let documented = restart_with_aof_and(line).await;
    assert!(documented.has_transaction && documented.has_new_holder);

    let plain = restart_with_aof_and("user default off").await;
    // The guide says nothing about other versions.
    for (version, loses_writes) in
        [("redis_version:7.0.", true), ("valkey_version:9.1.0", true), ("redis_version:8.8.", false)]
    {
        if plain.server_info.contains(version) {
            assert_eq!(plain.has_transaction, !loses_writes, "{version}");
        }
    }
}
