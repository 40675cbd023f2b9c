//! What a free lock costs.
//!
//! | module | purpose |
//! |---|---|
//! | `service` | throughput and latency of an axum server |
//! | `instructions` | instructions for one request |
//! | `curve` | throughput by the number of tasks |
//! | `chart` | draws that curve |
//! | `many` | many held locks |
//! | `jobs` | thousands of scheduled jobs |
//! | `stream` | a response that a task feeds |

pub(crate) mod service;
pub(crate) mod instructions;
pub(crate) mod curve;
pub(crate) mod chart;
pub(crate) mod many;
pub(crate) mod jobs;
pub(crate) mod stream;
