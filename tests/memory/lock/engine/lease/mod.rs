//! A held lock: its renewal, loss and release.

mod release;
mod renewal;
