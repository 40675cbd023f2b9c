//! A transport backed by the `redis` crate. Used when connecting requires settings that only that
//! crate can access: a pool's configuration, a `Client`'s certificates, or TLS features enabled on
//! `redis` itself.
//!
//! This transport needs about a third more instructions per request than `pipe`. With 1 ms of
//! latency to Redis, throughput is the same.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bb8_redis::{RedisConnectionManager, bb8};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use redis::aio::MultiplexedConnection;
use redis::io::AsyncDNSResolver;
use redis::{
    AsyncConnectionConfig, Client, ConnectionAddr, ConnectionInfo, Pipeline, ProtocolVersion, PushInfo,
    RedisResult, Value,
};
use tokio::net::lookup_host;

use super::reply_counter::{ReplyCount, ReplySnapshot};
use super::tracking::Tracking;
use crate::store::StoreError;
use crate::store::redis::connection::config::settings::Options;
use crate::store::redis::protocol::classify::store_error;

/// The capacity of the `redis` crate's command queue for one connection. Large enough that callers
/// never block on a full queue.
const QUEUE: usize = 1 << 20;

pub(crate) type Pool = bb8::Pool<RedisConnectionManager>;

pub(crate) struct Multiplexed(MultiplexedConnection, ReplyCount);

impl Multiplexed {
    pub(crate) async fn from_pool(pool: &Pool) -> RedisResult<Self> {
        let mut connection = pool.dedicated_connection().await?;
        connection.set_response_timeout(Duration::MAX);
        Ok(Self(connection, ReplyCount::default()))
    }

    /// Connects and logs in.
    pub(crate) async fn open(
        mut info: ConnectionInfo,
        options: &Options,
        tracking: Option<Arc<Tracking>>,
    ) -> RedisResult<Self> {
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
        let mut server = info.addr().clone();
        if let (ConnectionAddr::TcpTls { host, .. }, Some(name)) = (&mut server, &options.server_name) {
            // To verify the certificate for `server_name`, give that name to the `redis` crate as
            // the host, with a resolver that still connects to the real host.
            config = config.set_dns_resolver(Fixed(std::mem::replace(host, name.clone())));
        }
        #[cfg(any(feature = "tls-rustls", feature = "tls-rustls-aws-lc"))]
        crate::store::redis::connection::config::tls::ensure_provider();
        let client = match info.set_addr(server) {
            #[cfg(feature = "tls-rustls")]
            info if options.certificates.is_some() => {
                let given = options.read_certificates()?;
                let client_tls = given.client.map(|(certificate, key)| redis::ClientTlsConfig {
                    client_cert: certificate.into(),
                    client_key: key.into(),
                });
                let root_cert = given.authorities.map(Vec::from);
                Client::build_with_tls(info, redis::TlsCertificates { client_tls, root_cert })
            }
            info => Client::open(info),
        };
        let connection = client?.get_multiplexed_async_connection_with_config(&config).await?;
        Ok(Self(connection, ReplyCount::default()))
    }

    /// Takes a snapshot of the reply count, so that the caller can later check for new replies. The
    /// count misses replies to cancelled commands, which the `redis` crate discards, so a slow
    /// connection may look unresponsive.
    pub(crate) fn silence(&self) -> ReplySnapshot {
        ReplySnapshot::new(&self.1, self.1.get())
    }

    /// Whether the connection is closed. The `redis` crate has no method for this, so this starts a
    /// harmless command, checks whether it fails immediately, and cancels it.
    pub(crate) fn is_closed(&self) -> bool {
        let mut command = Pipeline::new();
        command.cmd("EVALSHA").arg("0".repeat(40)).arg(1).arg("tower-redis-lock");
        self.send(command, false).now_or_never().is_some_and(|reply| reply.is_err())
    }

    /// Sends the commands. Returns the reply, or an array of both replies for two commands. Replies
    /// to `ASKING` are left out.
    pub(crate) async fn send(&self, commands: Pipeline, is_asking: bool) -> Result<Value, StoreError> {
        let mut connection = self.0.clone();
        let mut sending = std::pin::pin!(connection.send_packed_commands(&commands, 0, commands.len()));
        let replies = match sending.as_mut().now_or_never() {
            // Failure on the first poll means that the connection was already closed and nothing
            // was sent. The `redis` crate offers no other way to detect unsent commands.
            Some(replies) => replies.map_err(|error| store_error(&error).never_sent())?,
            None => sending.await.map_err(|error| store_error(&error))?,
        };
        self.1.add_one();
        let asking = usize::from(is_asking);
        let mut replies: Vec<_> = replies.into_iter().skip(asking).step_by(1 + asking).collect();
        Ok(if replies.len() == 1 { replies.remove(0) } else { Value::Array(replies) })
    }
}

/// A DNS resolver that ignores the requested name and always resolves a fixed host. This lets the
/// `redis` crate connect to the real host while verifying the certificate against `server_name`.
struct Fixed(String);

impl AsyncDNSResolver for Fixed {
    fn resolve<'a, 'b: 'a>(
        &'a self,
        _: &'b str,
        port: u16,
    ) -> BoxFuture<'a, RedisResult<Box<dyn Iterator<Item = SocketAddr> + Send + 'a>>> {
        Box::pin(async move {
            let addresses: Vec<_> = lookup_host((&*self.0, port)).await?.collect();
            Ok(Box::new(addresses.into_iter()) as Box<dyn Iterator<Item = SocketAddr> + Send>)
        })
    }
}
