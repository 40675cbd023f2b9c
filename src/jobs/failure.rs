//! Formats the error or panic of a scheduled run or a leader for the log.

use std::any::Any;
use std::iter::successors;

use tower::BoxError;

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
    let text =
        panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
    format!("panic: {}", text.unwrap_or("without a message"))
}
