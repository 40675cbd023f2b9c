//! The methods of `Locker`.

mod acquire_all;
mod holder;
mod limit;
mod shutdown;
mod together;
