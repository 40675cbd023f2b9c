//! Scheduled jobs, leaders and cache fills.

#[cfg(target_os = "linux")] // needs libfaketime
mod corrected_clock;
mod fill;
mod leadership_loss;
mod mark_without_expiry;
mod run_once;
mod skip_if_busy;
