#!/bin/sh
# Compiles the crate with the clock of other systems than Linux, and with the timing tests.
# Unlike RUSTFLAGS, a wrapper does not reach the dependencies, so they are not compiled again.
exec "$@" --cfg tower_lock_portable_clock
