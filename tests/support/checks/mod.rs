//! Waits and assertions.
//!
//! | module | purpose |
//! |---|---|
//! | `eventually` | waits for a condition, with a timeout |
//! | `history` | checks exclusion and fencing tokens |
//! | `settled` | checks that no lock is left |
//! | `metrics_text` | parses a Prometheus scrape |
//! | `rounds` | repeats a scenario that missed a deadline |
//! | `stalls` | measures pauses of the test |
//! | `environment` | variables that make tests run longer |

pub mod eventually;
pub mod history;
pub mod settled;
pub mod metrics_text;
pub mod rounds;
pub mod stalls;
pub mod environment;
