//! Whether a release that finds its token gone counts as a lost lock, by the time of its reply.

use std::pin::pin;

use futures_util::FutureExt;
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{ms, secs};
use tokio::time::{sleep, timeout};
use tower_redis_lock::telemetry::names::LOST;

fn lost_and_not_owned(recorded: &Recorded) -> (f64, f64) {
    (recorded.sum(LOST, &[]), recorded.releases("not_owned"))
}

#[tokio::test(start_paused = true)]
async fn loss_counts_only_if_the_reply_arrives_over_1_ms_before_the_lease_or_the_cooldown_ends() {
    // A TTL of 100 ms gives a lease of 97 ms. The work outlasts a cooldown of 2 ms.
    for (cooldown, end) in [(0, 97), (2, 97), (50, 50), (500, 97)] {
        for (reply_at, lost) in [(end - 2, 1.0), (end - 1, 0.0)] {
            let (store, recorded) = (ScriptedStore::new(), Recorded::start());
            let guard =
                locker(store.clone(), quick().ttl(ms(100))).acquire_unsupervised(&key("k")).await.unwrap();
            guard.held().hold_at_least(ms(cooldown));
            store.delete(&key("k"));
            sleep(ms(5)).await;
            for op in [Op::Release, Op::HandOver] {
                store.next(op, [Act::LateReply(ms(reply_at - 5))]);
            }
            guard.release().await.unwrap_err();
            assert_eq!(lost_and_not_owned(&recorded), (lost, 1.0), "{cooldown} ms, reply at {reply_at} ms");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn background_release_delayed_past_a_ttl_of_80_ms_counts_no_loss() {
    for has_next_holder in [false, true] {
        let (store, recorded) = (ScriptedStore::new(), Recorded::start());
        let guard = locker(store.clone(), quick().ttl(ms(80))).acquire_unsupervised(&key("k")).await.unwrap();
        sleep(ms(5)).await;
        store.next(Op::Release, [Act::Slow(ms(100))]);
        drop(guard);
        sleep(ms(90)).await;
        if has_next_holder {
            store.rival_takes(&key("k"));
        }
        sleep(secs(1)).await;
        assert_eq!(lost_and_not_owned(&recorded), (0.0, 1.0));
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_release_whose_resend_arrives_after_the_cooldown_counts_no_loss() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let guard = locker(store.clone(), quick()).acquire_unsupervised(&key("k")).await.unwrap();
    guard.held().hold_at_least(ms(4));
    store.next(Op::HandOver, [Act::LoseReply, Act::Slow(ms(5))]);
    timeout(ms(1), guard.release()).await.unwrap_err();
    sleep(secs(1)).await;
    assert_eq!(lost_and_not_owned(&recorded), (0.0, 1.0));
}

#[tokio::test(start_paused = true)]
async fn stalled_handover_whose_waiter_has_removed_the_token_counts_no_loss() {
    let (store, recorded, name) = (ScriptedStore::new(), Recorded::start(), key("k"));
    let locker = locker(store.clone(), quick().ttl(secs(30)).max_wait(secs(1)));
    let guard = locker.acquire_unsupervised(&name).await.unwrap();
    let mut waiter = pin!(locker.acquire_unsupervised(&name));
    timeout(ms(5), &mut waiter).await.unwrap_err();

    // The holder's future is no longer polled just before it sends the command.
    store.next(Op::HandOver, [Act::Pend(1)]);
    let mut release = pin!(guard.release());
    assert!(release.as_mut().now_or_never().is_none());
    drop(waiter.await);
    sleep(ms(5)).await;
    assert!(store.is_free(&name));

    drop(release.await);
    assert_eq!(lost_and_not_owned(&recorded), (0.0, 1.0));
}

#[tokio::test(start_paused = true)]
async fn loss_counts_once_whether_the_watch_or_the_release_is_answered_first() {
    let (store, recorded) = (ScriptedStore::distant(ms(2)), Recorded::start());
    let locker = locker(store.clone(), quick());
    for (earlier_losses, work) in (240..270).enumerate() {
        let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
        store.delete(&key("k"));
        sleep(ms(work)).await;
        guard.release().await.unwrap_err();
        sleep(secs(1)).await;
        assert_eq!(recorded.sum(LOST, &[]), earlier_losses as f64 + 1.0, "work of {work} ms");
    }
    assert!(recorded.releases("not_owned") > 0.0 && recorded.releases("skipped") > 0.0);
}

#[tokio::test(start_paused = true)]
async fn log_of_a_deleted_lock_names_a_flush() {
    let (store, logged) = (ScriptedStore::new(), Logged::start());
    let guard = locker(store.clone(), quick()).acquire_unsupervised(&key("k")).await.unwrap();
    store.delete(&key("k"));
    guard.release().await.unwrap_err();
    assert!(logged.lines_with("lock lost").concat().contains("flush"), "{}", logged.text());
}
