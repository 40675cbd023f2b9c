//! Converts errors of the `redis` crate and error replies of the server into a [`StoreErrorKind`].

use std::error::Error;
use std::io;
use std::sync::Arc;

use redis::{ErrorKind, RedisError, ServerErrorKind, Value};

use super::topology::{self, Address};
use crate::store::{ErrorReply, StoreError, StoreErrorKind};

/// Converts an error of the `redis` crate. An "unknown command" error echoes the command's
/// arguments. The arguments are stripped here, because they can contain keys, tokens or a password.
pub(crate) fn store_error(error: &RedisError) -> StoreError {
    let text = error.to_string();
    let result = match text.split_once(", with args") {
        Some((text, _arguments)) => StoreError::new(kind(error), text),
        None => StoreError::new(kind(error), text).with_source(error.clone()),
    };
    let result = result.with_reply(reply_in(error));
    // With these messages, a proxy says that it has no connection to Redis. The proxy did not
    // forward the command, so the command had no effect.
    if result.kind() == StoreErrorKind::Server && mentions(error, &["connection refused", "no upstream host"])
    {
        return result.never_sent();
    }
    // Two errors do not count as an outage, because Redis itself is healthy. The first is a lack of
    // file descriptors, which a flood of incoming connections can cause. The second is a permission
    // error that affects only this key.
    let is_out_of_files = out_of_files(error).is_some();
    let is_forbidden_key =
        result.kind() == StoreErrorKind::NoPermission && !mentions(error, FORBIDDEN_COMMAND);
    if is_out_of_files || is_forbidden_key { result.key_only() } else { result }
}

fn reply_in(error: &RedisError) -> Option<ErrorReply> {
    // A server at its limit closes the connection after its reply, so the words can also come inside
    // an I/O error.
    const WORDS: &[(&str, ErrorReply)] = &[
        ("max number of clients", ErrorReply::ConnectionLimit),
        ("unknown command", ErrorReply::UnknownCommand),
        ("no permission", ErrorReply::NoPermission),
        ("misconf", ErrorReply::CannotPersist),
    ];
    let text = text_of(error);
    match (WORDS.iter().find(|(words, _)| text.contains(words)), error.code()) {
        (Some((_, reply)), _) => Some(*reply),
        (None, Some("TRYAGAIN")) => Some(ErrorReply::SplitKeys),
        (None, code) => code.map(|_| ErrorReply::Other),
    }
}

/// The codes for a lack of file descriptors: `WSAEMFILE` on Windows, and `ENFILE` and `EMFILE`, which
/// have the same numbers on Linux, macOS and the BSDs.
const OUT_OF_FILES: &[i32] = if cfg!(windows) { &[10024] } else { &[23, 24] };

