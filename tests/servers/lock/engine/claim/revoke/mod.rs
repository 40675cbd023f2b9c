//! Locks of requests that are not polled.

mod handover;
mod polled_again;
