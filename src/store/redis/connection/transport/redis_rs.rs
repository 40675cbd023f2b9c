//! A transport backed by the `redis` crate. Used when connecting requires settings that only that
//! crate can access: a pool's configuration, a `Client`'s certificates, or TLS features enabled on
//! `redis` itself.
//!
//! This transport needs about a third more instructions per request than `pipe`. With 1 ms of
//! latency to Redis, throughput is the same.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bb8_redis::{RedisConnectionManager, bb8};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Client, ConnectionInfo, ErrorKind, Pipeline, ProtocolVersion, PushInfo,
    RedisResult, Value,
};
use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::reply_counter::{ReplyCount, ReplySnapshot};
use super::task::spawn_to_end;
use super::tracking::Tracking;
use crate::store::StoreError;
use crate::store::redis::protocol::classify::store_error;
use crate::store::redis::protocol::request::Request;

/// The capacity of the `redis` crate's command queue for one connection. Large enough that callers
/// never block on a full queue.
const QUEUE: usize = 1 << 20;

pub(crate) type Pool = bb8::Pool<RedisConnectionManager>;

pub(crate) struct Multiplexed {
    connection: MultiplexedConnection,
    answered: ReplyCount,
    /// Ends the tasks that wait for replies to cancelled commands, which would keep the socket open.
    open: DropGuard,
}

impl Multiplexed {
    fn new(connection: MultiplexedConnection) -> Self {
        Self { connection, answered: ReplyCount::default(), open: CancellationToken::new().drop_guard() }
    }

    pub(crate) async fn from_pool(pool: &Pool) -> RedisResult<Self> {
        let mut connection = or_provider_error(pool.dedicated_connection()).await?;
        connection.set_response_timeout(Duration::MAX);
        Ok(Self::new(connection))
    }

    /// Connects and logs in.
    pub(crate) async fn open(mut info: ConnectionInfo, tracking: Option<Arc<Tracking>>) -> RedisResult<Self> {
        let mut config = AsyncConnectionConfig::new()
            .set_connection_timeout(None)
            .set_response_timeout(None)
            .set_pipeline_buffer_size(QUEUE);
        if let Some(tracking) = tracking {
            let login = info.redis_settings().clone().set_protocol(ProtocolVersion::RESP3);
            info = info.set_redis_settings(login);
            config = config.set_push_sender(move |push: PushInfo| {
                tracking.pushed(&push.kind, push.data);
                Ok::<_, ()>(())
            });
        }
        let client = Client::open(info)?;
        let connection =
            or_provider_error(client.get_multiplexed_async_connection_with_config(&config)).await?;
        Ok(Self::new(connection))
    }

    pub(crate) fn replies(&self) -> ReplySnapshot {
        self.answered.snapshot()
    }

    /// Whether the connection is closed. A `Client` or a pool hides the task whose end shows that, so this starts a
    /// harmless command, checks whether it fails immediately, and cancels it.
    pub(crate) fn is_closed(&self) -> bool {
        let mut command = Pipeline::new();
        command.cmd("EVALSHA").arg("0".repeat(40)).arg(1).arg("tower-redis-lock");
        self.exchange(command, false).now_or_never().is_some_and(|reply| reply.is_err())
    }

    /// Sends the commands. Returns the reply, or an array of the replies of several commands. Replies
    /// to `ASKING` are left out.
    pub(crate) fn send(&self, commands: Pipeline, request: &Request<'_>) -> Replies<'_> {
        // An attempt ends with its caller. It may still be waiting for room in the `redis` crate's queue, and
        // would then be sent after the release that is meant to undo it.
        let continues_until = request.unanswered.is_none().then(|| self.open.token());
        Replies { exchange: Some(self.exchange(commands, request.is_asking).boxed()), continues_until }
    }

    fn exchange(
        &self,
        commands: Pipeline,
        is_asking: bool,
    ) -> impl Future<Output = Result<Value, StoreError>> + use<> {
        let (mut connection, answered) = (self.connection.clone(), self.answered.clone());
        async move {
            let mut sending = std::pin::pin!(connection.send_packed_commands(&commands, 0, commands.len()));
            let replies = match sending.as_mut().now_or_never() {
                // Failure on the first poll means that the connection was already closed and nothing
                // was sent. The `redis` crate offers no other way to detect unsent commands.
                Some(replies) => replies.map_err(|error| store_error(&error).never_sent())?,
                None => sending.await.map_err(|error| store_error(&error))?,
            };
            answered.add_one();
            let asking = usize::from(is_asking);
            let mut replies: Vec<_> = replies.into_iter().skip(asking).step_by(1 + asking).collect();
            Ok(if replies.len() == 1 { replies.remove(0) } else { Value::Array(replies) })
        }
    }
}

/// The replies to one request. If its caller leaves, a task can wait for them, so that they are counted. The
/// `redis` crate would discard them, and a connection whose replies all come too late would look silent.
pub(crate) struct Replies<'a> {
    /// `None` once the replies have arrived.
    exchange: Option<BoxFuture<'static, Result<Value, StoreError>>>,
    continues_until: Option<&'a CancellationToken>,
}

impl Future for Replies<'_> {
    type Output = Result<Value, StoreError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(exchange) = &mut self.exchange else { return Poll::Pending };
        let replies = ready!(exchange.poll_unpin(cx));
        self.exchange = None;
        Poll::Ready(replies)
    }
}

impl Drop for Replies<'_> {
    fn drop(&mut self) {
        if let Some((exchange, closed)) = self.exchange.take().zip(self.continues_until)
            && Handle::try_current().is_ok()
        {
            spawn_to_end(closed.clone().run_until_cancelled_owned(exchange));
        }
    }
}

/// Runs `connecting`, and returns an error instead of the panic with which rustls reports that it
/// cannot choose a crypto provider. The `redis` crate leaves that choice to rustls, which has no
/// way to ask beforehand. The panic would otherwise recur with each connection, and `check` would
/// not name the cause.
async fn or_provider_error(
    connecting: impl Future<Output = RedisResult<MultiplexedConnection>>,
) -> RedisResult<MultiplexedConnection> {
    AssertUnwindSafe(connecting).catch_unwind().await.unwrap_or_else(|panic| {
        if !panic.downcast_ref::<String>().is_some_and(|text| text.contains("CryptoProvider")) {
            resume_unwind(panic);
        }
        let message = "the `redis` crate has no TLS provider, because rustls is built with both or none: \
            call `CryptoProvider::install_default` at the start of `main`";
        Err((ErrorKind::InvalidClientConfig, message).into())
    })
}
