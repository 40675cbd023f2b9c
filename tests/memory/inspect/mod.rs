//! Tests of the module `inspect`.

mod endpoint;
mod operator;
mod snapshot;

use tower_redis_lock::Locker;

const HELD: bool = false;
const RELEASING: bool = true;

/// The key of each held lock, and whether it is being released, sorted.
fn held(locker: &Locker) -> Vec<(String, bool)> {
    let inspection = locker.inspect();
    let mut held: Vec<_> =
        inspection.held().iter().map(|entry| (entry.key().to_string(), entry.is_releasing())).collect();
    held.sort_by(|a, b| a.0.cmp(&b.0));
    held
}

/// The key and position of each acquisition in progress, sorted.
fn waiting(locker: &Locker) -> Vec<(String, usize)> {
    let inspection = locker.inspect();
    let mut waiting: Vec<_> =
        inspection.waiting().iter().map(|entry| (entry.key().to_string(), entry.position())).collect();
    waiting.sort();
    waiting
}

fn is_empty(locker: &Locker) -> bool {
    let inspection = locker.inspect();
    inspection.held().is_empty() && inspection.waiting().is_empty()
}
