//! Each lock that Redis reports as deleted or overwritten counts once, however the lock ends.

use std::convert::Infallible;
use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use axum::{Router, routing};
use futures_util::FutureExt;
use futures_util::future::join_all;
use test_support::doubles::key;
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::lockers::tolerant;
use test_support::redis_server::{RIVAL, RedisServer, connect};
use test_support::service::{post, send};
use test_support::twemproxy::Twemproxy;
use tokio::sync::Notify;
use tokio::time::sleep;
use tower_redis_lock::telemetry::names::{HANDLERS_ABORTED, HANDOVERS, LOST, WAITING};
use tower_redis_lock::{
    HeldLock, HoldUntil, Leadership, LockLayer, Locker, OnDisconnect, OnLost, ReleaseMode, Run, Schedule,
};

use super::{WORK, locker, until_all_locks_ended, unwatched};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    Delete,
    Overwrite,
}

/// Work of 5 ms, during which another program changes the lock's key.
#[derive(Clone)]
struct Work {
    url: String,
    fault: Fault,
    /// How many keys were changed, according to the replies of Redis.
    changed: Arc<AtomicU32>,
}

impl Work {
    fn new(url: &str, fault: Fault) -> Self {
        Self { url: url.to_owned(), fault, changed: Arc::default() }
    }

    async fn run(&self, held: HeldLock) -> Result<(), Infallible> {
        let (name, mut redis) = (held.key().as_bytes(), connect(self.url.clone()).await.unwrap());
        let is_changed = match self.fault {
            Fault::None => Ok(false),
            Fault::Delete => redis::cmd("DEL").arg(name).query_async(&mut redis).await,
            Fault::Overwrite => {
                redis::cmd("SET").arg((name, RIVAL, "XX", "PX", 300_000)).query_async(&mut redis).await
            }
        };
        self.changed.fetch_add(is_changed.unwrap().into(), Ordering::Relaxed);
        sleep(WORK).await;
        Ok(())
    }

    fn changed(&self) -> f64 {
        self.changed.load(Ordering::Relaxed).into()
    }
}

/// Runs `scenario` with each fault, and without one. The scenario runs the work once.
async fn check(scenario: impl AsyncFn(Locker, Work, &Recorded)) {
    for (fault, deleted, taken_over) in
        [(Fault::None, 0.0, 0.0), (Fault::Delete, 1.0, 0.0), (Fault::Overwrite, 0.0, 1.0)]
    {
        let (redis, recorded, logged) = (RedisServer::start().await, Recorded::start(), Logged::start());
        let work = Work::new(&redis.url(), fault);
        scenario(locker(&redis.url(), unwatched()), work.clone(), &recorded).await;
        until_all_locks_ended(&recorded).await;

        let by_reason = ["deleted", "taken_over"].map(|reason| recorded.sum(LOST, &[("reason", reason)]));
        assert_eq!(by_reason, [deleted, taken_over], "{fault:?}");
        assert_eq!([recorded.sum(LOST, &[]), recorded.releases("not_owned")], [work.changed(); 2]);
        let lines = ["lock lost", "lock release failed"].map(|text| logged.lines_with(text).len() as f64);
        assert_eq!(lines, [work.changed(); 2], "{}", logged.text());
        assert_eq!(recorded.sum(HANDLERS_ABORTED, &[]), 0.0);
    }
}

#[tokio::test]
async fn loss_under_a_handler_counts_once_and_the_client_gets_200() {
    let options: [fn(LockLayer) -> LockLayer; 4] = [
        |layer| layer,
        |layer| layer.release(ReleaseMode::Background),
        |layer| layer.hold_until(HoldUntil::ResponseHead),
        |layer| layer.on_disconnect(OnDisconnect::RunToEnd),
    ];
    for option in options {
        check(async |locker, work, _| {
            let handler = async move |held: HeldLock| work.run(held).await.map(|()| "shipped");
            let route = routing::post(handler).route_layer(option(LockLayer::new(locker, key("k"))));
            let answer = send(&Router::new().route("/", route), post("/")).await;
            assert_eq!((answer.status.as_u16(), &*answer.text), (200, "shipped"));
        })
        .await;
    }
}

