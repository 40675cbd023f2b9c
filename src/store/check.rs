//! The parameters of the startup check.

use std::time::Duration;

/// The parameters that [`Locker::check`](crate::Locker::check) passes to a store.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Check<'a> {
    /// The prefix of the locker's lock keys.
    pub prefix: &'a [u8],
    /// The locker's timeout for one command.
    pub command_timeout: Duration,
    /// Whether the check should fail if the store cannot issue fencing tokens.
    pub needs_fencing: bool,
}

impl<'a> Check<'a> {
    /// The parameters for a locker with this prefix and the default settings.
    pub const fn new(prefix: &'a [u8]) -> Self {
        Self { prefix, command_timeout: Duration::from_millis(500), needs_fencing: true }
    }
}

/// Describes a likely mistake in a key prefix, or returns `None` if there is none. Flags empty
/// prefixes and stray characters, such as quotes or line breaks left over from a config file or
/// shell.
pub(crate) fn prefix_problem(prefix: &[u8]) -> Option<String> {
    if prefix.is_empty() {
        return Some("is empty".to_owned());
    }
    let text = String::from_utf8_lossy(prefix);
    let is_usual = |c: char| c.is_alphanumeric() || c.is_ascii_punctuation() && !"\"'`\\$".contains(c);
    text.chars().find(|c| !is_usual(*c)).map(|odd| format!("{text:?} contains {odd:?}"))
}
