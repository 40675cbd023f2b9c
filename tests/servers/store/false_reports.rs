//! A server that reports changes of keys which have not changed.
//!
//! Dragonfly does so after a `SET NX` that fails. It is imitated here, by a change of each script.

use test_support::doubles::key;
use test_support::eventually::{ms, secs, within};
use test_support::front::{Verdict, front};
use test_support::instances::instance;
use test_support::redis_server::RedisServer;
use test_support::running::Running;
use tokio::time::{Instant, sleep};
use tower_redis_lock::LostReason;

const FAILED_SET_NX: &str = "words[1] == 'SET' and words[4] == 'NX' and not reply";
const EACH_READ: &str = "words[1] == 'GET' and type(reply) == 'string'";

/// The URL of a server whose scripts report a key as changed after each call that meets `condition`.
fn reporting(redis: &RedisServer, condition: &'static str) -> String {
    let prelude = format!(
        "local real = redis
        local redis = {{call = real.call, pcall = function(...)
          local words, reply = {{...}}, real.pcall(...)
          if {condition} then real.call('APPEND', words[2], '') end
          return reply
        end}}\n"
    );
    front(redis, move |words, _| match words {
        ["EVAL", script, rest @ ..] => {
            let script = format!("{prelude}{script}");
            Verdict::Send(["EVAL", &script].iter().chain(rest).map(|word| word.to_string()).collect())
        }
        // The server never knows the hash of the unchanged script, so each script comes as `EVAL`.
        _ => Verdict::Pass,
    })
}

#[tokio::test]
async fn waiter_sends_under_30_scripts_a_second_despite_spurious_notifications() {
    for condition in [FAILED_SET_NX, EACH_READ] {
        let redis = RedisServer::start().await;
        redis.rival_takes("p:k").await;
        let locker = instance(&reporting(&redis, condition));
        let waiter = Running::start(async move { locker.acquire_unsupervised(&key("k")).await.map(drop) });
        sleep(secs(1)).await;
        let scripts = async || redis.calls().await.get("eval").copied().unwrap_or_default();
        let (before, began) = (scripts().await, Instant::now());
        sleep(secs(2)).await;
        let rate = (scripts().await - before) as f64 / began.elapsed().as_secs_f64();
        assert!(rate < 30.0, "{rate} scripts a second after {condition}");
        let () = redis.command(&["DEL", "p:k"]).await;
        waiter.end().await.unwrap();
    }
}

/// A new holder lets the watch trust the reports again, but not for long.
#[tokio::test]
async fn waiter_sends_few_scripts_per_holder_change_despite_spurious_notifications() {
    const TURNS: u32 = 25;
    for condition in [FAILED_SET_NX, EACH_READ] {
        let redis = RedisServer::start().await;
        redis.rival_takes("p:k").await;
        let locker = instance(&reporting(&redis, condition));
        let waiter = Running::start(async move { locker.acquire_unsupervised(&key("k")).await.map(drop) });
        sleep(secs(1)).await;
        let scripts = async || redis.calls().await.get("eval").copied().unwrap_or_default();
        let (before, began) = (scripts().await, Instant::now());
        for turn in 0..TURNS {
            let () = redis.command(&["SET", "p:k", &format!("rival_{turn}"), "PX", "60000"]).await;
            sleep(ms(80)).await;
        }
        let sent = (scripts().await - before) as f64;
        let allowed = 30.0 * (f64::from(TURNS) + began.elapsed().as_secs_f64());
        assert!(sent < allowed, "{sent} scripts after {condition}");
        let () = redis.command(&["DEL", "p:k"]).await;
        waiter.end().await.unwrap();
    }
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn holder_detects_a_deleted_lock_within_1_s_despite_spurious_notifications() {
    for condition in [FAILED_SET_NX, EACH_READ] {
        let redis = RedisServer::start().await;
        // Its first renewal is due after 40 s at the earliest.
        let guard = instance(&reporting(&redis, condition)).acquire_unsupervised(&key("k")).await.unwrap();
        sleep(ms(800)).await;
        let () = redis.command(&["DEL", "p:k"]).await;
        let began = Instant::now();
        assert_eq!(within("the loss", secs(20), guard.held().lost()).await, LostReason::Deleted);
        // The periodic check of the watch would find it a second later.
        assert!(began.elapsed() < secs(1), "{:?} after {condition}", began.elapsed());
    }
}
