//! Formats the error or panic of a scheduled run or a leader for the log.

use std::any::Any;
use std::iter::successors;

use tower::BoxError;

use crate::log::text_of_panic;

/// Formats an error, followed by its chain of causes.
pub(super) fn describe(error: &BoxError) -> String {
    let mut text = error.to_string();
    // Stop after 16 causes, in case the `source` chain contains a cycle.
    for cause in successors(error.source(), |cause| cause.source()).take(16).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

pub(super) fn describe_panic(panic: &(dyn Any + Send)) -> String {
    format!("panic: {}", text_of_panic(panic).unwrap_or("without a message"))
}
