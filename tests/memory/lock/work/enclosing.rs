//! Work keeps every lock that it runs under, and a cut marks them all.

use std::future::pending;

use axum::Router;
use axum::routing::post;
use futures_util::FutureExt;
use futures_util::future::join_all;
use test_support::doubles::gate::Gate;
use test_support::doubles::{key, locker};
use test_support::eventually::{ms, secs};
use test_support::guards::Guards;
use test_support::running::Running;
use test_support::service::{self, send};
use tokio::time::{Instant, sleep, timeout};
use tower_redis_lock::{Leadership, LockKey, LockLayer, LockSettings, Locker, Schedule};

use super::cut::{TTL, expires, setup};

pub(super) const CALLS: [&str; 5] = ["with_lock", "with_locks", "run_once", "single_flight", "layer"];

/// Runs `work` under the key `inner`, with the call that has this name.
pub(super) async fn call(name: &str, locker: Locker, work: impl Future<Output = ()> + Send + 'static) {
    let k = key("inner");
    match name {
        "with_lock" => drop(locker.with_lock(&k, |_| work).await),
        "with_locks" => drop(locker.with_locks(&[k, key("second")], |_| work).await),
        "run_once" => drop(locker.run_once(&k, secs(0), |_| work.map(Ok::<_, ()>)).await),
        "single_flight" => {
            drop(locker.single_flight(&k, || async { Ok(None) }, |_| work.map(Ok::<_, ()>)).await)
        }
        "with_lock_scoped" => drop(locker.with_lock_scoped(&k, |_| work).await),
        "with_locks_scoped" => drop(locker.with_locks_scoped(&[k, key("second")], |_| work).await),
        "run_once_scoped" => drop(locker.run_once_scoped(&k, secs(0), |_| work.map(Ok::<_, ()>)).await),
        _ => {
            let work = work.boxed().shared();
            let handler = post(async move || work.await).route_layer(LockLayer::new(locker, k));
            send(&Router::new().route("/", handler), service::post("/")).await;
        }
    }
}

pub(super) fn at(gate: &Gate) -> impl Future<Output = ()> + Send + use<> {
    let gate = gate.clone();
    async move { gate.pass().await }
}

/// Runs `work` in a task, under the key `outer`, and leaves it after a second.
async fn leave(place: &'static str, locker: Locker, work: impl Future<Output = ()> + Send + 'static) {
    let work = timeout(secs(1), work).map(drop);
    let caller = Running::start(async move {
        match place {
            "alone" => work.await,
            "nested" => locker.with_lock(&key("outer"), |_| work).await.unwrap(),
            "scoped" => locker.with_lock_scoped(&key("outer"), |_| work).await.unwrap(),
            "guard" => locker.acquire_unsupervised(&key("outer")).then(async |_guard| work.await).await,
            _ => locker.acquire_unsupervised(&key("outer")).await.unwrap().held().run(work).await.unwrap(),
        }
    });
    caller.end().await;
}

const PLACES: [&str; 5] = ["alone", "nested", "scoped", "guard", "run"];

/// Whether the work of this call keeps the key `outer` in this place.
fn keeps_outer(name: &str, place: &str) -> bool {
    name != "single_flight" && !["alone", "guard"].contains(&place)
}

#[tokio::test(start_paused = true)]
async fn call_whose_caller_leaves_ends_under_all_its_locks_and_then_frees_them() {
    for (name, place) in CALLS.into_iter().flat_map(|name| PLACES.map(|place| (name, place))) {
        let (gate, (store, locker), began) = (Gate::new(), setup(LockSettings::builder()), Instant::now());
        leave(place, locker.clone(), call(name, locker, at(&gate))).await;
        assert_eq!(began.elapsed(), secs(1), "{name}, {place}: the caller does not wait");
        sleep(TTL - secs(1)).await;
        let is_held = |name| !store.is_free(&key(name));
        assert_eq!([is_held("inner"), is_held("outer")], [true, keeps_outer(name, place)], "{name}, {place}");
        gate.open_for(1);
        sleep(ms(1)).await;
        assert_eq!([is_held("inner"), is_held("outer")], [false; 2], "{name}, {place}");
    }
}

