//! A holder does not run while its master restarts without its data. `LOAD_FACTOR` multiplies the restarts.

#![allow(clippy::print_stdout, reason = "an instance reports to its test")]

use std::env;
use std::fs::File;
use std::future::pending;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use test_support::cluster::Cluster;
use test_support::doubles::{Tune, key, prefixed_locker_builder};
use test_support::environment::load_factor;
use test_support::eventually::{eventually, ms, secs, within};
use test_support::front::{Verdict, front};
use test_support::instances::instance;
use test_support::lockers::{default_locker, tolerant};
use test_support::process::Process;
use test_support::proxy::Proxy;
use test_support::redis_server::{RedisServer, connect};
use test_support::sentinels::Sentinel;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, advance, pause, resume, sleep};
use tower_redis_lock::bb8_redis::{RedisConnectionManager, bb8};
use tower_redis_lock::{LostReason, RedisStore};

/// A renewal of one lock replaces the closed connection, before the periodic check has seen it.
#[tokio::test]
async fn renewal_that_replaces_a_closed_idle_connection_has_the_other_locks_checked() {
    for kind in ["URL", "pool", "Sentinel"] {
        let (old, new) = tokio::join!(RedisServer::start(), RedisServer::start());
        new.use_connection_ids(500).await;
        for server in [&old, &new] {
            let () = server.command(&["ACL", "SETUSER", "default", "-client|tracking"]).await;
        }
        let endpoint = Proxy::on_another_thread_to(old.addr()).await;
        let sentinel = Sentinel::start(endpoint.addr(), &[]).await;
        let store = match kind {
            "URL" => RedisStore::new(&endpoint.url()).unwrap(),
            "pool" => {
                let manager = RedisConnectionManager::new(endpoint.url()).unwrap();
                RedisStore::from_pool(bb8::Pool::builder().build_unchecked(manager))
            }
            _ => RedisStore::new(&format!("redis+sentinel://{}/m", sentinel.addr())).unwrap(),
        };
        let settings = tolerant().ttl(secs(600)).max_wait(secs(30));
        let locker = prefixed_locker_builder(store, "p:", settings.clone()).build().unwrap();
        let often = settings.tuned(|tuning| tuning.renew_every = Some(ms(10))).build().unwrap();
        let quiet = locker.acquire_unsupervised(&key("quiet")).await.unwrap();
        let _renewed = locker.with_settings(often).acquire_unsupervised(&key("renewed")).await.unwrap();
        sleep(secs(1)).await;

        // While a blocking task runs, tokio does not move a paused clock, so the process seems stopped.
        let stay_stopped = |time| spawn_blocking(move || std::thread::sleep(time));
        pause();
        stay_stopped(ms(1500)).await.unwrap();
        endpoint.repoint(new.addr());
        advance(ms(0)).await;
        endpoint.close_all();
        let stopped = stay_stopped(ms(200));
        advance(ms(15)).await;
        stopped.await.unwrap();
        resume();
        assert_eq!(within(kind, secs(30), quiet.held().lost()).await, LostReason::Deleted);
    }
}

#[tokio::test]
async fn proxy_that_closes_its_connection_at_each_renewal_gets_a_limited_number_of_renewals() {
    let (redis, renewals) = (RedisServer::start().await, Arc::new(AtomicU64::new(0)));
    let counted = Arc::clone(&renewals);
    // Only a renewal has the TTL as an argument of a script.
    let url = front(&redis, move |words, _| match words {
        ["EVAL" | "EVALSHA", .., "300000"] => {
            counted.fetch_add(1, Relaxed);
            Verdict::Close
        }
        _ => Verdict::Pass,
    });
    let (locker, start) = (instance(&url), Instant::now());
    let _guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    eventually("a renewal", secs(60), async || renewals.load(Relaxed) > 0).await;
    sleep(secs(3)).await;
    let rate = renewals.load(Relaxed) as f64 / start.elapsed().as_secs_f64();
    assert!(rate < 100.0, "{rate} a second");
}

const ROLE: &str = "RESTART_TEST_ROLE";

/// The program of a second process. Its work holds a lock on a file, which witnesses an overlap.
async fn play(role: &str) {
    let [role, url, master, name, file] = role.split('\n').collect::<Vec<_>>()[..] else { panic!("{role}") };
    println!("started");
    if role == "new process" {
        let is_served_and_free = async || {
            let mut connection = connect(master.to_owned()).await.ok()?;
            redis::Cmd::exists(format!("p:{name}")).query_async::<bool>(&mut connection).await.ok()
        };
        while is_served_and_free().await != Some(false) {
            sleep(ms(5)).await;
        }
    }
    let (locker, key, file) = (default_locker(url, "p:"), key(name), File::create(file).unwrap());
    let work = async || {
        let file = file;
        println!("working {}", if file.try_lock().is_ok() { "alone" } else { "beside the holder" });
        pending::<()>().await;
    };
    let mut work = Some(work);
    while work.is_some() {
        let _refused_or_lost = locker.with_lock_scoped(&key, |_| work.take().unwrap()()).await;
    }
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn stopped_holder_overlaps_with_no_rival_after_an_empty_restart_of_a_cluster_master() {
    if let Ok(role) = env::var(ROLE) {
        return play(&role).await;
    }
    let mut cluster = Cluster::start(3, &["--save", ""]).await;
    let (url, master, mut overlaps) = (cluster.url(), cluster.nodes[0].url(), Vec::new());
    for restart in 0..2 * load_factor() {
        let mut pairs = Vec::new();
        for rival in ["stopped rival", "running rival", "new process"] {
            // The hash tag puts the key on the first master.
            let name = format!("{{b}}{restart}{}", pairs.len());
            let file = env::temp_dir().join(format!("tower-redis-lock-{}", uuid::Uuid::new_v4()));
            let start = |role: &str| {
                let mut command = Command::new(env::current_exe().unwrap());
                command.args(["--nocapture", "--ignored", "--exact", std::thread::current().name().unwrap()]);
                command.env(ROLE, [role, &url, &master, &name, file.to_str().unwrap()].join("\n"));
                Process::start(&mut command, "it is this test program")
            };
            let holder = start("holder");
            holder.stdout.until("working alone").await;
            let process = start(rival);
            process.stdout.until("started").await;
            pairs.push((rival, holder, process, file));
        }
        sleep(secs(1)).await;
        for (rival, holder, process, _) in &mut pairs {
            holder.pause().await;
            if *rival == "stopped rival" {
                process.pause().await;
            }
        }
        cluster.nodes[0].restart().await;
        // The master refuses locks for its first 2 s.
        sleep(secs(1)).await;
        for (_, holder, process, _) in &mut pairs {
            holder.resume();
            process.resume();
        }
        for (rival, _holder, process, file) in pairs {
            if !process.stdout.until("working").await.contains("alone") {
                overlaps.push((restart, rival));
            }
            std::fs::remove_file(file).unwrap();
        }
    }
    assert_eq!(overlaps, []);
}
