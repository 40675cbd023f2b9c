//! "Work that hangs" in `guide/jobs.md`: what stops each kind of work, and which alert reports it.

use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use parking_lot::Mutex;
use test_support::doubles::key;
use test_support::eventually::secs;
use tower_redis_lock::{LockSettingsBuilder, Locker, OnLost, Schedule};

use crate::clients::Seen::Nothing;
use crate::simulation::{MINUTE, Service};

#[derive(Clone, Copy)]
enum Kind {
    WithLock,
    RunOnce,
    Schedule,
    SingleFlight,
    Leader,
}

const LIMIT: Duration = secs(120);
/// The schedule's first tick is at minute 0, and its window is 5 minutes long.
const PERIOD: Duration = secs(20 * 60);

#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    NotStarted,
    Hanging,
    Stopped,
}

/// Work that never ends, and records whether it was dropped.
#[derive(Clone)]
struct Work(Arc<Mutex<State>>);

impl Work {
    async fn hang(self) -> io::Result<()> {
        struct OnDrop(Work);
        impl Drop for OnDrop {
            fn drop(&mut self) {
                *self.0.0.lock() = State::Stopped;
            }
        }
        // A retry succeeds.
        if *self.0.lock() == State::Stopped {
            return Ok(());
        }
        *self.0.lock() = State::Hanging;
        let _on_drop = OnDrop(self);
        pending().await
    }

    async fn run_as(self, kind: Kind, locker: Locker) {
        let (key, miss) = (key("work"), async || Ok(None));
        match kind {
            Kind::WithLock => locker.with_lock(&key, |_| self.hang()).map(drop).await,
            Kind::RunOnce => locker.run_once(&key, PERIOD, |_| self.hang()).map(drop).await,
            Kind::Schedule => {
                let schedule = Schedule::every(PERIOD).unwrap().start_within(5 * MINUTE);
                locker.run_on_schedule("work", schedule, move |_| self.clone().hang()).await;
            }
            Kind::SingleFlight => locker.single_flight(&key, miss, |_| self.hang()).map(drop).await,
            Kind::Leader => {
                locker
                    .run_as_leader(&key, |leader| {
                        self.clone().hang().map(move |ended| ended.map(|()| leader.stand_by()))
                    })
                    .await
            }
        }
    }
}

/// Lets work hang from minute 0. Checks its state after `minutes`, and the alerts until then.
fn check(kind: Kind, (max_hold, on_lost): Settings, minutes: u32, expected: State, alerts: &[&str]) {
    check_with(kind, move |settings| settings.max_hold(max_hold).on_lost(on_lost), minutes, expected, alerts);
}

fn check_with(
    kind: Kind,
    set: impl Fn(LockSettingsBuilder) -> LockSettingsBuilder + Send + Sync + Copy + 'static,
    minutes: u32,
    expected: State,
    alerts: &[&str],
) {
    let (work, seen) =
        (Work(Arc::new(Mutex::new(State::NotStarted))), Arc::new(Mutex::new(State::NotStarted)));
    let last_seen = Arc::clone(&seen);
    let service = Service::default().process("a", 0..minutes, async move |turn| {
        if turn.number == 0 {
            let settings = set(turn.locker.settings().to_builder());
            let locker = turn.locker.with_settings(settings.build().unwrap());
            tokio::task::spawn_local(work.clone().run_as(kind, locker));
        }
        // The end of the simulation drops the work too.
        *last_seen.lock() = *work.0.lock();
        Nothing
    });
    assert_eq!(*seen.lock(), expected);
    service.clients_saw(100, Nothing).assert_with_alerts(alerts);
}

type Settings = (Option<Duration>, OnLost);
const UNLIMITED: Settings = (None, OnLost::Abort);
const LIMITED: Settings = (Some(LIMIT), OnLost::Abort);

#[test]
fn call_that_hangs_without_max_hold_keeps_running_and_raises_held_leak_after_10_minutes() {
    for kind in [Kind::WithLock, Kind::RunOnce, Kind::SingleFlight] {
        check(kind, UNLIMITED, 9, State::Hanging, &[]);
        check(kind, UNLIMITED, 13, State::Hanging, &["HeldLeak"]);
    }
}

#[test]
fn max_hold_stops_a_call_or_a_scheduled_run_that_hangs_and_raises_held_leak() {
    for kind in [Kind::WithLock, Kind::RunOnce, Kind::Schedule, Kind::SingleFlight] {
        check(kind, LIMITED, 6, State::Stopped, &["HeldLeak"]);
    }
}

#[test]
fn max_hold_stops_a_fill_that_hangs_even_with_notify_and_raises_held_leak() {
    check(Kind::SingleFlight, (Some(LIMIT), OnLost::Notify), 6, State::Stopped, &["HeldLeak"]);
}

#[test]
fn max_hold_does_not_stop_work_that_uses_notify() {
    check(Kind::WithLock, (Some(LIMIT), OnLost::Notify), 6, State::Hanging, &["HeldLeak"]);
}

#[test]
fn scheduled_run_that_hangs_without_max_hold_raises_job_overdue_one_period_after_its_window() {
    check(Kind::Schedule, UNLIMITED, 24, State::Hanging, &[]);
    check(Kind::Schedule, UNLIMITED, 30, State::Hanging, &["JobOverdue"]);
}

#[test]
fn call_that_hangs_with_default_settings_is_stopped_after_an_hour_and_raises_held_leak() {
    for kind in [Kind::RunOnce, Kind::SingleFlight] {
        check_with(kind, |settings| settings, 64, State::Stopped, &["HeldLeak"]);
    }
}

#[test]
fn leader_that_hangs_is_not_stopped_by_max_hold_and_raises_no_alert() {
    check(Kind::Leader, LIMITED, 40, State::Hanging, &[]);
}
