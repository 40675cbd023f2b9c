//! Servers, processes, network faults and doubles, for all tests and for the benchmark.
//!
//! Each server and process is stopped when its value is dropped. If a program is missing, the test
//! fails and names the package to install. The tests of this library are in the `support` folders
//! of the test programs.
//!
//! | folder | purpose |
//! |---|---|
//! | `servers` | real servers and proxies, started for one test |
//! | `faults` | injects faults into connections and clocks |
//! | `processes` | child processes |
//! | `clients` | ways to ask for a lock |
//! | `checks` | waits and assertions |
//! | `doubles` | a scripted store, and collectors of metrics, spans and logs |
//! | `recipe` | the macro [`recipe!`], which compiles the code of a page |
#![cfg(unix)] // Processes are paused and ended with signals.
#![allow(clippy::disallowed_methods, reason = "the rules of src do not apply")]
#![allow(clippy::new_without_default, clippy::len_without_is_empty, reason = "tests do not need them")]

pub mod doubles;
mod servers;
mod faults;
mod processes;
mod clients;
mod checks;

// Tests import each module by its own name, as in `test_support::proxy`.
pub use self::checks::*;
pub use self::clients::*;
pub use self::faults::*;
pub use self::processes::*;
pub use self::servers::*;

pub use recipe_macro::recipe;
