//! A held lock: its renewal, loss and release.

mod loss_in_failover;
mod release;
