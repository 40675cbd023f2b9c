//! Keeps the password out of the error for a refused `AUTH`.
//!
//! A server may echo the password, so the message is cut off where it matches the password. A fixed
//! text is never cut, because the cut would hide the cause and reveal the match: a message that
//! stops at "R…" instead of "Redis" shows that the password contains "edis".

use redis::Value;

use crate::store::StoreError;
use crate::store::redis::protocol::classify::refusal;

/// The fixed texts with which Redis, Valkey, twemproxy, ElastiCache and Memorystore begin a reply to `AUTH`.
const FIXED: &[&str] = &[
    "WRONGPASS invalid username-password pair",
    "WRONGPASS invalid username-password pair or user is disabled",
    "NOAUTH Authentication required",
    "ERR invalid password",
    "ERR AUTH <password> called without any password configured",
    "ERR Client sent AUTH, but no password is set",
    "ERR wrong number of arguments for 'auth' command",
    "ERR unknown command 'AUTH'",
    "ERR unknown command `AUTH`",
    "ERR Protocol error: unauthenticated bulk length",
    "ERR max number of clients reached",
    "ERR max number of clients + cluster connections reached",
    "DENIED Redis is running in protected mode",
    "DENIED Running in protected mode",
    "ERR service is not available",
    "ERR IAM Authentication service is not available",
    "ERR Exceeded limit of IAM Authentication requests",
    "ERR (ERR_IAM_EXHAUSTED) Memorystore IAM authentication backend quota exceeded",
    "ERR (ERR_IAM_OTHER) Memorystore IAM authentication backend error",
];
/// Two of those replies continue with advice, whose wording depends on the server and its version.
/// Each pair has words of the fixed text, and the words with which its advice always ends.
const ADVICE: &[(&str, &str)] = &[
    ("without any password configured", "Are you sure your configuration is correct?"),
    ("protected mode", "accepting connections from the outside."),
];

/// Converts an error reply to `AUTH` into a `StoreError`. `None` for any other reply.
pub(super) fn refusal_without_password(reply: &Value, password: &str) -> Option<StoreError> {
    let Value::ServerError(server_error) = reply else { return None };
    let (error, code) = (refusal(reply)?, server_error.code());
    let line = format!("{code} {}", server_error.details().unwrap_or_default());
    let longest = FIXED.iter().filter(|fixed| line.starts_with(**fixed)).max_by_key(|fixed| fixed.len());
    let Some(fixed) = longest else { return Some(error.without(password, "")) };
    let rest = &line[fixed.len()..];
    let is_advice = ADVICE.iter().any(|(words, end)| fixed.ends_with(words) && rest.ends_with(end));
    if matches!(rest, "" | ".") || is_advice {
        return Some(error);
    }
    // The error's message spells the code differently, so look only for the text after the code.
    Some(error.without(password, fixed.trim_start_matches(code)))
}
