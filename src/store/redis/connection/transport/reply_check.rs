//! Checks that a reply matches its request.

use redis::Value;

use crate::store::redis::protocol::classify::{self, refusal};
use crate::store::redis::protocol::request::{Call, Request};
use crate::store::{StoreError, StoreErrorKind};

/// Whether the server refused a script because it forbids a command.
pub(crate) fn is_refused(reply: &Value) -> bool {
    refusal(reply).is_some_and(|error| {
        error.kind() == StoreErrorKind::NoPermission && error.is_forbidden()
            || error.to_string().to_lowercase().contains("evalsha")
    })
}

/// Checks that `reply` belongs to this call of `request`, and turns an error reply into an error.
pub(crate) fn read(request: &Request<'_>, call: Call, mut reply: Value) -> Result<Value, StoreError> {
    match &mut reply {
        Value::ServerError(error) => return Err(classify::store_error(&error.clone().into())),
        Value::Array(replies) if request.is_pair() && !request.is_script(call) => {
            match replies.first().and_then(refusal) {
                // A server that is out of memory rejects `SET NX` even if the key exists and
                // nothing would be written. If the accompanying `GET` found the key, the lock is
                // simply held, so replace the error with nil, which `SET NX` normally returns in
                // that case.
                Some(error)
                    if error.kind() == StoreErrorKind::OutOfMemory && replies.get(1) != Some(&Value::Nil) =>
                {
                    replies[0] = Value::Nil
                }
                Some(error) => return Err(error),
                None => {}
            }
        }
        _ if !request.is_script(call) => {}
        Value::Array(answer) if answer.first() == Some(&Value::Int(call.number.into())) => {}
        // To report success, a script returns only its call number (the random number that ties the
        // reply to this request), because that is cheaper than an array. Replace the number with 1,
        // which callers expect as the code for success.
        Value::Int(answer) if *answer == i64::from(call.number) => *answer = 1,
        _ => return Err(unexpected("a reply")),
    }
    // Callers treat any array that starts with an integer as a verified script reply. This request
    // sent two plain commands, so a leading integer may belong to another request and must be
    // rejected.
    if request.is_pair()
        && !request.is_script(call)
        && matches!(reply.as_sequence(), Some([Value::Int(_), ..]))
    {
        return Err(unexpected("a reply"));
    }
    Ok(reply)
}

pub(crate) fn unexpected(what: &str) -> StoreError {
    StoreError::new(StoreErrorKind::Protocol, format!("Redis sent {what} that does not fit the command"))
}