#[tokio::test(start_paused = true)]
async fn cut_of_a_scoped_call_leaves_all_its_locks_to_expire() {
    for name in ["with_lock_scoped", "with_locks_scoped", "run_once_scoped"] {
        for (place, marked) in
            PLACES.map(|place| (place, if keeps_outer(name, place) { "outer" } else { "inner" }))
        {
            let (_, locker) = setup(LockSettings::builder());
            leave(place, locker.clone(), call(name, locker.clone(), pending())).await;
            assert!(expires(&locker, &key(marked)).await, "{name}, {place}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn loss_of_an_enclosing_lock_cuts_the_detached_work_that_keeps_it() {
    let ways = CALLS.into_iter().flat_map(|name| PLACES.map(|place| (name, place)));
    for (name, place) in ways.filter(|(name, place)| keeps_outer(name, place)) {
        let (store, locker) = setup(LockSettings::builder().max_hold(9 * TTL));
        leave(place, locker.clone(), call(name, locker, pending())).await;
        store.delete(&key("outer"));
        sleep(2 * TTL).await;
        assert!(store.is_free(&key("inner")), "{name}, {place}");
    }
}

#[tokio::test(start_paused = true)]
async fn cut_of_the_work_around_a_call_cuts_that_call() {
    let (_, locker) = setup(LockSettings::builder());
    let inner = |_| call("with_lock", locker.clone(), pending());
    timeout(secs(1), locker.with_lock_scoped(&key("outer"), inner)).await.unwrap_err();
    let [inner, outer] = [key("inner"), key("outer")];
    assert_eq!(tokio::join!(expires(&locker, &inner), expires(&locker, &outer)), (true, true));
}

#[tokio::test(start_paused = true)]
async fn call_that_try_join_drops_in_a_handler_ends_after_the_response() {
    let (gate, (store, locker)) = (Gate::new(), setup(LockSettings::builder()));
    store.rival_takes(&key("busy"));
    let (inner, passed) = (locker.clone(), gate.clone());
    let handler = async move || {
        let [free, busy] = [key("free"), key("busy")];
        let both =
            tokio::try_join!(inner.with_lock(&free, |_| at(&passed)), inner.with_lock(&busy, async |_| ()));
        assert!(both.unwrap_err().is_busy());
    };
    let app = Router::new().route("/", post(handler).route_layer(LockLayer::new(locker, key("outer"))));
    assert_eq!(send(&app, service::post("/")).await.status, 200);
    sleep(TTL - secs(1)).await;
    assert!(!store.is_free(&key("free")) && !store.is_free(&key("outer")));
    gate.open_for(1);
    sleep(ms(1)).await;
    assert!(store.is_free(&key("free")) && store.is_free(&key("outer")));
}

#[tokio::test(start_paused = true)]
async fn drain_waits_for_the_call_that_a_leader_has_left() {
    let (gate, (store, locker)) = (Gate::new(), setup(LockSettings::builder()));
    let (inner, passed) = (locker.clone(), gate.clone());
    let _leader = Running::start(locker.run_as_leader(&key("outer"), move |leader| {
        let work = call("with_lock", inner.clone(), at(&passed));
        async move {
            tokio::select! { () = work => {}, () = leader.shutting_down() => {} }
            Ok::<_, String>(leader.stand_by())
        }
    }));
    sleep(secs(1)).await;
    let drain = Running::start(async move { locker.drain(secs(600)).await });
    sleep(3 * TTL).await;
    assert!(!drain.has_ended() && store.held_keys().len() == 2);
    gate.open_for(1);
    let report = drain.end().await;
    assert_eq!((report.stopped(), report.unfinished(), store.held_keys()), (0, 0, vec![]));
}

#[tokio::test(start_paused = true)]
async fn leader_that_times_out_a_hung_call_is_replaced_after_two_ttls() {
    let (store, first) = setup(LockSettings::builder());
    let inner = first.clone();
    let _leader = Running::start(first.run_as_leader(&key("outer"), move |leader: Leadership| {
        let step = timeout(secs(1), call("with_lock", inner.clone(), pending()));
        step.map(move |_| Ok::<_, String>(leader.leave()))
    }));
    sleep(ms(1)).await;
    let began = Instant::now();
    drop(locker(store, LockSettings::builder()).guard_within(&key("outer"), 3 * TTL).await.unwrap());
    assert!((TTL..=2 * TTL + secs(1)).contains(&began.elapsed()), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn cut_inside_a_scheduled_run_leaves_the_key_of_the_job_to_expire() {
    let (gate, (_, locker)) = (Gate::new(), setup(LockSettings::builder()));
    let step = locker.with_settings(LockSettings::builder().max_hold(secs(5)).build().unwrap());
    let passed = gate.clone();
    let run = move |_| call("with_lock", step.clone(), at(&passed)).map(Ok::<_, String>);
    let _job = Running::start(locker.run_on_schedule("bills", Schedule::every(secs(3600)).unwrap(), run));
    while gate.arrived() == 0 {
        sleep(secs(1)).await;
    }
    sleep(secs(5)).await;
    assert!(expires(&locker, &LockKey::of_job("bills")).await);
}

#[tokio::test(start_paused = true)]
async fn chosen_limit_of_a_step_extends_default_limits_but_not_chosen_ones() {
    let hour = secs(3600);
    for name in CALLS {
        for (outer, finishes) in
            [(LockSettings::builder(), true), (LockSettings::builder().max_hold(hour), false)]
        {
            let (gate, (_, locker)) = (Gate::new(), setup(outer));
            let step = locker.with_settings(LockSettings::builder().max_hold(6 * hour).build().unwrap());
            let after = at(&gate);
            let work = async move {
                drop(step.with_lock(&key("step"), |_| sleep(5 * hour)).await);
                after.await;
            };
            let began = Instant::now();
            call(name, locker, work).await;
            assert_eq!(gate.arrived() == 1, finishes, "{name}");
            assert!(
                began.elapsed() <= 6 * hour + secs(1),
                "{name}: the default applies again after the step"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn endless_loop_of_short_steps_still_reaches_the_default_limit() {
    let (_, locker) = setup(LockSettings::builder());
    let step = locker.with_settings(LockSettings::builder().max_hold(secs(60)).build().unwrap());
    let work = async move { while step.with_lock(&key("step"), |_| sleep(secs(50))).await.is_ok() {} };
    timeout(secs(3700), call("with_lock", locker, work)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn guard_is_independent_of_the_calls_of_its_task_and_extends_no_limit() {
    for name in ["with_lock", "with_lock_scoped"] {
        let (store, locker) = setup(LockSettings::builder());
        let tenants = Running::start(async move {
            let tenant = async |number| {
                let _guard = locker.acquire_unsupervised(&key(&format!("{number}"))).await.unwrap();
                sleep(secs(1)).await;
                if number == 0 {
                    timeout(secs(1), call(name, locker.clone(), pending())).await.unwrap_err();
                }
                sleep(secs(2)).await;
            };
            join_all((0..20).map(tenant)).await;
        });
        tenants.end().await;
        sleep(ms(1)).await;
        assert_eq!(store.held_keys(), [key("inner")], "{name}");
    }

    let ((_, locker), began) = (setup(LockSettings::builder()), Instant::now());
    let unlimited = locker.with_settings(LockSettings::builder().max_hold(None).build().unwrap());
    let work = async move {
        let _guard = unlimited.acquire_unsupervised(&key("guard")).await.unwrap();
        sleep(secs(9000)).await;
    };
    call("with_lock", locker, work).await;
    assert_eq!(began.elapsed().as_secs(), 3600);
}
