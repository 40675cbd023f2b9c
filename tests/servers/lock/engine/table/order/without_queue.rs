//! The waiters of `RedisStore::without_queue` only poll. Redis's `MONITOR` is the witness.

use std::num::NonZeroU8;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use futures_util::future::join_all;
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::eventually::{eventually, ms, secs, within};
use test_support::front::{Verdict, front};
use test_support::instances::{Arrivals, instance, instance_on, take_turn};
use test_support::lockers::{builder_on, ttl_and_wait};
use test_support::proxy::Proxy;
use test_support::redis_server::RedisServer;
use test_support::rounds::check_in_one_of_four_rounds;
use test_support::running::{Running, ends};
use tokio::time::sleep;
use tower_redis_lock::{KeeperMode, LockKey, Locker, LostReason, RedisStore};

fn store(url: &str) -> RedisStore {
    RedisStore::new(url).unwrap().without_queue()
}

fn polling(url: &str) -> Locker {
    instance_on(store(url))
}

mod contract {
    async fn make_store() -> (super::RedisStore, super::RedisServer) {
        let redis = super::RedisServer::start().await;
        (super::store(&redis.url()), redis)
    }

    tower_redis_lock::store_contract!(make_store);
}

fn wait_for(locker: Locker, keys: Vec<LockKey>) -> Running<()> {
    Running::start(async move { locker.with_locks(&keys, async |_| {}).await.unwrap() })
}

#[tokio::test]
async fn waiter_behind_a_hold_of_20_s_sends_under_100_polls_and_nothing_else() {
    let redis = RedisServer::start().await;
    let () = redis.command(&["SET", "p:k", "rival", "PX", "600000"]).await;
    let monitor = redis.monitor().await;
    let waiter = wait_for(polling(&redis.url()), vec![key("k")]);
    sleep(secs(20)).await;
    monitor.catch_up(&redis).await;
    let names: Vec<_> = monitor.naming("p:k").into_iter().map(|command| command.words[0].clone()).collect();
    assert!(names.as_chunks().0.iter().all(|poll| *poll == ["SET", "GET", "PTTL"]), "{names:?}");
    assert!((5..100).contains(&(names.len() / 3)), "{} polls", names.len() / 3);
    assert!(!redis.calls().await.contains_key("client|tracking"));
    let () = redis.command(&["DEL", "p:k"]).await;
    waiter.end().await;
}

/// The semaphore reports another holder after each of their renewals.
#[tokio::test]
async fn waiter_behind_long_holds_of_a_semaphore_sends_under_60_polls_in_8_s() {
    let (redis, semaphore) = (RedisServer::start().await, key("k").at_most(NonZeroU8::new(8).unwrap()));
    let others = (2..=8).map(|number| format!("p:place:{number}:{{p:k}}"));
    let places: Vec<_> = others.chain(["p:k".to_owned()]).collect();
    for (place, left) in places.iter().zip((290_000..).step_by(1000)) {
        let token = format!("{left:032}");
        let () = redis.command(&["SET", place, &token, "PX", &left.to_string()]).await;
    }
    let monitor = redis.monitor().await;
    let waiter = wait_for(polling(&redis.url()), vec![semaphore]);
    for place in &places {
        sleep(secs(1)).await;
        let () = redis.command(&["PEXPIRE", place, "300000"]).await;
    }
    monitor.catch_up(&redis).await;
    let polls = monitor.all("EVALSHA").len();
    assert!(!waiter.has_ended() && (2..60).contains(&polls), "{polls} polls");
}

#[tokio::test]
async fn no_kind_of_waiter_and_no_release_names_a_queue_or_watches_the_awaited_key() {
    let limited = || key("k").at_most(NonZeroU8::MIN);
    for way in ["one key", "semaphore", "later key", "nested", "no GET"] {
        let redis = RedisServer::start().await;
        let url = front(&redis, move |words, _| match words {
            ["GET", ..] if way == "no GET" => Verdict::Refuse("ERR unknown command 'GET'".to_owned()),
            _ => Verdict::Pass,
        });
        redis.rival_takes("p:k").await;
        let (locker, monitor) = (polling(&url), redis.monitor().await);
        let waiter = match way {
            "semaphore" => wait_for(locker, vec![limited()]),
            "later key" => wait_for(locker, vec![key("a"), key("k"), key("z")]),
            "nested" => Running::start(async move {
                let inner = async |_| locker.with_lock(&key("k"), async |_| {}).await.unwrap();
                locker.with_lock_scoped(&key("outer"), inner).await.unwrap();
            }),
            _ => wait_for(locker, vec![key("k")]),
        };
        eventually("several attempts", secs(60), async || monitor.naming("p:k").len() >= 12).await;
        // A watch reads the key on a connection of its own.
        let commands = monitor.naming("p:k");
        assert!(commands.iter().all(|command| command.from == commands[0].from), "{way}: {commands:?}");
        let () = redis.command(&["DEL", "p:k"]).await;
        waiter.end().await;
        monitor.catch_up(&redis).await;
        assert_eq!((monitor.naming("p:queue:{p:k}"), redis.get("p:k").await), (vec![], None), "{way}");
    }
}

