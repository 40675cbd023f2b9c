//! The text with which a failed run is logged.

use std::any::Any;
use std::iter::successors;

use tower::BoxError;

/// The text of an error and of its causes.
pub(super) fn describe(error: &BoxError) -> String {
    let mut text = error.to_string();
    // At most 16 causes are read, because an error that returns itself as its source would make
    // this loop endless.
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
