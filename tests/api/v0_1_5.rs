//! What version 0.1.5 added: a limit for concurrent runs, access to the inner service, and a metric.

use tower_redis_lock::telemetry::names::HANDLERS_CANCELLED;
use tower_redis_lock::{LockService, Schedule};

const _: fn(Schedule, u32) -> Schedule = Schedule::max_concurrent;
const _: fn(&LockService<u8>) -> &u8 = LockService::get_ref;
const _: fn(&mut LockService<u8>) -> &mut u8 = LockService::get_mut;
const _: fn(LockService<u8>) -> u8 = LockService::into_inner;
const _: () = assert!(matches!(HANDLERS_CANCELLED.as_bytes(), b"tower_lock_handlers_cancelled_total"));
