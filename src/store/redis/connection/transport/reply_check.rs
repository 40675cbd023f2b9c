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
        Value::Array(replies) if request.is_pipeline() && !request.is_script(call) => {
            match replies.first().and_then(refusal) {
                // A server that is out of memory rejects `SET NX` even if the key exists. If the
                // `GET` sent with it found the key, report "lock is held" instead of the error. Nil
                // is the normal reply of `SET NX` for that case.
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
        // Scripts echo the random `call.number`, which ties a reply to its request. The number on
        // its own means success, and is cheaper to return than an array. Convert it to 1, the
        // success code that callers expect.
        Value::Int(answer) if *answer == i64::from(call.number) => *answer = 1,
        _ => return Err(unexpected("a reply")),
    }
    // An array that starts with an integer looks like a script's reply. If this request sent
    // plain commands, such a reply may belong to another request. Reject it, because callers would
    // trust it as the result of their own script.
    if request.is_pipeline()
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