#[tokio::test]
async fn loss_under_with_lock_counts_once_and_lost_reason_stays_none() {
    check(async |locker, work, _| {
        let work = async |held: HeldLock| work.run(held.clone()).await.map(|()| held);
        let Ok(held) = locker.with_lock_scoped(&key("k"), work).await.unwrap();
        assert_eq!(held.lost_reason(), None);
    })
    .await;
}

#[tokio::test]
async fn loss_under_a_released_guard_counts_once_and_the_release_fails() {
    check(async |locker, work, _| {
        let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
        work.run(guard.held().clone()).await.unwrap();
        assert_eq!(guard.release().await.is_ok(), work.fault == Fault::None);
    })
    .await;
}

#[tokio::test]
async fn loss_under_a_dropped_guard_counts_once() {
    check(async |locker, work, _| {
        let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
        work.run(guard.held().clone()).await.unwrap();
    })
    .await;
}

#[tokio::test]
async fn loss_of_one_of_several_keys_or_places_counts_once() {
    for keys in [vec![key("a"), key("b")], key("k").at_most(3.try_into().unwrap()).places()] {
        check(async |locker, work, _| {
            let guards = locker.keep_all(&keys).await.unwrap();
            work.run(guards.held()[1].clone()).await.unwrap();
        })
        .await;
    }
}

#[tokio::test]
async fn loss_of_a_semaphores_second_place_counts_once() {
    check(async |locker, work, _| {
        let semaphore = key("k").at_most(2.try_into().unwrap());
        let _first = locker.acquire_unsupervised(&semaphore).await.unwrap();
        locker.with_lock_scoped(&semaphore, |held| work.run(held)).await.unwrap().unwrap();
    })
    .await;
}

#[tokio::test]
async fn loss_under_single_flight_counts_once() {
    check(async |locker, work, _| {
        locker
            .single_flight_scoped(&key("k"), async || Ok(None), |held| work.run(held))
            .await
            .unwrap()
            .unwrap();
    })
    .await;
}

#[tokio::test]
async fn loss_under_run_once_counts_once_whether_or_not_the_work_outlasts_at_least() {
    for at_least in [ms(1), secs(3600)] {
        check(async |locker, work, _| {
            let result = locker.run_once_scoped(&key("k"), at_least, |held| work.run(held)).await;
            assert_eq!(result.unwrap(), Ok(true));
        })
        .await;
    }
}

#[tokio::test]
async fn loss_under_a_scheduled_run_counts_once() {
    check(async |locker, work, recorded| {
        // The only tick is due in a moment.
        let soon = (std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 2) % 86_400;
        let schedule = Schedule::every(secs(86_400)).unwrap().offset(secs(soon));
        let has_run = Notify::new();
        let run = |run: Run| work.run(run.held().clone()).inspect(|_| has_run.notify_one());
        tokio::select! {
            () = locker.run_on_schedule("bills", schedule, run) => panic!("the job ended"),
            () = has_run.notified().then(|()| until_all_locks_ended(recorded)) => {}
            () = sleep(secs(60)) => panic!("the job did not run"),
        }
    })
    .await;
}

#[tokio::test]
async fn loss_under_a_leader_that_resigns_counts_once() {
    check(async |locker, work, _| {
        let has_run = Notify::new();
        let lead = |leader: Leadership| {
            let term = work.run(leader.held().clone()).inspect(|_| has_run.notify_one());
            term.map(move |ended| ended.map(|()| leader.stand_by()))
        };
        let drain = has_run.notified().then(|()| locker.drain(secs(60)));
        tokio::join!(locker.run_as_leader(&key("k"), lead), drain);
    })
    .await;
}

