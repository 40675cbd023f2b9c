//! Keeps the password out of the error for a refused `AUTH`.
//!
//! A server may echo the password, so the message is cut off where it matches the password. A fixed
//! text is never cut, because the cut would hide the cause and reveal the match: a message that
//! stops at "R…" instead of "Redis" shows that the password contains "edis".

use redis::Value;

use crate::store::StoreError;
use crate::store::redis::protocol::classify::refusal;

/// The fixed texts with which Redis, Valkey and twemproxy begin a reply to `AUTH`, after the code.
const FIXED: &[&str] = &[
    "invalid username-password pair",
    "invalid username-password pair or user is disabled.",
    "invalid password",
    "Authentication required.",
    "AUTH <password> called without any password configured",
    "AUTH <password> called without any password configured for the default user. Are you sure your \
     configuration is correct?",
    "Client sent AUTH, but no password is set",
    "wrong number of arguments for 'auth' command",
    "unknown command 'AUTH'",
    "unknown command `AUTH`",
    "Protocol error: unauthenticated bulk length",
    "max number of clients reached",
    "max number of clients + cluster connections reached",
    "Redis is running in protected mode",
    "Running in protected mode",
];
/// The reply in protected mode continues with long advice. Its wording depends on the server's
/// version, but always ends like this.
const END_OF_PROTECTED_MODE: &str = "accepting connections from the outside.";

/// Converts an error reply to `AUTH` into a `StoreError`. `None` for any other reply.
pub(super) fn refusal_without_password(reply: &Value, password: &str) -> Option<StoreError> {
    let Value::ServerError(server_error) = reply else { return None };
    let (error, text) = (refusal(reply)?, server_error.details().unwrap_or_default());
    let fixed = FIXED.iter().filter(|fixed| text.starts_with(**fixed)).max_by_key(|fixed| fixed.len());
    Some(match fixed {
        Some(fixed) if text == *fixed || text.ends_with(END_OF_PROTECTED_MODE) => error,
        Some(fixed) => error.without(password, fixed),
        None => error.without(password, ""),
    })
}
