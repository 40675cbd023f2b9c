//! Watched keys: losses are noticed and waiters wake immediately. Without a watch, both take
//! longer.

use test_support::doubles::Tune;
use test_support::doubles::logged::Logged;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::running::Running;
use tokio::time::{Instant, sleep};
use tower_redis_lock::LostReason;
use tower_redis_lock::store::custom::Change;
use tower_redis_lock::telemetry::names::{LOST, WAKEUPS, WATCH_UP};

async fn check_noticed_at_once(lose: impl FnOnce(&ScriptedStore), expected: LostReason) {
    let (store, recorded) = (ScriptedStore::with_watch(), Recorded::start());
    let locker = locker(store.clone(), quick());
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    sleep(ms(300)).await;
    assert!(store.is_watched(&key("k")));
    assert_eq!(recorded.sum(WATCH_UP, &[]), 1.0);
    let start = Instant::now();
    lose(&store);
    let reason = guard.held().lost().await;
    assert!(start.elapsed() <= ms(1), "{:?}", start.elapsed());
    assert_eq!(reason, expected);
    assert_eq!(store.count(Op::Renew), 0);
    assert_eq!(recorded.sum(LOST, &[("reason", expected.as_str())]), 1.0);
}

#[tokio::test(start_paused = true)]
async fn key_notification_reports_a_lock_takeover_to_the_holder_immediately() {
    check_noticed_at_once(|store| drop(store.take_over(&key("k"))), LostReason::TakenOver).await;
}

#[tokio::test(start_paused = true)]
async fn key_notification_reports_a_deleted_lock_to_the_holder_immediately() {
    check_noticed_at_once(|store| store.delete(&key("k")), LostReason::Deleted).await;
}

#[tokio::test(start_paused = true)]
async fn thousand_locks_acquired_together_all_get_key_change_notifications() {
    let store = ScriptedStore::with_watch();
    let locker = locker(store.clone(), quick());
    let keys: Vec<_> = (0..1_000).map(|index| key(&format!("k{index}"))).collect();
    let mut guards = Vec::new();
    for key in &keys {
        guards.push(locker.acquire_unsupervised(key).await.unwrap());
    }
    sleep(ms(300)).await;
    let unwatched = keys.iter().filter(|key| !store.is_watched(key)).count();
    assert_eq!(unwatched, 0);
}

#[tokio::test(start_paused = true)]
async fn briefly_held_lock_does_not_subscribe_to_key_change_notifications() {
    let store = ScriptedStore::with_watch();
    let guard = locker(store.clone(), quick()).acquire_unsupervised(&key("k")).await.unwrap();
    sleep(ms(200)).await;
    guard.release().await.unwrap();
    sleep(secs(5)).await;
    assert_eq!(store.watches(), 0);
}

#[tokio::test(start_paused = true)]
async fn spurious_key_change_notification_does_not_lose_the_lock() {
    let store = ScriptedStore::with_watch();
    let guard = locker(store.clone(), quick()).acquire_unsupervised(&key("k")).await.unwrap();
    sleep(ms(300)).await;
    for _ in 0..50 {
        store.push(Change::Key(key("k")));
        store.push(Change::All);
        store.push(Change::Key(key("unknown")));
        sleep(ms(100)).await;
        assert!(guard.held().is_held());
    }
    assert!(store.is_watched(&key("k")), "still watched");
    guard.release().await.unwrap();
}

/// Redis reports them to all connections, whichever database was flushed.
#[tokio::test(start_paused = true)]
async fn burst_of_flush_notifications_causes_a_bounded_number_of_lock_reads() {
    const LOCKS: usize = 200;
    const FLUSHES: usize = 5_000;
    let store = ScriptedStore::with_watch();
    let locker = locker(store.clone(), quick());
    let mut guards = Vec::new();
    for index in 0..LOCKS {
        guards.push(locker.acquire_unsupervised(&key(&format!("k{index}"))).await.unwrap());
    }
    sleep(ms(300)).await;
    let before = store.looks();
    (0..FLUSHES).for_each(|_| store.push(Change::All));
    sleep(ms(100)).await;
    let looks = store.looks() - before;
    assert!((LOCKS..20 * FLUSHES).contains(&looks), "{looks} questions");
    store.delete(&key("k7"));
    assert_eq!(guards[7].held().lost().await, LostReason::Deleted);
}

