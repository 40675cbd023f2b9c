//! The error for invalid configuration.

use std::borrow::Cow;
use std::error::Error;
use std::fmt;

/// An invalid setting. The message names the setting and the rule it violates, as in
/// `max_wait must be at most 7 days`.
#[derive(Clone, Debug)]
pub struct ConfigError {
    field: Cow<'static, str>,
    rule: Cow<'static, str>,
}

impl ConfigError {
    pub(crate) fn new(field: impl Into<Cow<'static, str>>, rule: impl Into<Cow<'static, str>>) -> Self {
        Self { field: field.into(), rule: rule.into() }
    }

    /// The name of the builder method or argument that received the invalid value.
    pub fn field(&self) -> &str {
        &self.field
    }

    /// The rule that the setting breaks.
    pub fn rule(&self) -> &str {
        &self.rule
    }
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.field, self.rule)
    }
}

impl Error for ConfigError {}
