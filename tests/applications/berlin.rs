//! The schedule for Berlin of `guide/jobs.md` fires at 01:00 UTC in summer, and at 02:00 UTC in winter.

use std::time::{Duration, UNIX_EPOCH};

use tower_redis_lock::{Clock, KeeperMode, Locker, MemoryStore, Run};

include!("recipe.rs");

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    // 1 July 2025, 01:00 UTC, and 1 January 2025, 02:00 UTC.
    for due in [1_751_331_600, 1_735_696_800].map(|seconds| UNIX_EPOCH + Duration::from_secs(seconds)) {
        let clock = Clock::tokio_at(due - Duration::from_secs(1));
        let builder = Locker::builder(MemoryStore::with_clock(clock.clone()), "shop:").clock(clock);
        let locker = builder.keeper(KeeperMode::Task).build()?;
        let (sender, mut ticks) = tokio::sync::mpsc::unbounded_channel();
        let work = move |run: Run| std::future::ready(sender.send(run.due()));
        tokio::spawn(locker.run_on_schedule("bills", three_in_berlin()?, work));
        assert_eq!(tokio::time::timeout(Duration::from_secs(60), ticks.recv()).await?, Some(due));
    }
    Ok(())
}
