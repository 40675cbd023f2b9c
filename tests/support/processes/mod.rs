//! Child processes.
//!
//! | module | purpose |
//! |---|---|
//! | `process` | starts, pauses and kills a program |
//! | `compiler` | type-checks a piece of an application |
//! | `examples` | finds the built examples |
//! | `orders_process` | the example `orders` |
//! | `log_lines` | the output of a running process |
//! | `footprint` | its memory, threads and open files |

pub mod process;
pub mod compiler;
pub mod examples;
pub mod orders_process;
pub mod log_lines;
#[cfg(target_os = "linux")]
pub mod footprint;
