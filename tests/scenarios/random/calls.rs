//! One random call: its method, keys and settings, and how its future is polled.

use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::routing::get;
use fastrand::Rng;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http::Request;
use test_support::doubles::{key, owner};
use test_support::eventually::{ms, secs};
use test_support::guards::Guards;
use tokio::time::{sleep, timeout};
use tower::ServiceExt;
use tower_redis_lock::inspect::HeldEntry;
use tower_redis_lock::store::LockStore;
use tower_redis_lock::{HeldLocks, LockKey, LockLayer, Locker, OnDisconnect, OnLost, ReleaseMode};

use super::ledger::{IfDropped, Ledger};

pub(crate) struct Call<D> {
    name: String,
    locker: Locker,
    ledger: Ledger<D>,
    key: LockKey,
    /// How long its work takes.
    time: Duration,
    random: Rng,
}

fn any_key(random: &mut Rng) -> LockKey {
    let key = key(["a", "b"][random.usize(..2)]);
    match random.u8(..6) {
        limit @ 1..=3 => key.at_most(limit.try_into().unwrap()),
        4 => key.at_most(2.try_into().unwrap()).places().remove(1),
        _ => key,
    }
}

impl<D: LockStore + Clone> Call<D> {
    pub(crate) fn new(name: String, locker: &Locker, ledger: &Ledger<D>, mut random: Rng) -> Self {
        let max_wait = ms([0, 5, 60][random.usize(..3)]);
        let max_hold = (random.u8(..4) == 0).then_some(ms(10));
        let on_lost = [OnLost::Abort, OnLost::Notify][random.usize(..2)];
        let settings = locker.settings().to_builder().max_wait(max_wait).max_hold(max_hold).on_lost(on_lost);
        let settings = settings.max_waiters([0, 2, 100][random.usize(..3)]).build().unwrap();
        let locker = locker.with_settings(settings).with_owner(owner(&name));
        // Long work meets losses and drains.
        let longest = if random.u8(..4) == 0 { 50 } else { 8 };
        let (key, time) = (any_key(&mut random), ms(random.u64(..longest)));
        ledger
            .note(&name, format_args!("{key:?}, {on_lost:?}, max_wait {max_wait:?}, max_hold {max_hold:?}"));
        Self { name, locker, ledger: ledger.clone(), key, time, random }
    }

    /// Polls the call to its end, cancels it, or stops polling it for a while.
    pub(crate) async fn make(mut self) {
        let (name, ledger, mut random) = (self.name.clone(), self.ledger.clone(), self.random.fork());
        let mut future = self.any_method().boxed();
        let polled_for = if random.bool() { ms(random.u64(..25)) } else { secs(60) };
        if timeout(polled_for, &mut future).await.is_ok() {
            return ledger.note(&name, "returns");
        }
        if random.u8(..3) == 0 {
            ledger.note(&name, "is not polled");
            // After a long pause, the locks that the call has not returned yet are taken back.
            sleep(ms(if random.u8(..8) == 0 { 2100 } else { random.u64(..80) })).await;
            if random.bool() {
                ledger.note(&name, "is polled again");
                future.await;
                return ledger.note(&name, "returns");
            }
        }
        ledger.note(&name, "is dropped");
    }

    /// Waits behind a holder of the same locker, and is never polled again. `None` if there is no such holder.
    ///
    /// Any other future that is never polled again may be running work, and so may keep its lock.
    pub(crate) fn abandon_in_queue(self) -> Option<BoxFuture<'static, ()>> {
        let Self { name, locker, ledger, mut random, .. } = self;
        let is_held = |held: &&HeldEntry| !held.is_releasing() && !held.remaining().is_zero();
        let key = locker.inspect().held().iter().find(is_held)?.key();
        let max_wait = [ms(1), secs(60)][random.usize(..2)];
        ledger.note(&name, format_args!("waits {max_wait:?} for {key:?}, and is never polled again"));
        let mut future = async move { drop(locker.guard_within(&key, max_wait).await) }.boxed();
        (&mut future).now_or_never().is_none().then_some(future)
    }

    async fn any_method(self) {
        let Self { name, locker, ledger, key, time, mut random } = self;
        let work_on = |locks, if_dropped| ledger.clone().work(name.clone(), locks, time, if_dropped);
        let work = |held| work_on(vec![held], IfDropped::Expire);
        let fill = |held| work_on(vec![held], IfDropped::Released).map(Ok::<_, ()>);
        let job = |held| work(held).map(Ok::<_, ()>);
        let methods = [
            "with_lock",
            "scoped",
            "run_once",
            "single_flight",
            "scoped fill",
            "leader",
            "with_locks",
            "all places",
        ];
        let method = methods.get(random.usize(..13)).copied().unwrap_or("request");
        ledger.note(&name, method);
        match method {
            "with_lock" => drop(locker.with_lock(&key, work).await),
            "scoped" => drop(locker.with_lock_scoped(&key, work).await),
            "run_once" => drop(locker.run_once(&key, ms(10), job).await),
            "single_flight" => drop(locker.single_flight(&key, || async { Ok(None) }, fill).await),
            "scoped fill" => drop(locker.single_flight_scoped(&key, || async { Ok(None) }, fill).await),
            "leader" => drop(
                timeout(
                    ms(50),
                    locker.run_as_leader(&key, |leader| {
                        work(leader.held().clone()).map(move |()| Ok::<_, String>(leader.stand_by()))
                    }),
                )
                .await,
            ),
            "with_locks" => {
                let work = |locks: HeldLocks| work_on(locks.to_vec(), IfDropped::Expire);
                drop(locker.with_locks(&[key, any_key(&mut random)], work).await);
            }
            "all places" => {
                let name = ["a", "b"][random.usize(..2)];
                let places = test_support::doubles::key(name).at_most(3.try_into().unwrap()).places();
                // With time for the rule that gives places back.
                let patient = locker.settings().to_builder().max_wait(ms(300)).build().unwrap();
                if let Ok(guards) = locker.with_settings(patient).keep_all(&places).await {
                    work_on(guards.held().to_vec(), IfDropped::Released).await;
                }
            }
            _ => {
                let mut keys = vec![key];
                keys.extend(random.bool().then(|| any_key(&mut random)));
                let release = [ReleaseMode::BeforeResponse, ReleaseMode::Background][random.usize(..2)];
                let on_disconnect = [OnDisconnect::Stop, OnDisconnect::RunToEnd][random.usize(..2)];
                ledger.note(&name, format_args!("{keys:?}, {release:?}, {on_disconnect:?}"));
                let layer = LockLayer::from_fn(locker, async move || keys)
                    .release(release)
                    .on_disconnect(on_disconnect);
                let if_dropped = match on_disconnect {
                    OnDisconnect::Stop => IfDropped::Released,
                    _ => IfDropped::Expire,
                };
                let handler = move |locks: HeldLocks| ledger.work(name, locks.to_vec(), time, if_dropped);
                let app = Router::new().route("/", get(handler).route_layer(layer));
                app.oneshot(Request::new(Body::empty())).await.unwrap();
            }
        }
    }
}
