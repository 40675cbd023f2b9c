//! Calls for plain keys, limits and places do not wait for each other.

use std::num::NonZeroU8;
use std::time::Duration;

use futures_util::future::join_all;
use test_support::doubles::scripted_store::{Act, Op, ScriptedStore};
use test_support::doubles::{key, locker};
use test_support::eventually::{ms, secs};
use test_support::guards::Guards;
use tokio::time::{Instant, sleep};
use tower_redis_lock::{LockKey, LockSettings, Locker};

/// The names of additional places begin with `place:`, and these sort before and after that.
const NAMES: [&str; 4] = ["a", "bookings", "uploads", "z"];
const WORK: Duration = ms(100);

fn limited(name: &str, places: u8) -> LockKey {
    key(name).at_most(NonZeroU8::new(places).unwrap())
}

fn patient(store: &ScriptedStore) -> Locker {
    locker(store.clone(), LockSettings::builder().max_wait(secs(600)))
}

async fn call(locker: &Locker, keys: &[LockKey]) {
    let guards = locker.keep_all(keys).await.unwrap_or_else(|error| panic!("{keys:?}: {error}"));
    sleep(WORK).await;
    guards.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn acquiring_any_plus_a_specific_semaphore_place_does_not_deadlock_with_acquiring_all() {
    for (name, after) in
        ["bookings", "uploads"].into_iter().flat_map(|name| (0..8).map(move |after| (name, after)))
    {
        let store = ScriptedStore::distant(ms(1));
        let places = limited(name, 2).places();
        let (job, both) = ([&[key("a")], &places[..]].concat(), [limited(name, 2), places[1].clone()]);
        let (began, lockers) = (Instant::now(), [patient(&store), patient(&store)]);
        tokio::join!(call(&lockers[0], &job), async {
            sleep(ms(after)).await;
            call(&lockers[1], &both).await;
        });
        assert!(began.elapsed() < secs(1), "{name}, {after}: {:?}", began.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn acquiring_a_semaphore_and_one_specific_place_of_it_holds_two_distinct_places() {
    for (name, max_wait) in ["bookings", "uploads"].into_iter().flat_map(|name| [(name, 0), (name, 1)]) {
        let (store, places) = (ScriptedStore::new(), limited(name, 3).places());
        store.rival_takes(&places[0]);
        let locker = locker(store, LockSettings::builder().max_wait(secs(max_wait)));
        let guards = locker.keep_all(&[limited(name, 3), places[1].clone()]).await.unwrap();
        let held: Vec<_> = guards.held().iter().map(|held| held.key().clone()).collect();
        assert_eq!(held, [places[2].clone(), places[1].clone()]);
    }
}

/// The keys of one call for one name: none, the plain key, the limit, some places, or both of these.
fn random_keys(random: &mut fastrand::Rng, name: &str) -> Vec<LockKey> {
    let limit = limited(name, 3);
    let places: Vec<_> = limit.places().into_iter().filter(|_| random.u8(..3) > 0).collect();
    match random.u8(..8) {
        0 => vec![key(name)],
        1 => vec![limit],
        2 => places,
        3 => [places, vec![limit]].concat(),
        _ => Vec::new(),
    }
}

/// Whether the call can hold a key while it waits for a limit that sorts before it. If another call
/// has the places of that limit and wants that key, the first one gives the key back after a second.
fn is_out_of_order(of_names: &[Vec<LockKey>]) -> bool {
    let is_limit = |keys: &Vec<LockKey>| matches!(&keys[..], [only] if only.places().len() > 1);
    of_names.iter().skip_while(|keys| !is_limit(keys)).skip(1).any(|keys| !keys.is_empty())
}

#[tokio::test(start_paused = true)]
async fn random_multi_key_calls_finish_without_deadlock_and_leave_no_lock() {
    for seed in 0..300 {
        let mut random = fastrand::Rng::with_seed(seed);
        let store = ScriptedStore::with_watch();
        store.always(Op::Acquire, Act::Distant(ms(random.u64(..3))));
        let lockers: Vec<_> = (0..random.usize(1..=3)).map(|_| patient(&store)).collect();
        let (mut calls, mut bound) = (Vec::new(), Duration::ZERO);
        for _ in 0..random.usize(2..=8) {
            let of_names = NAMES.map(|name| random_keys(&mut random, name));
            // Each call may have to wait for all others, and each turn needs a few commands.
            bound += WORK * 2 + if is_out_of_order(&of_names) { secs(1) } else { Duration::ZERO };
            let mut keys = of_names.concat();
            random.shuffle(&mut keys);
            calls.push((random.choice(&lockers).unwrap(), keys, ms(random.u64(..20))));
        }
        let began = Instant::now();
        join_all(calls.iter().map(async |(locker, keys, after)| {
            sleep(*after).await;
            call(locker, keys).await;
        }))
        .await;
        let keys: Vec<_> = calls.iter().map(|(_, keys, _)| keys).collect();
        assert!(began.elapsed() <= bound, "seed {seed}: {:?} for {keys:?}", began.elapsed());
        assert!(store.memory().is_empty(), "seed {seed}");
    }
}
