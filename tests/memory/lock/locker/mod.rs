//! The methods of `Locker`.

mod acquire;
mod acquire_all;
mod holder;
mod large_work;
mod limit;
mod prefix;
mod settings;
mod shutdown;
mod together;
mod yielding;
