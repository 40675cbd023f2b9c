//! The parameters of the startup check.

use std::time::Duration;

use icu_properties::CodePointMapData;
use icu_properties::props::{GeneralCategory, GeneralCategoryGroup};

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

/// The characters that a prefix may contain besides letters, digits and a hash tag's braces. `#`
/// and `;` are missing because they start a comment in a configuration file.
pub(crate) const PREFIX_SEPARATORS: &str = ":-_./|@=+";

/// Describes a likely mistake in a key prefix, or returns `None` if there is none. Flags empty
/// prefixes and stray characters, such as quotes, comments or line breaks left over from a config
/// file or shell.
pub(crate) fn prefix_problem(prefix: &[u8]) -> Option<String> {
    if prefix.is_empty() {
        return Some("is empty".to_owned());
    }
    let text = String::from_utf8_lossy(prefix);
    stray_character(&text).map(|stray| format!("{text:?} contains {stray:?}"))
}

fn stray_character(prefix: &str) -> Option<char> {
    // Where the text of the open hash tag starts. Other braces come from an unfilled template.
    let mut tag = None;
    for (at, c) in prefix.char_indices() {
        match (c, tag) {
            ('{', None) => tag = Some(at + 1),
            ('}', Some(start)) if start < at => tag = None,
            _ if c.is_alphanumeric() || PREFIX_SEPARATORS.contains(c) || is_combining_mark(c) => {}
            _ => return Some(c),
        }
    }
    tag.map(|_| '{')
}

/// Words in Hindi or Thai contain marks that are not alphanumeric.
fn is_combining_mark(c: char) -> bool {
    GeneralCategoryGroup::Mark.contains(CodePointMapData::<GeneralCategory>::new().get(c))
}
