//! The key prefix. With a wrong one, every lock looks free, so an empty result names the prefix.

use std::ops::Deref;

use crate::output::errln;

/// The prefix of the example `orders`.
const DEFAULT: &str = "orders:";
const ADVICE: &str = "If the service has another one, set --prefix or LOCK_PREFIX.";

pub(crate) struct Prefix {
    text: String,
    is_assumed: bool,
}

impl Prefix {
    pub(crate) fn new(given: Option<String>) -> Self {
        let is_assumed = given.is_none();
        let mut text = given.unwrap_or_else(|| DEFAULT.to_owned());
        if text.ends_with(|last: char| last.is_ascii_alphanumeric()) {
            text.push(':'); // as `Locker` does
        }
        Self { text, is_assumed }
    }

    /// Returns an answer such as "order:42 is free". If the prefix was assumed, the answer itself
    /// says so, because an operator or a script may not read stderr.
    pub(crate) fn qualify(&self, answer: &str) -> String {
        if self.is_assumed {
            format!("{answer} (assumed prefix: {:?}. {ADVICE})", self.text)
        } else {
            answer.to_owned()
        }
    }

    /// Prints a prefix that the operator has set, because it may have a typo.
    pub(crate) fn print_if_given(&self) {
        if !self.is_assumed {
            errln!("The prefix is {:?}. {ADVICE}", self.text);
        }
    }
}

impl Deref for Prefix {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}
