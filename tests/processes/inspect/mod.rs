//! Tests of the module `inspect`.

mod endpoint;
mod on_redis;
mod runbook;
mod runbook_losses;
