//! Futures of a [`Locker`](tower_redis_lock::Locker) that are dropped.

use std::cell::Cell;

use test_support::doubles::Tune;
use test_support::doubles::cancellation::{DOWN, SLOW, check_clean, drop_after, releases_and_clean_ups};
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker, quick};
use test_support::eventually::{eventually, ms, secs};
use tokio::time::Instant;
use tower_redis_lock::telemetry::names::{CLEANUPS, WAITING};

#[tokio::test(start_paused = true)]
async fn acquisition_dropped_after_any_poll_leaves_no_lock() {
    for act in SLOW {
        for polls in 1..=6 {
            let what = format!("{act:?} dropped after {polls} polls");
            let (store, recorded) = (ScriptedStore::new(), Recorded::start());
            store.next(Op::Acquire, [act]);
            let locker = locker(store.clone(), quick());
            let ended = drop_after(polls, locker.acquire_unsupervised(&key("/k"))).await;
            let outcome = match &ended {
                Some(Ok(_)) => "acquired",
                Some(Err(_)) => "error",
                None => "cancelled",
            };
            drop(ended);
            assert_eq!(recorded.sum(WAITING, &[]), 0.0, "{what}");
            check_clean(&what, &store, &recorded, 1).await;
            assert_eq!(recorded.acquisitions(outcome), 1.0, "{what}");
            let expected = if outcome == "acquired" { (1, 0) } else { (0, 1) };
            assert_eq!(releases_and_clean_ups(&store), expected, "{what}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn acquire_retry_cancelled_after_any_poll_leaves_no_lock() {
    for act in SLOW {
        for polls in 1..=8 {
            let what = format!("{act:?} dropped after {polls} polls");
            let (store, recorded) = (ScriptedStore::new(), Recorded::start());
            let rival = store.rival_takes(&key("/k"));
            store.next(Op::Acquire, [Act::Do, act]);
            let locker = locker(store.clone(), quick().max_wait(secs(5)).retry(ms(10), ms(10)));
            let acquire = async {
                let name = key("/k");
                let guard = locker.acquire_unsupervised(&name);
                let freed = async {
                    while store.count(Op::Acquire) < 1 {
                        tokio::task::yield_now().await;
                    }
                    store.free_as(&key("/k"), &rival);
                };
                tokio::join!(guard, freed).0
            };
            let ended = drop_after(polls, acquire).await;
            store.free_as(&key("/k"), &rival);
            drop(ended);
            check_clean(&what, &store, &recorded, 1).await;
            let (releases, clean_ups) = releases_and_clean_ups(&store);
            assert!(releases + clean_ups <= 2, "{what}: {releases} releases, {clean_ups} clean-ups");
            assert!(releases <= 1 && clean_ups <= 1, "{what}: {releases} and {clean_ups}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn lock_of_a_cancelled_acquisition_is_cleaned_up_after_the_outage_ends() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    store.next(Op::Acquire, [Act::PendReply(3)]);
    store.always(Op::CleanUp, DOWN);
    store.always(Op::Release, DOWN);
    let locker = locker(store.clone(), quick());
    assert!(drop_after(1, locker.acquire_unsupervised(&key("/k"))).await.is_none());
    tokio::time::sleep(secs(1)).await;
    assert!(!store.is_free(&key("/k")));
    store.always(Op::Release, Act::Do);
    eventually("the key to be free", secs(2), async || store.is_free(&key("/k"))).await;
    recorded.check_settled(1).await;
    eventually("the cleanup to be counted", secs(5), async || {
        recorded.sum(CLEANUPS, &[("outcome", "removed")]) == 1.0
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn cleanup_of_a_cancelled_acquisition_does_not_release_another_owners_lock() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let rival = store.rival_takes(&key("/k"));
    store.next(Op::Acquire, [Act::Pend(3)]);
    let locker = locker(store.clone(), quick());
    assert!(drop_after(1, locker.acquire_unsupervised(&key("/k"))).await.is_none());
    tokio::time::sleep(secs(5)).await;
    assert_eq!(store.free_as(&key("/k"), &rival), tower_redis_lock::store::Release::Released);
    recorded.check_settled(1).await;
    assert_eq!(recorded.sum(CLEANUPS, &[("outcome", "removed")]), 0.0);
}

#[tokio::test(start_paused = true)]
async fn release_cancelled_after_any_poll_still_releases_the_lock_exactly_once() {
    for act in SLOW {
        for polls in 1..=5 {
            let what = format!("{act:?} dropped after {polls} polls");
            let (store, recorded) = (ScriptedStore::new(), Recorded::start());
            store.next(Op::Release, [act]);
            let locker = locker(store.clone(), quick());
            let guard = locker.acquire_unsupervised(&key("/k")).await.unwrap();
            let ended = drop_after(polls, guard.release()).await;
            check_clean(&what, &store, &recorded, 1).await;
            if ended.is_none() {
                assert_eq!(recorded.releases("released"), 1.0, "{what}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn with_lock_dropped_after_any_poll_releases_the_lock() {
    const ENOUGH: usize = 20;
    for polls in 1..=ENOUGH {
        let what = format!("dropped after {polls} polls");
        let (store, recorded) = (ScriptedStore::new(), Recorded::start());
        store.next(Op::Acquire, [Act::PendReply(2)]);
        store.next(Op::Release, [Act::PendReply(2)]);
        store.next(Op::Fence, [Act::PendReply(2)]);
        let locker = locker(store.clone(), quick());
        let name = key("/k");
        let has_begun = &Cell::new(false);
        let work = locker.with_lock_scoped(&name, |held| async move {
            has_begun.set(true);
            held.fencing_token().await.unwrap();
            for _ in 0..3 {
                tokio::task::yield_now().await;
            }
        });
        let ended = drop_after(polls, work).await;
        assert!(ended.is_some() || polls < ENOUGH, "{what}: later states are not tried");
        check_clean(&what, &store, &recorded, 1).await;
        assert_eq!(
            recorded.acquisitions(if has_begun.get() { "acquired" } else { "cancelled" }),
            1.0,
            "{what}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn dropped_fencing_token_call_can_be_repeated() {
    let store = ScriptedStore::new();
    store.next(Op::Fence, [Act::PendReply(2), Act::Pend(2)]);
    let guard = locker(store.clone(), quick()).acquire_unsupervised(&key("/k")).await.unwrap();
    assert!(drop_after(1, guard.held().fencing_token()).await.is_none());
    assert!(drop_after(1, guard.held().fencing_token()).await.is_none());
    let number = guard.held().fencing_token().await.unwrap();
    assert_eq!(guard.held().fencing_token().await.unwrap(), number);
}

#[tokio::test(start_paused = true)]
async fn cancelling_a_wait_for_lock_loss_leaves_the_lock_held() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let guard = locker(store.clone(), quick()).acquire_unsupervised(&key("/k")).await.unwrap();
    for _ in 0..100 {
        assert!(drop_after(1, guard.held().lost()).await.is_none());
        assert!(drop_after(1, guard.held().run(std::future::pending::<()>())).await.is_none());
    }
    assert!(guard.held().is_held());
    guard.release().await.unwrap();
    check_clean("after the release", &store, &recorded, 1).await;
}

#[tokio::test(start_paused = true)]
async fn ten_thousand_cancelled_acquisitions_send_few_commands_and_are_all_cleaned_up() {
    const CLIENTS: usize = 10_000;
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    store.always(Op::Acquire, Act::Slow(ms(10)));
    let locker = locker(store.clone(), quick().ttl(secs(30)));
    let held = locker.acquire_unsupervised(&key("held")).await.unwrap();
    for number in 0..CLIENTS {
        drop_after(1, locker.acquire_unsupervised(&key(&number.to_string()))).await;
    }
    assert!(store.count(Op::Acquire) < CLIENTS / 5, "{} attempts", store.count(Op::Acquire));
    let start = Instant::now();
    locker.acquire_unsupervised(&key("next")).await.unwrap().release().await.unwrap();
    assert!(start.elapsed() < secs(1), "{:?}", start.elapsed());
    eventually("all keys to be free", secs(3), async || store.memory().len() == 1).await;
    assert_eq!(recorded.sum(CLEANUPS, &[("outcome", "dropped")]), 0.0);
    held.release().await.unwrap();
}