#[tokio::test]
async fn instances_with_and_without_a_queue_never_overlap() {
    let (redis, inside) = (RedisServer::start().await, Arc::new(AtomicU32::new(0)));
    let lockers =
        [polling(&redis.url()), polling(&redis.url()), instance(&redis.url()), instance(&redis.url())];
    let turns = async |locker: &Locker| {
        for _ in 0..15 {
            let work = async |_| {
                let others = inside.fetch_add(1, SeqCst);
                sleep(ms(3)).await;
                inside.fetch_sub(1, SeqCst);
                others
            };
            assert_eq!(locker.with_lock_scoped(&key("k"), work).await.unwrap(), 0);
        }
    };
    join_all(lockers.iter().chain(&lockers).map(turns)).await;
    assert_eq!(redis.get("p:k").await, None);
}

#[tokio::test]
async fn requests_of_one_process_keep_their_order_and_get_the_lock_by_handover() {
    check_in_one_of_four_rounds(async || {
        let redis = RedisServer::start().await;
        let (locker, mut arrivals) = (polling(&redis.url()), Arrivals::at(&key("k")));
        redis.rival_takes("p:k").await;
        for _ in 0..5 {
            arrivals.add_waiting(&locker).await;
        }
        let monitor = redis.monitor().await;
        let () = redis.command(&["DEL", "p:k"]).await;
        arrivals.ran_in_order().await?;
        monitor.catch_up(&redis).await;
        // Only a handover overwrites the key. The process had to wait, so after three turns, it pauses for other
        // clients instead.
        let sets = monitor.commands_on("SET", "p:k");
        match sets.iter().filter(|set| !set.words.iter().any(|word| word == "NX")).count() {
            3 => Ok(()),
            handovers => Err(format!("{handovers} handovers")),
        }
    })
    .await;
}

#[tokio::test]
async fn holder_still_notices_a_deleted_key_long_before_its_renewal() {
    let redis = RedisServer::start().await;
    let guard = polling(&redis.url()).acquire_unsupervised(&key("k")).await.unwrap();
    let () = redis.command(&["DEL", "p:k"]).await;
    assert_eq!(within("the loss", secs(30), guard.held().lost()).await, LostReason::Deleted);
}

/// The busy instance would overtake the quiet one for 0.5 s at a time. Each further time means that the quiet
/// one's polls have missed a pause.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn quiet_instance_is_served_within_1_s_beside_two_clients_in_a_loop_on_another() {
    let redis = RedisServer::start_aged().await;
    let permit = key("permit").at_most(NonZeroU8::MIN);
    let refusals =
        join_all([(key("short"), 20), (key("long"), 150), (permit, 20)].map(async |(key, work)| {
            let instance =
                || builder_on(store(&redis.url()), "p:", ttl_and_wait(secs(30), secs(1))).build().unwrap();
            let (busy, quiet) = (instance(), instance());
            let turn = async |locker: &Locker| locker.with_lock(&key, |_| sleep(ms(work))).await.is_ok();
            let in_a_loop = async || {
                loop {
                    turn(&busy).await;
                }
            };
            let requests = async {
                let mut refused = 0;
                for _ in 0..12 {
                    sleep(ms(250)).await;
                    refused += u32::from(!turn(&quiet).await);
                }
                refused
            };
            tokio::select! {
                refused = requests => refused,
                _ = join_all([in_a_loop(), in_a_loop()]) => unreachable!(),
            }
        }));
    let refusals = refusals.await;
    assert!(refusals.iter().sum::<u32>() <= 3, "{refusals:?} of 12 each");
}

/// A store with a queue logs its suspension under this load.
#[tokio::test]
async fn waiters_for_100_keys_log_no_suspension_and_are_all_served_after_a_stall_and_slow_replies() {
    let (redis, logged) = (RedisServer::start().await, Logged::start());
    let proxy = Proxy::on_another_thread_to(redis.addr()).await;
    let settings = ttl_and_wait(secs(300), secs(120)).command_timeout(secs(2));
    let locker = builder_on(store(&proxy.url()), "p:", settings).keeper(KeeperMode::Task).build().unwrap();
    take_turn(&locker, &key("free")).await;
    let mut waiters = Vec::new();
    for number in 0..100 {
        let () = redis.command(&["SET", &format!("p:{number}"), "rival", "PX", "600000"]).await;
        waiters.push(wait_for(locker.clone(), vec![key(&number.to_string())]));
    }
    proxy.delay_replies(ms(200));
    sleep(secs(2)).await;
    proxy.freeze();
    sleep(secs(3)).await;
    let () = redis.command(&["FLUSHALL"]).await;
    proxy.delay_replies(ms(0));
    proxy.unfreeze();
    ends(waiters).await;
    assert_eq!(logged.lines_with("lock queue"), [""; 0]);
    eventually("no key to be left", secs(30), async || redis.keys("p:[0-9]*").await.is_empty()).await;
}

#[tokio::test]
async fn calls_jobs_and_fills_wait_for_another_instance_and_then_run() {
    let redis = RedisServer::start().await;
    let (holder, locker) = (polling(&redis.url()), polling(&redis.url()));
    let (places, job, fill) =
        (key("tenant").at_most(NonZeroU8::new(3).unwrap()).places(), key("job"), key("fill"));
    let held = [&places[1], &job, &fill].map(|key| holder.acquire_unsupervised(key));
    let guards = join_all(held).await;
    let release = async {
        sleep(ms(500)).await;
        drop(guards);
    };
    let (all, ran, filled, ()) = tokio::join!(
        locker.with_locks(&places, async |locks| locks.len()),
        locker.run_once(&job, secs(60), async |_| Ok::<_, String>(())),
        locker.single_flight(&fill, async || Ok::<_, String>(None), async |_| Ok(7)),
        release,
    );
    assert_eq!((all.unwrap(), ran.unwrap(), filled.unwrap()), (3, Ok(true), Ok(7)));
}
