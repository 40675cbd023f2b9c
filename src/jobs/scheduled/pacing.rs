//! Slows down an instance on which every run fails.
//!
//! A run that fails immediately, as with a wrong secret, frees its `max_concurrent` ticket
//! immediately. While the healthy instances are at their limit, the broken one would then use up
//! the tries of all other jobs. So a failed run keeps its *window ticket* for a while, which holds back
//! only jobs with a similar window. It keeps neither its lock nor its run ticket.

use std::time::Duration;

use tokio::time::timeout;

use super::followed::Followed;
use super::job::Job;
use crate::clock::Moment;

/// The least time that a failed try takes. It grows by `GROWTH` with each consecutive failure on
/// this instance: one bad tenant costs nothing, and five failures in a row cost seconds.
const FIRST_PAUSE: Duration = Duration::from_millis(10);
const GROWTH: u32 = 4;
/// The instance may be the only one, and have many bad tenants. Even if every first try fails, the
/// pauses therefore add up to at most this part of the window.
const PART_OF_WINDOW: f64 = 0.25;

impl Job {
    /// Waits after the failure of try `number`, which started at `began`. The caller keeps its window
    /// ticket.
    pub(super) async fn pause_after_failure(
        &mut self,
        followed: &Followed,
        number: u32,
        in_a_row: u32,
        began: Moment,
    ) {
        let mut failures = self.group.failures.subscribe();
        let Some(earlier_failures) = in_a_row.min(*failures.borrow()).checked_sub(1) else { return };
        if !self.competes_to_run() {
            return;
        }
        let time_left = followed.tick.time_left(self.ticker.now());
        // Later tries pause for longer, because few are left and first tries have run.
        let for_all_jobs = followed.tick.window.mul_f64(PART_OF_WINDOW).saturating_mul(number);
        // A job that waits behind the pauses of all others must still start in time.
        let for_all_jobs = for_all_jobs.min(time_left);
        let per_job = for_all_jobs.mul_f64(self.run_limit() as f64 / self.group.size() as f64);
        let longest = per_job.min(followed.retries.pause);
        let pause = (FIRST_PAUSE * GROWTH.saturating_pow(earlier_failures)).min(longest);
        let rest = (began + pause).since(self.locker.now());
        // Any success shows that the instance works, and ends all pauses.
        let success = async { drop(failures.changed().await) };
        self.signalled.run_until_cancelled(timeout(rest.min(time_left), success)).await;
    }
}