/// If a lack of file descriptors caused `error`, returns the operating system's code for that. The
/// message is of no use, because it depends on the C library and the locale.
pub(crate) fn out_of_files(error: &(dyn Error + 'static)) -> Option<i32> {
    if let Some(error) = error.downcast_ref::<StoreError>() {
        return out_of_files(error.origin()?);
    }
    // `RedisError` returns its cause inside an `Arc`. The `source` of an `Arc` or an `io::Error`
    // skips the error that it wraps, so both are unwrapped here.
    if let Some(shared) = error.downcast_ref::<Arc<dyn Error + Send + Sync>>() {
        return out_of_files(&**shared);
    }
    let Some(error) = error.downcast_ref::<io::Error>() else { return out_of_files(error.source()?) };
    match error.get_ref() {
        Some(wrapped) => out_of_files(wrapped),
        None => error.raw_os_error().filter(|code| OUT_OF_FILES.contains(code)),
    }
}

/// Converts an error reply of the server into a `StoreError`. `None` for any other reply.
pub(crate) fn refusal(reply: &Value) -> Option<StoreError> {
    if let Value::ServerError(error) = reply { Some(store_error(&error.clone().into())) } else { None }
}

/// If `error` is a cluster redirect, returns the node that it names, and `true` if the slot has
/// moved there permanently (`MOVED`) instead of for this command only (`ASK`).
pub(crate) fn redirect(error: &StoreError) -> Option<(Address, bool)> {
    topology::redirect(error.origin()?.downcast_ref()?)
}

/// Whether the error is `TRYAGAIN`, which means that a slot migration has temporarily split the
/// command's keys across two nodes.
pub(crate) fn is_split(error: &StoreError) -> bool {
    error.reply() == Some(ErrorReply::SplitKeys)
}

/// Whether the server has refused the connection, because it is at `maxclients`.
pub(crate) fn is_full(error: &StoreError) -> bool {
    error.reply() == Some(ErrorReply::ConnectionLimit)
}

/// Error message fragments that mean a command is rejected for all keys: either the user may not
/// run the command (directly or from a script), or the server does not support it.
const FORBIDDEN_COMMAND: &[&str] = &[
    "permissions to run the",
    "can't run this command",
    "unknown command",
    "unknown redis command",
    "unsupported command",
];

/// Whether an error of this kind makes its connection unusable, so that later commands need a new
/// one.
pub(crate) fn breaks_connection(kind: StoreErrorKind) -> bool {
    matches!(
        kind,
        StoreErrorKind::Connect
            | StoreErrorKind::Timeout
            | StoreErrorKind::Tls
            | StoreErrorKind::Protocol
            | StoreErrorKind::Auth
            // A master that has become a replica answers `LOADING` while it copies the new master's
            // data, and `READONLY` afterwards. That server keeps its connections open, so the store
            // has to reconnect: the same address may lead to the new master by now.
            | StoreErrorKind::ReadOnly
            | StoreErrorKind::Loading
    )
}

fn kind(error: &RedisError) -> StoreErrorKind {
    match error.kind() {
        // A server at its connection limit sends this text as the reply to the first command. Test
        // for it first, because as a reply to `AUTH` it would look like a wrong password.
        _ if mentions(error, &["max number of clients"]) => StoreErrorKind::Connect,
        ErrorKind::AuthenticationFailed => StoreErrorKind::Auth,
        ErrorKind::Parse | ErrorKind::UnexpectedReturnType | ErrorKind::RESP3NotSupported => {
            StoreErrorKind::Protocol
        }
        ErrorKind::Io if error.is_timeout() => StoreErrorKind::Timeout,
        // A dropped connection is a `Connect` error even if the message mentions TLS, as it does
        // during the TLS handshake or if the server closes without `close_notify`.
        ErrorKind::Io if error.is_connection_dropped() => StoreErrorKind::Connect,
        ErrorKind::Io if mentions(error, &["tls", "certificate", "fatal alert"]) => StoreErrorKind::Tls,
        ErrorKind::Io => StoreErrorKind::Connect,
        ErrorKind::Server(ServerErrorKind::ResponseError) => kind_in_text(error),
        ErrorKind::InvalidClientConfig if mentions(error, &["tls"]) => StoreErrorKind::Tls,
        ErrorKind::InvalidClientConfig => StoreErrorKind::Protocol,
        _ => error.code().and_then(kind_of_code).unwrap_or_else(|| kind_in_text(error)),
    }
}

fn kind_of_code(code: &str) -> Option<StoreErrorKind> {
    Some(match code {
        "WRONGPASS" | "NOAUTH" => StoreErrorKind::Auth,
        "READONLY" => StoreErrorKind::ReadOnly,
        "LOADING" | "MASTERDOWN" => StoreErrorKind::Loading,
        "OOM" => StoreErrorKind::OutOfMemory,
        "NOPERM" => StoreErrorKind::NoPermission,
        "WRONGTYPE" => StoreErrorKind::WrongType,
        "MOVED" | "ASK" | "CROSSSLOT" => StoreErrorKind::Moved,
        "BUSY" => StoreErrorKind::Busy,
        "NOREPLICAS" | "MISCONF" => StoreErrorKind::NoReplicas,
        "CLUSTERDOWN" | "TRYAGAIN" => StoreErrorKind::ClusterDown,
        _ => return None,
    })
}

/// Infers the error kind from the message text, for errors with the generic code `ERR`. Before
/// Redis 7, script errors embed the real code in the message: `ERR Error running script …: -CODE …`
/// or `@user_script: 16: -CODE …`. Even in Redis 7, a permission error inside a script has no
/// specific code.
fn kind_in_text(error: &RedisError) -> StoreErrorKind {
    if mentions(error, FORBIDDEN_COMMAND)
        || mentions(error, &["can't access at least one", "no acl permissions"])
    {
        return StoreErrorKind::NoPermission;
    }
    if mentions(error, &["out of memory"]) {
        return StoreErrorKind::OutOfMemory;
    }
    // A node of a Dragonfly cluster says this after its restart.
    if mentions(error, &["cluster is not yet configured"]) {
        return StoreErrorKind::ClusterDown;
    }
    // All of these are failed logins. Redis says "without any password configured" if the URL
    // contains a password and the server has none.
    if mentions(error, &["without any password configured", "invalid password", "authenticat", "expired"]) {
        return StoreErrorKind::Auth;
    }
    let words = error.detail().unwrap_or_default().split(|c: char| !c.is_ascii_uppercase());
    words.filter(|word| word.len() > 2).find_map(kind_of_code).unwrap_or(StoreErrorKind::Server)
}

/// Whether the server forbids or lacks `command` (in lower case), so that a repeat would fail too.
///
/// Proxies have no error code for that, and use the same `ERR` if their server is down. A refusal is
/// recognised by its words. Any other error counts as temporary, because a caller that took it for a
/// refusal would never ask again.
pub(crate) fn is_declined(error: &StoreError, command: &str) -> bool {
    const REFUSALS: &[&str] = &[
        "unknown subcommand",
        "unsupported",
        "not support",
        "not allowed",
        "not available",
        "not implemented",
        "not permitted",
        "restricted",
        "disabled",
        "forbidden",
        "denied",
        "invalid request",
    ];
    let reply = error.origin().and_then(|source| source.downcast_ref::<RedisError>());
    match (error.kind(), reply.map(text_of)) {
        (StoreErrorKind::NoPermission, _) => true,
        // In "service is not available", the words are about something other than the command.
        (StoreErrorKind::Server, Some(text)) => {
            let names_command = text.contains("command") || text.contains(command);
            let text = text.trim_prefix("err ");
            REFUSALS.iter().any(|words| text == *words || names_command && text.contains(words))
        }
        _ => false,
    }
}

fn mentions(error: &RedisError, words: &[&str]) -> bool {
    let text = text_of(error);
    words.iter().any(|word| text.contains(word))
}

/// The text of an error in lower case. For a reply, that is the line that the server has sent. Its
/// `Display` would split Envoy's `no upstream host`, which has no code, after the first word.
fn text_of(error: &RedisError) -> String {
    match (error.kind(), error.code(), error.detail()) {
        (ErrorKind::Server(_) | ErrorKind::Extension, Some(code), Some(detail)) => format!("{code} {detail}"),
        _ => error.to_string(),
    }
    .to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use redis::{ServerError, Value, parse_redis_value};

    use super::*;

    fn check(reply: &str, expected: StoreErrorKind) {
        let value = parse_redis_value(format!("-{reply}\r\n").as_bytes()).expect("well-formed");
        let Value::ServerError(error) = value else { panic!("{value:?} is no error") };
        let error: ServerError = error;
        assert_eq!(kind(&RedisError::from(error)), expected, "{reply}");
    }

    #[test]
    fn error_for_an_unknown_command_does_not_repeat_its_arguments() {
        let reply =
            "-ERR unknown command 'HELLO', with args beginning with: '3' 'AUTH' 'default' 'secret' \r\n";
        let Ok(Value::ServerError(error)) = parse_redis_value(reply.as_bytes()) else { panic!("no error") };
        let error = store_error(&error.into());
        assert!(error.to_string().ends_with("unknown command 'HELLO'"), "{error}");
        assert!(!format!("{error:?}").contains("secret"), "{error:?}");
    }

    #[test]
    fn is_forbidden_is_true_for_a_denied_command_and_false_for_a_denied_key() {
        for (reply, is_forbidden) in [
            ("NOPERM User shop has no permissions to run the 'evalsha' command", true),
            ("NOPERM this user has no permissions to run the 'set' command or its subcommand", true),
            ("ERR unknown command `EVALSHA`, with args beginning with: `k`", true),
            ("NOPERM No permissions to access a key", false),
            ("NOPERM this user has no permissions to access one of the keys used as arguments", false),
        ] {
            let value = parse_redis_value(format!("-{reply}\r\n").as_bytes()).expect("well-formed");
            let Value::ServerError(error) = value else { panic!("{value:?} is no error") };
            assert_eq!(store_error(&error.into()).is_forbidden(), is_forbidden, "{reply}");
        }
    }

    #[test]
    fn only_a_reply_that_forbids_or_lacks_the_command_declines_it() {
        for (reply, expected) in [
            ("NOPERM User shop has no permissions to run the 'info' command", true),
            ("ERR unknown command 'INFO', with args beginning with: ", true),
            ("unsupported command 'INFO'", true),
            ("ERR Cannot execute restricted command (admin only)", true), // Dragonfly
            ("ERR command not implemented", true),
            ("ERR INFO is not permitted", true),
            ("ERR INFO is disabled", true),
            ("ERR Command is not available: 'INFO'", true),
            ("ERR not available", true),
            ("invalid request", true),
            ("no upstream host", false),
            ("upstream failure", false),
            ("ERR Connection timed out", false),
            ("ERR command timed out", false),
            ("ERR service is not available", false),
            ("ERR unknown error", false),
            ("LOADING Redis is loading the dataset in memory", false),
        ] {
            let value = parse_redis_value(format!("-{reply}\r\n").as_bytes()).expect("well-formed");
            assert_eq!(is_declined(&refusal(&value).expect("an error"), "info"), expected, "{reply}");
        }
    }

    #[test]
    fn each_redis_error_reply_maps_to_its_store_error_kind() {
        check("WRONGPASS invalid username-password pair", StoreErrorKind::Auth);
        check("NOAUTH Authentication required.", StoreErrorKind::Auth);
        check("READONLY You can't write against a read only replica.", StoreErrorKind::ReadOnly);
        check("LOADING Redis is loading the dataset in memory", StoreErrorKind::Loading);
        check("OOM command not allowed when used memory > 'maxmemory'.", StoreErrorKind::OutOfMemory);
        check("NOPERM this user has no permissions to run the 'set' command", StoreErrorKind::NoPermission);
        check("WRONGTYPE Operation against a key holding the wrong kind", StoreErrorKind::WrongType);
        check("MOVED 3999 127.0.0.1:6381", StoreErrorKind::Moved);
        check("BUSY Redis is busy running a script.", StoreErrorKind::Busy);
        check("NOREPLICAS Not enough good replicas to write.", StoreErrorKind::NoReplicas);
        check(
            "@user_script: 16: -READONLY You can't write against a read only replica.",
            StoreErrorKind::ReadOnly,
        );
        check("MISCONF Redis is configured to save RDB snapshots", StoreErrorKind::NoReplicas);
        check("CLUSTERDOWN The cluster is down", StoreErrorKind::ClusterDown);
        check("ERR Cluster is not yet configured", StoreErrorKind::ClusterDown); // Dragonfly
        check("TRYAGAIN Multiple keys request during rehashing of slot", StoreErrorKind::ClusterDown);
        check(
            "ERR Error running script (call to f_1): @user_script:2: -OOM command",
            StoreErrorKind::OutOfMemory,
        );
        check(
            "ERR The user executing the script can't run this command or subcommand",
            StoreErrorKind::NoPermission,
        );
        check("ERR unknown command 'EVALSHA', with args beginning with: 'k'", StoreErrorKind::NoPermission);
        check(
            "ERR AUTH <password> called without any password configured for the default user.",
            StoreErrorKind::Auth,
        );
        check("ERR Out of memory", StoreErrorKind::OutOfMemory);
        check("ERR unsupported command 'time'", StoreErrorKind::NoPermission);
        check("ERR the access token has expired", StoreErrorKind::Auth);
        check("ERR syntax error", StoreErrorKind::Server);
    }
}
