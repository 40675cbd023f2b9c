//! A job that takes several places of a limit, alongside requests that take one each.

use futures_util::future::join_all;
use test_support::environment::load_factor;
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::instances::instance;
use test_support::redis_server::RedisServer;
use test_support::rounds::check_in_one_of_four_rounds;
use test_support::running::Running;
use test_support::stalls::{OVERLOADED_WAITER, Stalls};
use tokio::time::sleep;
use tower_redis_lock::Locker;

use crate::scenarios::all_places::{last_start_before_job, limited, run_jobs};

/// Turns are counted instead of the time, which depends on the machine. A job that takes one place
/// after the other is passed about once by each client for each place.
#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn waiter_for_a_whole_semaphore_is_overtaken_by_few_requests_across_two_instances() {
    let redis = RedisServer::start().await;
    let lockers = [instance(&redis.url()), instance(&redis.url())];
    for (places, clients, jobs) in [(64, 16, 1), (32, 64, 1), (32, 16, 2), (100, 16, 1)] {
        let (waited, turns) = run_jobs(&lockers, places, clients, ms(200), jobs).await;
        assert!(
            turns <= clients * 5 * jobs,
            "{places} places, {clients} clients: {turns} turns in {waited:?}"
        );
    }
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn later_request_cannot_overtake_a_job_waiting_for_the_last_place_of_a_semaphore() {
    let redis = RedisServer::start().await;
    let [slow, importer, later] = [(); 3].map(|()| instance(&redis.url()));
    let holder = slow.acquire_unsupervised(&limited(4)).await.unwrap();
    let job = Running::start(async move { importer.keep_all(&limited(4).places()).await.unwrap() });
    eventually("the job to take the free places", secs(20), async || {
        redis.keys("p:place:[234]:*").await.len() == 3
    })
    .await;
    assert!(later.guard_within(&limited(4), ms(1500)).await.unwrap_err().is_busy());
    holder.release().await.unwrap();
    let guards = job.end().await;
    assert_eq!(redis.keys("p:place:0:*").await, [], "the gate is open when the job runs");
    guards.release().await.unwrap();
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn waiter_for_a_whole_semaphore_does_not_delay_earlier_requests_of_other_instances() {
    let redis = RedisServer::start().await;
    check_in_one_of_four_rounds(async || {
        let lockers = [(); 3].map(|()| instance(&redis.url()));
        // The requests need ten turns.
        let last = Running::start(async move { last_start_before_job(&lockers, ms(400)).await }).end().await;
        if last < ms(400) * 13 { Ok(()) } else { Err(format!("the last request started after {last:?}")) }
    })
    .await;
}

#[tokio::test]
async fn two_waiters_for_a_whole_semaphore_both_succeed_after_redis_is_flushed() {
    let pair = async |seed| {
        let (redis, mut random) = (RedisServer::start().await, fastrand::Rng::with_seed(seed));
        redis.rival_takes("p:bookings").await;
        redis.rival_takes("p:place:2:{p:bookings}").await;
        let job = async || {
            instance(&redis.url()).with_locks(&limited(4).places(), |_| sleep(ms(100))).await.unwrap();
        };
        let flush = async {
            redis.until_key("p:place:4:{p:bookings}").await;
            sleep(ms(random.u64(..600))).await;
            let () = redis.command(&["FLUSHALL"]).await;
        };
        tokio::join!(job(), job(), flush);
    };
    join_all((0..10 * u64::from(load_factor())).map(pair)).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn waiter_for_a_whole_semaphore_runs_before_a_later_request_when_all_places_free_up() {
    let check_job_is_first = async |_| {
        let redis = RedisServer::start().await;
        let ([clients, importer, later], key) = ([(); 3].map(|()| instance(&redis.url())), limited(4));
        let (places, order) = (key.places(), parking_lot::Mutex::new(Vec::new()));
        let running = clients.keep_all(&places).await.unwrap();
        let is_refused = |locker: &Locker| locker.inspect().waiting().iter().any(|seen| seen.refusals() > 0);
        let stalls = Stalls::measure();
        let job = async {
            let _guards = importer.keep_all(&places).await.unwrap();
            order.lock().push("job");
        };
        let request = async {
            eventually("the job to wait", secs(20), async || is_refused(&importer)).await;
            sleep(ms(100)).await;
            later.with_lock_scoped(&key, async |_| order.lock().push("request")).await.unwrap();
        };
        let end = async {
            eventually("the request to wait", secs(20), async || is_refused(&later)).await;
            running.release().await.unwrap();
        };
        tokio::join!(job, request, end);
        if order.into_inner()[0] == "job" {
            Ok(())
        } else {
            Err(stalls.excuse(OVERLOADED_WAITER, "the request ran before the job"))
        }
    };
    check_in_one_of_four_rounds(async || {
        join_all((0..3).map(check_job_is_first)).await.into_iter().collect()
    })
    .await;
}
