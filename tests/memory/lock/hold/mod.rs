//! A held lock: its renewal, loss and release.

mod release;
mod renewal;
mod token_of_running_work;
