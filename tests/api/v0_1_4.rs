//! What version 0.1.4 added: jobs with a key, limits of a schedule, and a clock with a date.

use crate::*;

const _: fn(Schedule, u32) -> Schedule = Schedule::max_tries;
const _: fn(Schedule, SystemTime) -> Schedule = Schedule::not_before;
const _: fn(&str) -> LockKey = LockKey::of_job;
const _: fn(SystemTime) -> Clock = Clock::tokio_at;

/// The future borrows neither the locker nor the key, and the work may borrow.
fn run_on_schedule_for<W, F, E>(
    this: &Locker,
    key: &LockKey,
    schedule: Schedule,
    work: W,
) -> impl Future<Output = ()> + Send + use<W, F, E>
where
    W: FnMut(Run) -> F + Send,
    F: Future<Output = Result<(), E>> + Send,
    E: Into<BoxError>,
{
    this.run_on_schedule_for::<W, F, E>(key, schedule, work)
}

fn can_be_spawned(this: &Locker, names: &[String]) -> impl Future + Send + 'static + use<> {
    // The name is a `&String`, which not every generic parameter would accept.
    this.run_on_schedule_for(&LockKey::of_job(&names[0]), any(), |_| async { Ok::<(), String>(()) })
}
