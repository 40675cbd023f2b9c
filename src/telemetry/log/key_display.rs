//! How lock keys appear in logs and spans.

use std::fmt;

use crate::key::LockKey;

/// How lock keys appear in logs and spans.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyDisplay {
    /// The first 16 hexadecimal digits of the key's SHA-256 digest. The default, because a key often identifies a person.
    #[default]
    Hashed,
    /// The key with the locker's prefix. Quotes, backslashes and all bytes outside printable ASCII are
    /// escaped. [Do not build a key from this text](LockKey#passing-a-key-on).
    Plain,
}

impl KeyDisplay {
    pub(crate) fn show(self, key: &LockKey) -> ShownKey<'_> {
        ShownKey { display: self, key }
    }
}

/// Formats a key for logs and spans. The key is hashed lazily, during formatting, because most
/// spans are never recorded.
pub(crate) struct ShownKey<'a> {
    display: KeyDisplay,
    key: &'a LockKey,
}

impl fmt::Display for ShownKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.display {
            KeyDisplay::Hashed => f.write_str(&self.key.fingerprint()),
            KeyDisplay::Plain => fmt::Display::fmt(self.key, f),
        }
    }
}

/// The format for log fields. A plain key is put in quotes, because a client could otherwise choose
/// a key that looks like additional fields.
impl fmt::Debug for ShownKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.display {
            KeyDisplay::Hashed => fmt::Display::fmt(self, f),
            KeyDisplay::Plain => write!(f, "\"{}\"", self.key),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_in_a_plain_key_are_escaped() {
        let key = LockKey::new("7\" reason=none\n").expect("valid");
        assert_eq!(format!("{:?}", KeyDisplay::Plain.show(&key)), r#""7\" reason=none\n""#);
        assert_eq!(format!("{:?}", KeyDisplay::Hashed.show(&key)).len(), 16);
    }
}