#[tokio::test]
async fn loss_under_cancelled_work_counts_once() {
    check(async |locker, work, _| {
        let (name, cancel) = (key("k"), Notify::new());
        let endless = async {
            let guard = locker.acquire_unsupervised(&name).await.unwrap();
            work.run(guard.held().clone()).await.unwrap();
            cancel.notify_one();
            pending::<()>().await;
        };
        tokio::select! {
            () = endless => panic!("the work has ended"),
            () = cancel.notified() => {}
        }
    })
    .await;
}

#[tokio::test]
async fn loss_under_panicking_work_counts_once() {
    check(async |locker, work, _| {
        let panicking = |held| work.run(held).map(|_| panic!("scripted panic"));
        assert!(
            AssertUnwindSafe(locker.with_lock_scoped(&key("k"), panicking)).catch_unwind().await.is_err()
        );
    })
    .await;
}

#[tokio::test]
async fn loss_found_by_a_handover_counts_once() {
    check(async |locker, work, recorded| {
        let name = key("k");
        let guard = locker.acquire_unsupervised(&name).await.unwrap();
        let waiter = locker.acquire_unsupervised(&name).then(async |_guard| pending::<()>().await);
        let holder = async {
            eventually("the waiter", secs(10), async || recorded.sum(WAITING, &[]) == 1.0).await;
            work.run(guard.held().clone()).await.unwrap();
            drop(guard.release().await);
        };
        tokio::select! { () = waiter => {}, () = holder => {} }
        assert_eq!(recorded.sum(HANDOVERS, &[]), 1.0 - work.changed());
    })
    .await;
}

#[tokio::test]
async fn losses_around_the_start_of_the_watch_count_once_each() {
    let (redis, recorded) = (RedisServer::start().await, Recorded::start());
    let (locker, work) = (locker(&redis.url(), tolerant()), Work::new(&redis.url(), Fault::Delete));
    join_all((200..300).map(async |age| {
        let guard = locker.acquire_unsupervised(&key(&format!("k{age}"))).await.unwrap();
        sleep(ms(age)).await;
        work.run(guard.held().clone()).await.unwrap();
        guard.release().await.unwrap_err();
    }))
    .await;
    assert_eq!([recorded.sum(LOST, &[("reason", "deleted")]), work.changed()], [100.0; 2]);
}

#[tokio::test]
async fn loss_behind_twemproxy_counts_once_if_the_work_ends_before_the_first_renewal() {
    let (proxy, recorded) = (Twemproxy::start(true).await, Recorded::start());
    let locker = locker(&proxy.url, tolerant().ttl(secs(300)).max_wait(secs(60)).on_lost(OnLost::Notify));
    for age in [ms(0), secs(1)] {
        let work = async |_| {
            sleep(age).await;
            let deleted =
                join_all(proxy.shards.iter().map(|shard| shard.command::<u32>(&["DEL", "p:k"]))).await;
            sleep(WORK).await;
            deleted.iter().sum::<u32>()
        };
        assert_eq!(locker.with_lock_scoped(&key("k"), work).await.unwrap(), 1);
    }
    assert_eq!(recorded.sum(LOST, &[("reason", "deleted")]), 2.0);
}

#[tokio::test]
async fn overlap_of_two_instances_after_a_flush_counts_once_as_taken_over() {
    let (redis, recorded) = (RedisServer::start().await, Recorded::start());
    let [first, second] = [(); 2].map(|()| locker(&redis.url(), unwatched()));
    let overlapping = async |_| {
        let () = redis.command(&["FLUSHDB"]).await;
        second.acquire_unsupervised(&key("k")).await.unwrap()
    };
    first.with_lock_scoped(&key("k"), overlapping).await.unwrap().release().await.unwrap();
    assert_eq!([recorded.sum(LOST, &[]), recorded.sum(LOST, &[("reason", "taken_over")])], [1.0; 2]);
}
