//! Settings that are given to an existing locker or layer inherit what they do not choose.

use std::time::Duration;

use http::Request;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker, locker_builder};
use test_support::eventually::{ms, secs};
use test_support::service::{TestBody, done, post, send};
use tokio::time::{Instant, sleep};
use tower::{Layer, service_fn};
use tower_redis_lock::{LockLayer, LockSettings, LockSettingsBuilder, OnLost};

fn patient() -> LockSettingsBuilder {
    LockSettings::builder().ttl(secs(120)).max_wait(secs(10))
}

fn only(choose: impl FnOnce(LockSettingsBuilder) -> LockSettingsBuilder) -> LockSettings {
    choose(LockSettings::builder()).build().unwrap()
}

#[tokio::test(start_paused = true)]
async fn layer_that_sets_only_max_hold_keeps_the_ttl_and_max_wait_of_its_locker() {
    let store = ScriptedStore::new();
    let locker = locker(store.clone(), patient());
    let layer = LockLayer::new(locker.clone(), key("k")).settings(only(|b| b.max_hold(secs(600))));
    let service = layer.layer(service_fn(async |_| {
        sleep(secs(15)).await;
        done()
    }));
    let second = async {
        sleep(ms(1)).await;
        let expires_in = locker.holder(&key("k")).await.unwrap().unwrap().remaining().unwrap();
        assert!(expires_in > secs(119), "{expires_in:?}");
        let started = Instant::now();
        assert_eq!(send(&service, post("/")).await.status, 409);
        assert_eq!(started.elapsed().as_secs(), 10);
    };
    tokio::join!(send(&service, post("/")), second);
}

#[tokio::test(start_paused = true)]
async fn request_is_stopped_at_the_last_chosen_max_hold_or_after_5_minutes() {
    let (ttl, minute) = (only(|b| b.ttl(secs(9))), only(|b| b.max_hold(secs(60))));
    for (of_locker, of_layer, expected) in [
        (patient(), vec![ttl.clone()], 300),
        (patient().max_hold(secs(20)), vec![ttl.clone()], 20),
        (patient().max_hold(None), vec![ttl.clone()], 1000),
        (patient().max_hold(secs(20)), vec![only(|b| b.max_hold(None))], 1000),
        (patient(), vec![minute, ttl], 60),
    ] {
        let layer = LockLayer::new(locker(ScriptedStore::new(), of_locker), key("k"));
        let layer = of_layer.into_iter().fold(layer, LockLayer::settings).max_wait(secs(2));
        let service = layer.layer(service_fn(async |_: Request<TestBody>| {
            sleep(secs(1000)).await;
            done()
        }));
        let started = Instant::now();
        send(&service, post("/")).await;
        assert_eq!(started.elapsed().as_secs(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn locker_keeps_each_setting_that_is_not_chosen_and_takes_a_chosen_default() {
    let all = || patient().max_hold(secs(7)).command_timeout(secs(2)).on_lost(OnLost::Notify).max_waiters(5);
    let values = |s: &LockSettings| {
        (s.ttl(), s.max_wait(), s.max_hold(), s.command_timeout(), s.on_lost(), s.max_waiters())
    };
    let base = locker(ScriptedStore::new(), all());
    let expected = (secs(120), secs(10), Some(secs(7)), secs(2), OnLost::Notify, 5);
    assert_eq!(values(base.with_settings(LockSettings::default()).settings()), expected);
    let twice = locker_builder(ScriptedStore::new(), all()).settings(LockSettings::default());
    assert_eq!(values(twice.build().unwrap().settings()), expected);

    let defaults = only(|b| {
        let b = b.ttl(secs(30)).max_wait(secs(1)).max_hold(None).command_timeout(ms(500));
        b.on_lost(OnLost::Abort).max_waiters(100)
    });
    assert_eq!(values(base.with_settings(defaults).settings()), values(&LockSettings::default()));
}

#[tokio::test(start_paused = true)]
async fn command_timeout_is_lowered_to_a_third_of_a_ttl_that_was_chosen_separately() {
    let (slow, short) = (only(|b| b.command_timeout(secs(5))), only(|b| b.ttl(secs(3))));
    let timeout_after = |steps: &[&LockSettings]| -> Duration {
        let first = locker(ScriptedStore::new(), LockSettings::builder());
        let last = steps.iter().fold(first, |locker, step| locker.with_settings((*step).clone()));
        // The result must be valid, or `LockLayer::max_wait` would panic.
        assert_eq!(&last.settings().to_builder().build().unwrap(), last.settings());
        last.settings().command_timeout()
    };
    assert_eq!(timeout_after(&[&slow, &short]), secs(1));
    assert_eq!(timeout_after(&[&short, &slow]), secs(1));
    assert_eq!(timeout_after(&[&slow, &short, &only(|b| b.ttl(secs(60)))]), secs(5));
    assert_eq!(slow.to_builder().ttl(secs(3)).build().unwrap().command_timeout(), secs(1));
}
