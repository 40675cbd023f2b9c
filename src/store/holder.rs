//! [`Holder`]: who holds a lock.

use std::fmt;
use std::time::Duration;

use super::OwnerToken;
use super::queue::Suspension;
use crate::key::LockKey;

/// The holder of a lock, as the store reports it. For logs and operators, not for clients.
///
/// The `Display` output is safe to log: it contains only the token's first eight digits and label
/// (`3f9a1c22… orders-7f9c/req-81`). A value written by another program may be a secret token too,
/// so only its first half is shown, up to 20 characters (`"cron o"…`).
#[derive(Clone, PartialEq, Eq)]
pub struct Holder {
    token: Option<OwnerToken>,
    remaining: Option<Duration>,
    in_this_process: bool,
    /// Whether the caller was refused without evidence of a holder, see [`Holder::assumed`].
    pub(crate) is_assumed: bool,
    key: Option<LockKey>,
    /// The waiting caller's 1-based position in the store's wait queue, as reported by the attempt
    /// that found the lock held. Zero if the caller is not queued.
    pub(crate) position: u8,
    /// Set if the store that reported this holder has suspended its queue. The refused request must
    /// then not watch the key.
    pub(crate) suspension: Option<Suspension>,
}

/// If another program stored its own text in a lock's key, logs show at most this many characters
/// of it: enough to recognise a name, and too few to reveal a secret token.
const SHOWN: usize = 20;

impl Holder {
    /// Creates a holder whose lock expires after `remaining`. Pass `None` for a lock without an
    /// expiry.
    pub const fn new(token: OwnerToken, remaining: Option<Duration>) -> Self {
        Self {
            token: Some(token),
            remaining,
            in_this_process: false,
            is_assumed: false,
            key: None,
            position: 0,
            suspension: None,
        }
    }

    /// Creates a holder from a lock's raw stored value. The holder has no token if the value is
    /// empty, longer than 128 bytes or not UTF-8.
    pub fn from_value(value: &[u8], remaining: Option<Duration>) -> Self {
        let token = std::str::from_utf8(value).ok().and_then(OwnerToken::stored);
        Self {
            token,
            remaining,
            in_this_process: false,
            is_assumed: false,
            key: None,
            position: 0,
            suspension: None,
        }
    }

    /// Stands in for the holder if a caller is refused because too many others are trying to
    /// acquire the key. The store was not asked, so the key may even be free.
    pub(crate) fn assumed() -> Self {
        Self { is_assumed: true, ..Self::from_value(&[], None) }
    }

    pub(crate) fn in_this_process(self, in_this_process: bool) -> Self {
        Self { in_this_process, ..self }
    }

    pub(crate) fn of_key(self, key: &LockKey) -> Self {
        Self { key: Some(key.clone()), ..self }
    }

    /// The key that was already locked, if this holder comes from a
    /// [`Locker::with_locks`](crate::Locker::with_locks) error.
    pub fn key(&self) -> Option<&LockKey> {
        self.key.as_ref()
    }

    /// The token under which the lock is held.
    pub fn token(&self) -> Option<&OwnerToken> {
        self.token.as_ref()
    }

    /// The label that the holder set with [`LockerBuilder::owner`](crate::LockerBuilder::owner) and
    /// [`LockLayer::request_label`](crate::LockLayer::request_label).
    pub fn label(&self) -> Option<&str> {
        self.token.as_ref().and_then(OwnerToken::label)
    }

    /// Time until the lock expires unless it is renewed; `None` if its key has no expiry.
    pub fn remaining(&self) -> Option<Duration> {
        self.remaining
    }

    /// Whether the holder's work has ended, and the lock is only kept by
    /// [`HeldLock::hold_at_least`](crate::HeldLock::hold_at_least).
    ///
    /// Locks written by other programs can give a false positive, because "finished" is encoded in
    /// the token's UUID version and variant bits. A token of 32 random hexadecimal digits has those
    /// bits one time in 64. Requests rejected by such a lock get a longer `Retry-After`.
    pub fn is_finished(&self) -> bool {
        self.token.as_ref().is_some_and(OwnerToken::is_finished)
    }

    /// Whether the lock is held through the `Locker` that returned this `Holder`, or through one of
    /// its clones. A separately built `Locker` counts as another process.
    ///
    /// The holder in an [`AcquireError::LimitReached`](crate::AcquireError::LimitReached) may
    /// report `false` even if it is in this process. Use [`Locker::holder`](crate::Locker::holder)
    /// for an accurate result.
    pub fn is_in_this_process(&self) -> bool {
        self.in_this_process
    }

    /// Like `Display`, but does not quote values written by other programs, because log formatters
    /// already quote the whole field.
    pub(crate) fn log_text(&self) -> String {
        match &self.token {
            Some(token) if !token.is_random() => format!("{}…", beginning(token.as_str())),
            _ => self.to_string(),
        }
    }
}

fn beginning(text: &str) -> String {
    text.chars().take(SHOWN.min(text.chars().count() / 2)).collect()
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.token {
            None => f.write_str("unknown"),
            Some(token) if token.is_finished() => {
                // Write "(finished)" before the token. After the token, it could be mistaken for
                // part of the label, which can be any text.
                f.write_str("(finished) ")?;
                token.show(f)
            }
            Some(token) if token.is_random() => token.show(f),
            Some(token) => write!(f, "{:?}…", beginning(token.as_str())),
        }
    }
}

impl fmt::Debug for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Holder")
            .field("token", &format_args!("{self}"))
            .field("remaining", &self.remaining)
            .field("in_this_process", &self.in_this_process)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::OwnerLabel;

    fn check(value: &str, shown: &str) {
        let holder = Holder::from_value(value.as_bytes(), None);
        assert_eq!(holder.to_string(), shown, "{value:?}");
        if !shown.contains('\\') {
            assert_eq!(holder.log_text(), shown.replace('"', ""), "{value:?}");
        }
    }

    #[test]
    fn holder_display_shows_the_first_eight_token_digits_and_the_label() {
        let token = OwnerToken::labelled(&OwnerLabel::new("orders-1/req-7").expect("valid"));
        let holder = Holder::from_value(token.as_str().as_bytes(), None);
        assert_eq!(holder, Holder::new(token.clone(), None));
        assert_eq!(holder.label(), Some("orders-1/req-7"));
        assert_eq!(holder.to_string(), format!("{}… orders-1/req-7", &token.as_str()[..8]));
        check("0123456789abcdef0123456789abcdef", "01234567…");
        check(token.finished().as_str(), &format!("(finished) {}… orders-1/req-7", &token.as_str()[..8]));
    }

    #[test]
    fn foreign_lock_value_is_displayed_quoted_escaped_and_truncated() {
        check("cron on db-2", r#""cron o"…"#);
        check("x", r#"""…"#);
        check("a\" level=error \\", r#""a\" level"…"#);
        check("a\r\n\u{202e}bcde", r#""a\r\n\u{202e}"…"#);
        check("q83vEjRWeJCrze8SNFZ4kA", r#""q83vEjRWeJC"…"#);
        check(&"é".repeat(60), &format!("\"{}\"…", "é".repeat(20)));
    }

    #[test]
    fn empty_oversized_or_binary_lock_value_gives_a_holder_without_a_token() {
        for value in [&b""[..], b"\xff\xfe", &[b'x'; 129]] {
            assert_eq!(Holder::from_value(value, None).token(), None, "{value:?}");
        }
        assert!(Holder::from_value(&[b'x'; 128], None).token().is_some());
    }
}