#[tokio::test(start_paused = true)]
async fn lock_still_gets_key_change_notifications_after_renewals() {
    let store = ScriptedStore::with_watch();
    let guard = locker(store.clone(), quick()).acquire_unsupervised(&key("k")).await.unwrap();
    sleep(secs(20)).await;
    // Redis also reports renewals of this process.
    store.push(Change::Key(key("k")));
    sleep(secs(20)).await;
    let start = Instant::now();
    store.delete(&key("k"));
    guard.held().lost().await;
    assert!(start.elapsed() <= ms(1), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn waiter_wakes_when_another_process_releases() {
    let (store, recorded) = (ScriptedStore::with_watch(), Recorded::start());
    let rival = store.rival_takes(&key("k"));
    let locker = locker(store.clone(), quick().max_wait(secs(60)).retry(secs(20), secs(20)));
    let waiter = Running::start(async move { locker.acquire_unsupervised(&key("k")).await.map(drop) });
    eventually("the waiter to watch", secs(5), async || store.is_watched(&key("k"))).await;
    let start = Instant::now();
    store.free_as(&key("k"), &rival);
    waiter.end().await.unwrap();
    assert!(start.elapsed() <= ms(1), "not at the next attempt: {:?}", start.elapsed());
    assert_eq!(recorded.sum(WAKEUPS, &[("cause", "push")]), 1.0);
    recorded.check_settled(1).await;
}

#[tokio::test(start_paused = true)]
async fn broken_key_watch_falls_back_to_renewals_for_loss_detection_and_polling_for_waiters() {
    let (store, recorded, logged) = (ScriptedStore::with_watch(), Recorded::start(), Logged::start());
    store.break_watch();
    let locker = locker(store.clone(), quick().max_wait(secs(60)));
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    sleep(ms(300)).await;
    assert_eq!(recorded.sum(WATCH_UP, &[]), 0.0);
    let start = Instant::now();
    let rival = store.take_over(&key("k"));
    assert_eq!(guard.held().lost().await, LostReason::TakenOver);
    assert!(start.elapsed() > ms(100) && start.elapsed() <= secs(1), "{:?}", start.elapsed());
    let waiter = Running::start(async move { locker.acquire_unsupervised(&key("k")).await.map(drop) });
    sleep(secs(2)).await;
    let freed = Instant::now();
    store.free_as(&key("k"), &rival);
    waiter.end().await.unwrap();
    assert!(freed.elapsed() <= ms(502), "within one step of the retries: {:?}", freed.elapsed());
    let failures = logged.lines_with("failed");
    assert!(failures.len() == 1 && failures[0].contains("lock watch failed"), "{failures:?}");
}

#[tokio::test(start_paused = true)]
async fn key_watch_reconnects_and_detects_a_lock_deleted_while_it_was_down() {
    let (store, recorded) = (ScriptedStore::with_watch(), Recorded::start());
    let guard = locker(store.clone(), quick()).acquire_unsupervised(&key("k")).await.unwrap();
    sleep(ms(300)).await;
    store.break_watch();
    eventually("the watch to be closed", secs(5), async || recorded.sum(WATCH_UP, &[]) == 0.0).await;
    store.delete(&key("k"));
    store.repair_watch();
    let start = Instant::now();
    assert_eq!(guard.held().lost().await, LostReason::Deleted);
    assert!(start.elapsed() <= ms(600), "{:?}", start.elapsed());

    let again = locker(store.clone(), quick()).acquire_unsupervised(&key("k")).await.unwrap();
    eventually("the key to be watched", secs(5), async || store.is_watched(&key("k"))).await;
    store.delete(&key("k"));
    again.held().lost().await;
    assert!(store.watches() >= 2);
}

#[tokio::test(start_paused = true)]
async fn lock_losses_are_detected_within_a_second_after_a_long_outage() {
    for _ in 0..10 {
        let store = ScriptedStore::with_watch();
        let guard =
            locker(store.clone(), quick().ttl(secs(900))).acquire_unsupervised(&key("k")).await.unwrap();
        sleep(ms(300)).await;
        store.break_watch();
        store.delete(&key("k"));
        sleep(secs(30)).await;
        store.repair_watch();
        let start = Instant::now();
        guard.held().lost().await;
        assert!(start.elapsed() <= secs(1), "{:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn notification_connection_is_closed_after_a_minute_without_watched_keys() {
    let (store, recorded) = (ScriptedStore::with_watch(), Recorded::start());
    let locker = locker(store.clone(), quick());
    for (pause, watches) in [(secs(50), 1), (secs(70), 1), (secs(1), 2)] {
        let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
        sleep(secs(5)).await;
        assert!(store.is_watched(&key("k")));
        assert_eq!((store.watches(), recorded.sum(WATCH_UP, &[])), (watches, 1.0));
        guard.release().await.unwrap();
        sleep(pause).await;
    }
}

#[tokio::test(start_paused = true)]
async fn release_wakes_a_waiter_even_if_a_local_holder_watches_the_same_key() {
    let store = ScriptedStore::with_watch();
    // The pauses are so long that only a reported change can wake the waiter.
    let patient = quick().ttl(secs(60)).max_wait(secs(50)).retry(secs(40), secs(40));
    let locker = locker(store.clone(), patient);
    // Both send an attempt, and the second one is executed first.
    store.next(Op::Acquire, [Act::Slow(ms(20)), Act::Do]);
    let waiter = Running::start({
        let locker = locker.clone();
        async move {
            let start = Instant::now();
            (locker.acquire_unsupervised(&key("k")).await.is_ok(), start.elapsed())
        }
    });
    sleep(ms(10)).await;
    let held = locker.try_guard(&key("k")).await.unwrap();
    sleep(secs(1)).await;
    held.release().await.unwrap();
    let (acquired, waited) = waiter.end().await;
    assert!(acquired && waited < secs(2), "{acquired}, after {waited:?}");
}

#[tokio::test(start_paused = true)]
async fn burst_of_key_change_notifications_causes_only_rate_limited_reads() {
    let store = ScriptedStore::with_watch();
    let locker = locker(store.clone(), quick().ttl(secs(30)));
    let keys: Vec<_> = (0..10).map(|index| key(&format!("k{index}"))).collect();
    let mut guards = Vec::new();
    for key in &keys {
        guards.push(locker.acquire_unsupervised(key).await.unwrap());
    }
    sleep(ms(300)).await;
    let before = store.looks();
    for _ in 0..100 {
        keys.iter().for_each(|key| store.push(Change::Key(key.clone())));
        sleep(ms(1)).await;
    }
    // Three for each key, and then one for each key in 100 ms.
    assert!((30..=60).contains(&(store.looks() - before)), "{} questions", store.looks() - before);
    eventually("all renewals", secs(20), async || store.count(Op::Renew) >= 10).await;
    sleep(ms(1)).await;
    let looks = store.looks() - before;
    assert!((40..75).contains(&looks), "{looks} questions: each key is watched again");
    let start = Instant::now();
    store.delete(&keys[7]);
    assert_eq!(guards[7].held().lost().await, LostReason::Deleted);
    assert!(start.elapsed() <= ms(1), "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn key_watch_whose_reads_keep_failing_retries_at_a_limited_rate() {
    let store = ScriptedStore::with_watch();
    store.panic_at_looks();
    store.rival_takes(&key("k"));
    let locker = locker(store.clone(), quick().max_wait(secs(40)));
    let (name, other) = (key("k"), key("held"));
    let _held = locker.acquire_unsupervised(&other).await.unwrap();
    let (refused, ()) = tokio::join!(locker.acquire_unsupervised(&name), async {
        for _ in 0..10 {
            sleep(secs(1)).await;
            store.push(Change::All);
        }
    });
    refused.unwrap_err();
    let looks = store.looks();
    assert!((40..100).contains(&looks), "{looks} questions about two keys in 40 s");
}

#[tokio::test(start_paused = true)]
async fn notification_health_gauge_is_not_set_while_all_key_reads_fail() {
    let (store, recorded) = (ScriptedStore::with_watch(), Recorded::start());
    store.panic_at_looks();
    let _held = locker(store.clone(), quick()).acquire_unsupervised(&key("k")).await.unwrap();
    sleep(secs(1)).await;
    assert!(store.looks() > 0);
    assert!(recorded.sum(WATCH_UP, &[]).is_nan());
}

#[tokio::test(start_paused = true)]
async fn watch_up_becomes_nan_if_the_watch_breaks_at_any_time_after_the_last_release() {
    for idle in [0, 1, 3, 30, 70] {
        let (store, recorded) = (ScriptedStore::with_watch(), Recorded::start());
        let locker = locker(store.clone(), quick());
        locker.with_lock(&key("k"), |_| sleep(secs(1))).await.unwrap();
        sleep(secs(idle)).await;
        let commands = store.commands() + store.looks();
        store.break_watch();
        sleep(secs(10)).await;
        store.repair_watch();
        sleep(secs(65)).await;
        assert!(recorded.sum(WATCH_UP, &[]).is_nan(), "broken after {idle} s");
        assert_eq!(store.commands() + store.looks(), commands, "an idle process sends no commands");
    }
}

/// In a cluster, one node can report a key just after the connection to another node has closed.
#[tokio::test(start_paused = true)]
async fn watch_up_becomes_nan_if_the_last_release_is_reported_after_the_watch_has_closed() {
    let (store, recorded) = (ScriptedStore::with_watch(), Recorded::start());
    let locker = locker(store.clone(), quick());
    let guard = locker.acquire_unsupervised(&key("k")).await.unwrap();
    sleep(ms(300)).await;
    store.push(Change::Closed);
    drop(guard);
    store.push(Change::Key(key("k")));
    sleep(secs(65)).await;
    assert!(recorded.sum(WATCH_UP, &[]).is_nan());
}

#[tokio::test(start_paused = true)]
async fn watch_up_stays_0_between_requests_if_each_read_times_out_after_its_request_has_ended() {
    for pause in [20, 55] {
        let (store, recorded) = (ScriptedStore::with_watch(), Recorded::start());
        let locker = locker(store.clone(), quick());
        let request = async || locker.with_lock(&key("k"), |_| sleep(secs(1))).await.unwrap();
        store.time_out_looks_after(Some(secs(5)));
        request().await;
        sleep(secs(5)).await;
        for second in 0..10 * pause {
            assert_eq!(recorded.sum(WATCH_UP, &[]), 0.0, "after {second} s, with pauses of {pause} s");
            if second % pause == 0 { request().await } else { sleep(secs(1)).await }
        }
        store.time_out_looks_after(None);
        request().await;
        assert_eq!(recorded.sum(WATCH_UP, &[]), 1.0);
    }
}

#[tokio::test(start_paused = true)]
async fn watch_up_is_0_for_a_minute_after_the_last_failure_and_then_nan_without_any_command() {
    let (store, recorded) = (ScriptedStore::with_watch(), Recorded::start());
    let locker = locker(store.clone(), quick());
    store.time_out_looks_after(Some(secs(5)));
    locker.with_lock(&key("k"), |_| sleep(secs(1))).await.unwrap();
    sleep(secs(5)).await; // the read failed 0.75 s ago
    store.time_out_looks_after(None);
    let traffic = || (store.commands(), store.looks(), store.watches());
    let before = traffic();
    sleep(secs(58)).await;
    assert_eq!(recorded.sum(WATCH_UP, &[]), 0.0);
    sleep(secs(2)).await;
    assert!(recorded.sum(WATCH_UP, &[]).is_nan());
    sleep(secs(600)).await;
    assert_eq!(traffic(), before);
}

#[tokio::test(start_paused = true)]
async fn watch_up_stays_1_when_the_minute_after_a_failure_ends_if_the_watch_has_recovered() {
    let (store, recorded) = (ScriptedStore::with_watch(), Recorded::start());
    let locker = locker(store.clone(), quick());
    store.time_out_looks_after(Some(secs(5)));
    locker.with_lock(&key("k"), |_| sleep(secs(1))).await.unwrap();
    sleep(secs(30)).await;
    store.time_out_looks_after(None);
    let _held = locker.acquire_unsupervised(&key("k")).await.unwrap();
    for _ in 0..120 {
        sleep(secs(1)).await;
        assert_eq!(recorded.sum(WATCH_UP, &[]), 1.0);
    }
}
