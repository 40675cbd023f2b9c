//! What is checked at start-up.

use std::time::Duration;

/// What [`Locker::check`](crate::Locker::check) asks of a store.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Check<'a> {
    /// The beginning of all keys.
    pub prefix: &'a [u8],
    /// The locker's time limit of one command.
    pub command_timeout: Duration,
    /// Whether the check fails if the store has no fencing tokens.
    pub needs_fencing: bool,
}

impl<'a> Check<'a> {
    /// The check of a locker with the default settings.
    pub const fn new(prefix: &'a [u8]) -> Self {
        Self { prefix, command_timeout: Duration::from_millis(500), needs_fencing: true }
    }
}

/// Describes what is suspicious about a key prefix: it is empty, or contains a character such as a
/// quote or a line end that a file or a shell has probably left in it. `None` if it looks right.
pub(crate) fn prefix_problem(prefix: &[u8]) -> Option<String> {
    if prefix.is_empty() {
        return Some("is empty".to_owned());
    }
    let text = String::from_utf8_lossy(prefix);
    let is_usual = |c: char| c.is_alphanumeric() || c.is_ascii_punctuation() && !"\"'`\\$".contains(c);
    text.chars().find(|c| !is_usual(*c)).map(|odd| format!("{text:?} contains {odd:?}"))
}
