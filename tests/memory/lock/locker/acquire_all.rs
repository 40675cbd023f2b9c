//! `with_locks`: the order of the locks, the common time limit, and failures of single locks.

use std::future::pending;

use test_support::doubles::cancellation::drop_after;
use test_support::doubles::recorded::Recorded;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{Tune, key, locker, prefixed_locker_builder, quick};
use test_support::eventually::{eventually, ms, secs};
use test_support::guards::Guards;
use test_support::running::{Running, ends};
use tokio::time::{Instant, sleep};
use tower_redis_lock::telemetry::names::LOST;
use tower_redis_lock::{AcquireError, LockError, LockKey, LostReason};

fn keys<const N: usize>(names: [&str; N]) -> [LockKey; N] {
    names.map(key)
}

async fn check_all_free<const N: usize>(store: &ScriptedStore, names: [&str; N]) {
    for name in names {
        eventually(&format!("{name} to be free"), ms(100), async || store.is_free(&key(name))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn each_key_is_locked_once_and_has_its_own_fencing_token() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick());
    let locks = locker.keep_all(&keys(["c", "a", "c", "b", "a"])).await.unwrap();
    let names: Vec<_> = locks.held().iter().map(|held| held.key().to_string()).collect();
    assert_eq!(names, ["c", "a", "c", "b", "a"]);
    let asked: Vec<_> = store.calls(Op::Acquire).into_iter().map(|call| call.token).collect();
    let number = async |index: usize| locks.held()[index].fencing_token().await.unwrap();
    let numbers = [number(0).await, number(1).await, number(3).await];
    assert!(numbers[0] < numbers[1] && numbers[1] < numbers[2], "{numbers:?}");
    assert_eq!(number(2).await, numbers[0]);
    assert_eq!(asked.len(), 3);
    locks.release().await.unwrap();
    assert_eq!(store.count(Op::Release), 3);
    check_all_free(&store, ["a", "b", "c"]).await;
    recorded.check_settled(3).await;
    locker.keep_all(&[]).await.unwrap().release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn calls_with_keys_in_opposite_orders_do_not_deadlock() {
    let store = ScriptedStore::new();
    store.always(Op::Acquire, Act::Slow(ms(1)));
    // Two instances, so that the store decides.
    let instances = [(); 2].map(|()| locker(store.clone(), quick().max_wait(secs(30)).retry(ms(1), ms(5))));
    let transfers = (0..200).map(|number: usize| {
        let instance = instances[number % 2].clone();
        Running::start(async move {
            let (from, to) = (fastrand::usize(..4), fastrand::usize(..4));
            let keys = [key(&from.to_string()), key(&to.to_string())];
            instance.with_locks(&keys, |_| sleep(ms(1))).await.unwrap();
        })
    });
    ends(transfers.collect()).await;
    check_all_free(&store, ["0", "1", "2", "3"]).await;
}

#[tokio::test(start_paused = true)]
async fn acquire_all_times_out_after_one_shared_max_wait_and_leaves_no_key_locked() {
    let (store, recorded) = (ScriptedStore::new(), Recorded::start());
    let locker = locker(store.clone(), quick().max_wait(secs(1)).retry(ms(10), ms(10)));
    let rivals = ["a", "b", "c"].map(|name| (name, store.rival_takes(&key(name))));
    let freeing = Running::start({
        let store = store.clone();
        async move {
            for (name, rival) in rivals {
                sleep(ms(400)).await;
                store.free_as(&key(name), &rival);
            }
        }
    });
    let start = Instant::now();
    let error = locker.keep_all(&keys(["a", "b", "c"])).await.unwrap_err();
    assert!(matches!(error, AcquireError::Contended(_)), "{error:?}");
    assert!((secs(1)..ms(1010)).contains(&start.elapsed()), "{:?}", start.elapsed());
    check_all_free(&store, ["a", "b"]).await;
    assert!(!store.is_free(&key("c")));
    freeing.end().await;
    recorded.check_settled(3).await;
}

#[tokio::test(start_paused = true)]
async fn call_that_is_dropped_at_any_poll_leaves_no_lock() {
    for act in [Act::Pend(2), Act::PendReply(2), Act::Slow(ms(5)), Act::LateReply(ms(5))] {
        for polls in 1..40 {
            let (store, recorded) = (ScriptedStore::new(), Recorded::start());
            store.always(Op::Acquire, act);
            let locker = locker(store.clone(), quick());
            let all = keys(["a", "b", "c"]);
            let ended = drop_after(polls, locker.keep_all(&all)).await.map(drop).is_some();
            check_all_free(&store, ["a", "b", "c"]).await;
            for gauge in ["tower_lock_held", "tower_lock_waiting"] {
                eventually(gauge, secs(5), async || recorded.sum(gauge, &[]) == 0.0).await;
            }
            if ended {
                break;
            }
            assert!(polls < 39, "did not end");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn work_stops_when_one_of_the_locks_is_lost_and_the_others_expire() {
    let (store, recorded) = (ScriptedStore::with_watch(), Recorded::start());
    let locker = locker(store.clone(), quick());
    for lost in ["a", "b", "c"] {
        let work = async {
            sleep(ms(300)).await;
            store.delete(&key(lost));
            pending::<()>().await;
        };
        let start = Instant::now();
        let result = locker.with_locks_scoped(&keys(["a", "b", "c"]), |_| work).await;
        assert!(matches!(result, Err(tower_redis_lock::LockError::Lost(LostReason::Deleted))), "{result:?}");
        assert!((ms(300)..=ms(301)).contains(&start.elapsed()), "{:?}", start.elapsed());
        sleep(locker.settings().ttl()).await;
        check_all_free(&store, ["a", "b", "c"]).await;
    }
    assert_eq!(recorded.sum(LOST, &[]), 3.0);
    recorded.check_settled(9).await;
}

#[tokio::test(start_paused = true)]
async fn acquire_all_fails_if_it_loses_one_lock_while_waiting_for_another() {
    let store = ScriptedStore::new();
    let rival = store.rival_takes(&key("b"));
    let waiter = Running::start({
        let locker = locker(store.clone(), quick().max_wait(secs(20)));
        async move { locker.keep_all(&keys(["a", "b"])).await.map(drop) }
    });
    sleep(secs(1)).await;
    store.take_over(&key("a"));
    sleep(secs(4)).await;
    store.free_as(&key("b"), &rival);
    let error = waiter.end().await.unwrap_err();
    assert!(
        matches!(&error, AcquireError::Store(cause) if cause.to_string().contains("taken over")),
        "{error:?}"
    );
    check_all_free(&store, ["b"]).await;
}

#[tokio::test(start_paused = true)]
async fn acquire_all_leaks_no_lock_if_the_reply_for_its_second_key_is_lost() {
    for (max_wait, is_acquired) in [(secs(2), true), (secs(0), false)] {
        let store = ScriptedStore::new();
        store.next(Op::Acquire, [Act::Do, Act::LoseReply]);
        let locker = locker(store.clone(), quick().max_wait(max_wait));
        let result = locker.keep_all(&keys(["a", "b"])).await;
        assert_eq!(result.is_ok(), is_acquired, "{result:?}");
        drop(result);
        for name in ["a", "b"] {
            eventually(name, secs(3), async || store.is_free(&key(name))).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn key_listed_both_as_a_semaphore_and_as_a_plain_lock_is_locked_exclusively() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick());
    let limited = key("k").at_most(std::num::NonZeroU8::new(3).unwrap());
    let _rival = store.rival_takes(&key("k"));
    for keys in [[limited.clone(), key("k")], [key("k"), limited]] {
        assert!(matches!(locker.keep_all(&keys).await, Err(AcquireError::Contended(_))));
    }
}

/// By their names, the order would be sorted between the places of `exports`.
#[tokio::test(start_paused = true)]
async fn calls_for_a_whole_semaphore_and_for_one_place_do_not_deadlock_on_a_shared_key() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick().max_wait(secs(10)));
    let (exports, order) = (key("exports").at_most(std::num::NonZeroU8::new(2).unwrap()), key("order"));
    let first = locker.acquire_unsupervised(&order).await.unwrap();
    let start = |keys: Vec<LockKey>| {
        let locker = locker.clone();
        Running::start(
            async move { locker.keep_all(&keys).await?.release().await.map_err(|_| unreachable!()) },
        )
    };
    let alone = start([exports.places(), vec![order.clone()]].concat());
    sleep(ms(10)).await;
    let one_of_two = start(vec![exports, order]);
    sleep(ms(10)).await;
    first.release().await.unwrap();
    let results: [Result<(), AcquireError>; 2] = [alone.end().await, one_of_two.end().await];
    assert!(results.iter().all(Result::is_ok), "{results:?}");
}

#[tokio::test(start_paused = true)]
async fn error_names_the_key_that_is_held() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), quick());
    let limited = key("limited").at_most(1.try_into().unwrap());
    store.rival_takes(&key("b"));
    store.rival_takes(&key("limited"));
    match locker.keep_all(&keys(["c", "b", "a"])).await {
        Err(AcquireError::Contended(holder)) => assert_eq!(holder.key(), Some(&key("b"))),
        other => panic!("{other:?}"),
    }
    match locker.keep_all(&[key("z"), limited.clone()]).await {
        Err(AcquireError::LimitReached(holder)) => assert_eq!(holder.key(), Some(&limited)),
        other => panic!("{other:?}"),
    }
}

/// `HeldLock::key` returns the key with the prefix.
#[tokio::test(start_paused = true)]
async fn key_with_and_without_the_prefix_is_locked_once() {
    let locker = prefixed_locker_builder(ScriptedStore::new(), "shop:", quick()).build().unwrap();
    let held = locker.acquire_unsupervised(&key("b")).await.unwrap();
    let prefixed = held.held().key().clone();
    held.release().await.unwrap();
    let locks = locker.keep_all(&[prefixed, key("c"), key("b")]).await.unwrap();
    let names: Vec<_> = locks.held().iter().map(|held| held.key().to_string()).collect();
    assert_eq!(names, ["shop:b", "shop:c", "shop:b"]);
}

fn numbered(count: usize) -> Vec<LockKey> {
    (0..count).map(|number| key(&number.to_string())).collect()
}

#[tokio::test(start_paused = true)]
async fn acquire_all_takes_the_remaining_free_keys_in_one_round_trip_after_max_wait() {
    for (count, max_wait) in [(3, ms(0)), (100, ms(0)), (100, secs(1))] {
        // One round trip is in flight when `max_wait` ends, and one is for all other keys.
        let bound = max_wait + ms(300) * 2;
        let locker = locker(ScriptedStore::distant(ms(150)), quick().max_wait(max_wait));
        let (keys, start) = (numbered(count), Instant::now());
        let locks = locker.keep_all(&keys).await.unwrap();
        assert!(start.elapsed() <= bound, "{count} keys, {max_wait:?}: {:?}", start.elapsed());
        assert!(locks.held().iter().map(|held| held.key()).eq(&keys));
    }
}

#[tokio::test(start_paused = true)]
async fn acquire_all_past_max_wait_fails_on_a_held_key_or_2000_keys_and_leaves_no_lock() {
    let store = ScriptedStore::distant(ms(150));
    let locker = locker(store.clone(), quick());
    store.rival_takes(&key("c"));
    let error = locker.keep_all(&keys(["a", "b", "c", "d"])).await.unwrap_err();
    assert!(matches!(error, AcquireError::Contended(holder) if holder.key() == Some(&key("c"))));
    check_all_free(&store, ["a", "b", "d"]).await;

    let (keys, start) = (numbered(2000), Instant::now());
    let error = locker.keep_all(&keys).await.unwrap_err();
    assert!(matches!(error, AcquireError::Store(error) if error.to_string().contains("max_wait")));
    assert!(start.elapsed() < secs(1), "{:?}", start.elapsed());
    sleep(secs(1)).await;
    assert!(keys.iter().all(|key| store.is_free(key)));
}

#[tokio::test(start_paused = true)]
async fn cached_fencing_token_is_not_returned_after_the_lock_is_lost_or_released() {
    let store = ScriptedStore::new();
    let locks = locker(store.clone(), quick()).keep_all(&keys(["a", "b"])).await.unwrap();
    let (lost, released) = (locks.held()[0].clone(), locks.held()[1].clone());
    tokio::try_join!(lost.fencing_token(), released.fencing_token()).unwrap();
    store.delete(&key("a"));
    lost.lost().await;
    drop(locks);
    assert!(matches!(lost.fencing_token().await, Err(LockError::Lost(LostReason::Deleted))));
    assert!(matches!(released.fencing_token().await, Err(LockError::Lost(LostReason::Released))));
}
