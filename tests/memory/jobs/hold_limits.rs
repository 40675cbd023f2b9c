//! The `max_hold` of `run_once` and of a cache fill. `scheduled/hold_limits.rs` has that of a schedule.

use std::time::Duration;

use test_support::doubles::logged::Logged;
use test_support::doubles::scripted_store::ScriptedStore;
use test_support::doubles::{key, locker};
use test_support::eventually::secs;
use tokio::time::Instant;
use tower_redis_lock::LockSettings;

use super::skip;

const HOUR: Duration = secs(3600);
const DAY: Duration = secs(24 * 3600);

#[derive(Clone, Copy, Debug)]
enum Call {
    RunOnce { at_least: Duration },
    Fill,
    ScopedFill,
}

/// Runs work that takes `time`, and returns the call's error. `chosen` is the argument of `max_hold`.
async fn run(call: Call, chosen: Option<Option<Duration>>, time: Duration) -> Result<(), String> {
    // A long TTL saves renewals.
    let settings = LockSettings::builder().ttl(HOUR);
    let settings = chosen.map_or(settings.clone(), |chosen| settings.max_hold(chosen));
    let (locker, k) = (locker(ScriptedStore::new(), settings), key("k"));
    let miss = async || Ok(None);
    let work = move |_held| async move {
        skip(time).await;
        Ok::<_, ()>(())
    };
    match call {
        Call::RunOnce { at_least } => locker.run_once(&k, at_least, work).await.map(drop).map_err(text),
        Call::Fill => locker.single_flight(&k, miss, work).await.map(drop).map_err(text),
        Call::ScopedFill => locker.single_flight_scoped(&k, miss, work).await.map(drop).map_err(text),
    }
}

fn text(error: impl ToString) -> String {
    error.to_string()
}

#[tokio::test(start_paused = true)]
async fn work_just_below_its_limit_succeeds_and_longer_work_is_stopped_with_an_error_that_names_max_hold() {
    for (call, chosen, limit) in [
        (Call::RunOnce { at_least: secs(60) }, None, HOUR),
        (Call::RunOnce { at_least: 12 * HOUR }, None, 12 * HOUR),
        (Call::RunOnce { at_least: Duration::MAX }, None, 7 * DAY),
        (Call::RunOnce { at_least: DAY }, Some(Some(secs(60))), secs(60)),
        (Call::RunOnce { at_least: secs(60) }, Some(Some(DAY)), DAY),
        (Call::Fill, None, HOUR),
        (Call::Fill, Some(Some(DAY)), DAY),
        (Call::ScopedFill, None, HOUR),
    ] {
        assert_eq!(run(call, chosen, limit - secs(1)).await, Ok(()), "{call:?} {chosen:?}");
        let (logged, started) = (Logged::start(), Instant::now());
        let error = run(call, chosen, limit + secs(10)).await.expect_err("stopped");
        assert_eq!(started.elapsed().as_secs(), limit.as_secs(), "{call:?} {chosen:?}");
        assert!(error.contains("max_hold"), "{error}");
        assert_eq!(logged.lines_with("raise max_hold").len(), 1, "{}", logged.text());
    }
}

#[tokio::test(start_paused = true)]
async fn max_hold_of_none_lifts_the_limit() {
    for call in [Call::RunOnce { at_least: HOUR }, Call::Fill, Call::ScopedFill] {
        assert_eq!(run(call, Some(None), 2 * HOUR).await, Ok(()), "{call:?}");
    }
}
