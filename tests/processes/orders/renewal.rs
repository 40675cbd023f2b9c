//! Renewal of locks with a real Redis, and losses.

use test_support::eventually::{eventually, eventually_some, ms, secs};
use test_support::http::Refusal;
use test_support::log_lines::{Level, logged_at_us};
use test_support::orders_process::{Orders, RunningOrders, key_of};
use test_support::proxy::Proxy;
use test_support::redis_server::{RIVAL, RedisServer};
use test_support::running::{Running, ends};
use test_support::settled::{check_lost, check_no_orphans, check_orphans_expire, check_settled};

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn disconnected_holder_notices_the_loss_before_the_next_holder_starts() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let cut_off = Orders::at(&proxy.url()).ttl("3s").notify_on_lost().start().await;
    let other = Orders::on(&redis).ttl("3s").max_wait("30s").start().await;
    let first = cut_off.start_to_ship("42", 6500);
    cut_off.until_handler_has_its_token().await;
    proxy.freeze();
    let second = other.start_to_ship("42", 3000);

    let logged =
        eventually_some("the loss to be logged", secs(20), async || orders_warning(&cut_off, "unconfirmed"))
            .await;
    check_lost(&cut_off, &["unconfirmed"]).await;
    eventually("the second handler to run", secs(20), async || {
        other.metric("tower_lock_held", &[]).await == 1.0
    })
    .await;
    let token = redis.get(&key_of("42")).await;
    // The commands that the first sent while it was disconnected arrive now.
    proxy.unfreeze();
    let (first, second) = (first.end().await.shipped(), second.end().await.shipped());
    assert!(token.is_some());
    // 200 ms for a busy machine.
    assert!(logged_at_us(&logged) <= second.start_us + 200_000, "logged too late: {logged}, {second:?}");
    assert!(second.fencing_token > first.fencing_token);
    assert_eq!(other.releases("released").await, 1.0, "only the second holder released its key");
    check_lost(&other, &[]).await;
    check_settled(&cut_off, Some(1)).await;
    check_settled(&other, Some(1)).await;
    check_no_orphans(&redis, secs(3)).await;
}

fn orders_warning(orders: &RunningOrders, word: &str) -> Option<String> {
    orders.log().at_least(Level::Warn).into_iter().find(|line| line.contains(word))
}

#[tokio::test]
async fn process_paused_beyond_its_ttl_does_not_modify_the_new_owners_lock() {
    let redis = RedisServer::start().await;
    let mut orders = Orders::on(&redis).ttl("6s").start().await;
    let key = key_of("42");
    let shipping = orders.start_to_ship("42", 60_000);
    orders.until_handler_has_its_token().await;
    orders.pause().await;
    redis.until_no_key(&key, secs(10)).await;
    redis.rival_takes(&key).await;
    let monitor = redis.monitor().await;
    orders.resume();

    shipping.end().await.refused(Refusal::LockLost);
    assert_eq!(redis.get(&key).await.as_deref(), Some(RIVAL));
    eventually("the loss to be counted", secs(10), async || orders.losses().await.len() == 1).await;
    check_settled(&orders, Some(1)).await;
    monitor.catch_up(&redis).await;
    for command in ["SET", "DEL", "PEXPIRE"] {
        let mut writes = monitor.commands_on(command, &key);
        // A script that finds another owner tests whether the server accepts writes. `NX` changes nothing.
        writes.retain(|write| write.words[2..] != ["", "NX", "PX", "1"]);
        assert_eq!(writes, [], "written to the rival's key");
    }
}

#[tokio::test]
async fn response_of_a_handler_paused_for_longer_than_its_ttl_is_500() {
    let redis = RedisServer::start().await;
    let mut orders = Orders::on(&redis).ttl("6s").start().await;
    let shipping = orders.start_to_ship("42", 4000);
    redis.until_handler_runs("42").await;
    orders.pause().await;
    redis.until_no_key(&key_of("42"), secs(20)).await;
    orders.resume();

    // After the pause, the timer of the handler and the deadline are both due. The deadline must be checked first.
    shipping.end().await.refused(Refusal::LockLost);
    check_settled(&orders, Some(1)).await;
    check_no_orphans(&redis, secs(6)).await;
}

#[tokio::test]
async fn request_gets_503_and_leaves_no_key_if_the_successful_acquire_reply_arrives_too_late() {
    let redis = RedisServer::start().await;
    let proxy = Proxy::to(redis.addr()).await;
    let orders = Orders::at(&proxy.url()).max_wait("0s").default_timeout().start().await;
    proxy.delay_replies(secs(3));
    orders.ship("42", 0).await.refused(Refusal::StoreUnavailable);
    redis.until_no_key(&key_of("42"), secs(20)).await;
    proxy.delay_replies(ms(0));
    eventually("a request to be served again", secs(20), async || orders.ship("42", 0).await.is_served())
        .await;

    check_settled(&orders, None).await;
    check_no_orphans(&redis, secs(30)).await;
}

#[tokio::test]
async fn lock_of_a_stuck_handler_ends_after_max_hold() {
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).ttl("6s").option("--max-hold", "7s").start().await;
    orders.ship("42", 60_000).await.refused(Refusal::LockLost);

    orders.log().until("lock left to expire").await;
    check_orphans_expire(&redis, secs(6)).await;
    check_lost(&orders, &["max_hold"]).await;
    check_settled(&orders, Some(1)).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn handlers_that_block_all_threads_keep_their_locks() {
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).ttl("3s").start().await;
    // Enough handlers to block every worker thread. Each gets its fencing token before it blocks.
    let all = (0..4).map(|n| {
        let path = format!("/orders/o{n}/ship?work_ms=700&block_ms=5000");
        let http = orders.http.clone();
        Running::start(async move { http.post(&path).await })
    });
    for answer in ends(all.collect()).await {
        answer.shipped();
    }
    check_lost(&orders, &[]).await;
    check_settled(&orders, Some(4)).await;
    check_no_orphans(&redis, secs(3)).await;
}

#[tokio::test]
#[cfg(target_os = "linux")]
async fn renewal_continues_if_log_lines_cannot_be_written() {
    let redis = RedisServer::start().await;
    let orders = Orders::on(&redis).ttl("6s").with_full_log().start().await;
    let lost = orders.start_to_ship("lost", 60_000);
    let kept = orders.start_to_ship("kept", 12_000);
    redis.until_handler_runs("lost").await;
    redis.until_handler_runs("kept").await;
    tokio::time::sleep(ms(400)).await;
    // The loss is noticed, and logged, by the background thread.
    let _: i64 = redis.command(&["DEL", &key_of("lost")]).await;
    lost.end().await.refused(Refusal::LockLost);
    kept.end().await.shipped();
    check_lost(&orders, &["deleted"]).await;
}
