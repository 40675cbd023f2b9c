//! Scheduled jobs, leaders and cache fills.

mod hold_limits;
mod leader;
mod run_once;
mod run_once_waiting;
mod scheduled;
mod single_flight;

use std::time::Duration;

use test_support::eventually::{ms, secs};
use tokio::time::{Instant, advance, sleep, sleep_until};

/// Like `sleep`, but fast enough for days under a lock, whose background task wakes every second. The
/// TTL must be an hour. The clock runs normally in the first second and the last minutes.
async fn skip(time: Duration) {
    let end = Instant::now() + time;
    sleep(secs(1)).await;
    while Instant::now() + secs(310) < end {
        advance(secs(300)).await;
        sleep(ms(1)).await;
    }
    sleep_until(end).await;
}
