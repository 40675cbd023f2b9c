//! The first commands on a new connection: the login, and a greeting that tests the server and
//! negotiates the protocol.

use std::collections::HashMap;
use std::time::Duration;

use redis::{RedisConnectionInfo, Value, from_redis_value};

use super::auth_reply::refusal_without_password;
use crate::clock::Clock;
use crate::store::redis::connection::link::Transport;
use crate::store::redis::protocol::classify::refusal;
use crate::store::redis::protocol::request::{Call, Command, Request};
use crate::store::{Step, StoreError, StoreErrorKind};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Greeting {
    /// Sends only an `EVALSHA` of an unknown script. This works with servers and proxies that
    /// support nothing but the commands that locks need.
    Minimal,
    /// Sends `HELLO`, which needs no permission. Its reply contains the server's role and the id of
    /// the connection.
    Hello,
    Resp3,
    /// Sends `HELLO 3` and `CLIENT TRACKING ON`, so that Redis notifies this connection when a key
    /// that it has read changes.
    Tracking,
}

impl Greeting {
    fn hello(self) -> Option<&'static [&'static str]> {
        match self {
            Self::Minimal => None,
            Self::Hello => Some(&["HELLO"]),
            Self::Resp3 | Self::Tracking => Some(&["HELLO", "3"]),
        }
    }
}

pub(crate) struct Greeted {
    pub(crate) round_trip: Duration,
    pub(crate) hello: Hello,
    /// The `HELLO` command for checking later that the server is still a master. `None` unless the
    /// server identified itself as a master. The command repeats the greeting's arguments, so that
    /// it does not change the connection's protocol version.
    pub(crate) role_query: Option<&'static [&'static str]>,
    /// The error with which the server refused `HELLO` or `CLIENT TRACKING`. Locks still work on
    /// the connection.
    pub(crate) refusal: Option<StoreError>,
}

fn send<'a>(
    transport: &'a Transport,
    words: &[&str],
) -> impl Future<Output = Result<Value, StoreError>> + use<'a> {
    let call = Call { number: 0, as_source: false, is_native: true };
    transport.send(&Request::new(Command::Queries(&[words])), call)
}

pub(crate) async fn log_in(transport: &Transport, login: &RedisConnectionInfo) -> Result<(), StoreError> {
    let accepted = |reply: Value| refusal(&reply).map_or(Ok(()), Err);
    if let Some(password) = login.password() {
        let words: Vec<_> = ["AUTH"].into_iter().chain(login.username()).chain([password]).collect();
        let reply = send(transport, &words).await?;
        if let Some(error) = refusal_without_password(&reply, password) {
            return Err(error);
        }
    }
    if login.db() != 0 {
        let reply = send(transport, &["SELECT", &login.db().to_string()]).await;
        reply
            .and_then(accepted)
            .map_err(|error| error.in_step("selecting the database").at(Step::SelectingDatabase))?;
    }
    Ok(())
}

/// Sends the greeting on a new connection. The reply proves that the server works and accepts this
/// client, and shows the server's role and the round-trip time.
pub(crate) async fn greet(transport: &Transport, greeting: Greeting) -> Result<Greeted, StoreError> {
    let sent = Clock::system().now();
    let reply = match greeting.hello() {
        None => call_unknown_script(transport).await?,
        Some(hello) => send(transport, hello).await?,
    };
    let round_trip = Clock::system().now().since(sent);
    let mut refused = refusal(&reply);
    match refused {
        Some(error) if error.kind() == StoreErrorKind::Connect => return Err(error),
        // The server answered with an error. Either it rejects only this command, or it is about to
        // close the connection. Send another command to find out which.
        Some(_) => drop(call_unknown_script(transport).await?),
        None if greeting == Greeting::Tracking => {
            refused = refusal(&send(transport, &["CLIENT", "TRACKING", "ON"]).await?)
        }
        None => {}
    }
    let hello = Hello::read(reply);
    let role_query = greeting.hello().filter(|_| hello.is_replica() == Some(false));
    Ok(Greeted { round_trip, hello, role_query, refusal: refused })
}

/// Pings the server with a command that has no side effects. Uses `hello` if provided, because
/// `HELLO` needs no permission. Falls back to `EVALSHA` with a nonexistent script.
pub(crate) async fn ask_harmless(transport: &Transport, hello: Option<&[&str]>) -> Result<Value, StoreError> {
    match hello {
        Some(hello) => send(transport, hello).await,
        None => call_unknown_script(transport).await,
    }
}

/// Sends `EVALSHA` with a digest that no script has. This serves as a ping: it changes nothing, and
/// every server or proxy that supports locks answers it.
async fn call_unknown_script(transport: &Transport) -> Result<Value, StoreError> {
    // Use a random key, because a sharding proxy routes by key. A fixed key would always reach the
    // same shard, and an outage of that shard would fail every handshake.
    let key = format!("tower-redis-lock:{}", fastrand::u32(..));
    let reply = send(transport, &["EVALSHA", &"0".repeat(40), "1", &key]).await?;
    match refusal(&reply) {
        Some(error) if matches!(error.kind(), StoreErrorKind::Auth | StoreErrorKind::Connect) => Err(error),
        _ if matches!(&reply, Value::ServerError(error) if error.code() == "NOSCRIPT") => Ok(Value::Nil),
        _ => Ok(reply),
    }
}

/// The fields of a server's reply to `HELLO`. Empty if `HELLO` was not sent or was refused.
pub(crate) struct Hello(HashMap<String, Value>);

impl Hello {
    pub(crate) fn read(reply: Value) -> Self {
        Self(from_redis_value(reply).unwrap_or_default())
    }

    fn text(&self, field: &str) -> Option<String> {
        from_redis_value(self.0.get(field)?.clone()).ok()
    }

    /// The id that the server gave this connection. Ids start over when the server restarts, so an
    /// id that is lower than an earlier one reveals a restart.
    pub(crate) fn connection_id(&self) -> Option<i64> {
        from_redis_value(self.0.get("id")?.clone()).ok()
    }

    /// Whether the server reports that it is a replica. `None` if the reply has no role, or if the
    /// server is a cluster node: there the role does not matter, because a replica redirects all
    /// writes.
    pub(crate) fn is_replica(&self) -> Option<bool> {
        let role = self.text("role").filter(|_| self.text("mode").as_deref() != Some("cluster"))?;
        Some(role == "replica" || role == "slave")
    }
}
