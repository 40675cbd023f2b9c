//! Tracks optional commands, such as `HELLO`. The store stops sending such a command if the server
//! or a proxy refuses it.

use std::sync::atomic::{AtomicBool, Ordering};

/// Whether the store still sends one optional command, and whether that command has ever worked.
#[derive(Default)]
pub(crate) struct Capability {
    has_worked: AtomicBool,
    is_off: AtomicBool,
}

impl Capability {
    pub(crate) fn is_on(&self) -> bool {
        !self.is_off.load(Ordering::Relaxed)
    }

    pub(crate) fn worked(&self) {
        // Skip the write if the flag is already set. This method runs for every command, so writing
        // unconditionally would cause cache-line contention between threads.
        if !self.has_worked() {
            self.has_worked.store(true, Ordering::Relaxed);
        }
    }

    /// Whether the command has succeeded at least once. If so, the server supports it, so a later
    /// disconnect is not interpreted as a rejection of the command.
    pub(crate) fn has_worked(&self) -> bool {
        self.has_worked.load(Ordering::Relaxed)
    }

    /// Disables the command. Only the first call returns `true`, so that the caller can log the
    /// change once.
    pub(crate) fn turn_off(&self) -> bool {
        !self.is_off.swap(true, Ordering::Relaxed)
    }
}
