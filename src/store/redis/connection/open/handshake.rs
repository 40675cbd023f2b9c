//! Opens one connection: the socket, TLS, the login and the greeting.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::TryFutureExt;
use redis::{ConnectionAddr, ConnectionInfo, ProtocolVersion, RedisResult};
use tokio::time::timeout;

use super::connector::{Connector, ON_REPLICA, Source};
use super::hello::{Greeting, greet, log_in};
use super::pace::Conditions;
use super::race::race;
use super::stage::{Progress, Stage};
use super::tcp;
use crate::clock::Clock;
use crate::log;
use crate::store::redis::connection::config::settings::Settings;
use crate::store::redis::connection::failover::replacement::FailoverSign;
use crate::store::redis::connection::link::{Link, Transport};
use crate::store::redis::connection::transport::pipe::Pipe;
use crate::store::redis::connection::transport::redis_rs::Multiplexed;
use crate::store::redis::connection::transport::task::HomeRuntime;
use crate::store::redis::connection::transport::tracking::Tracking;
use crate::store::redis::protocol::classify::{is_full, store_error};
use crate::store::{Evidence, Step, StoreError, StoreErrorKind};

/// Why a handshake failed.
pub(super) struct Failure {
    error: StoreError,
    /// Whether the greeting failed. Another failure, such as an error reply to `AUTH`, says nothing
    /// about `HELLO`.
    is_of_greeting: bool,
}

impl Failure {
    fn of_greeting(error: StoreError) -> Self {
        Self { error, is_of_greeting: true }
    }
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Self {
        Self { error, is_of_greeting: false }
    }
}

impl Connector {
    /// Fails if the sentinels announced this server as the master, but the server reports that it
    /// is a replica. If the URL itself points to a replica, this only warns, because the store has
    /// no other server to use.
    fn accept_role(&self, is_replica: bool) -> Result<(), StoreError> {
        if self.announced.is_some() && is_replica {
            let message = "the server is a replica, although the sentinels name it as the master: a failover \
                 may be in progress";
            return Err(StoreError::new(StoreErrorKind::ReadOnly, message).at(Step::FindingMaster));
        }
        let was_replica = self.shared.is_replica.swap(is_replica, Ordering::Relaxed);
        if is_replica && !was_replica {
            let server = self.name(Stage::Greeting);
            log::write(move || tracing::warn!(server, advice = ON_REPLICA, "lock store is a replica"));
        }
        Ok(())
    }

    /// Opens a connection within `limit`. If the handshake is slow, others run concurrently: see
    /// [`race`]. While `checks_held_locks` is set, this connection gets them before any other.
    pub(crate) async fn open(
        &self,
        limit: Duration,
        progress: &Progress,
        checks_held_locks: &AtomicBool,
    ) -> Result<Arc<Link>, StoreError> {
        let started = Clock::system().now();
        let (preferred, fallback) = self.greetings();
        let start = |rounds| {
            let greeting = if rounds < 2 { preferred } else { fallback };
            self.negotiate(greeting, progress).inspect_err(|error| self.note_failure(error))
        };
        let conditions = || Conditions {
            usual_handshake: self.usual_handshake(),
            late_reply_at: self.links().iter().filter_map(|link| link.late_reply_at()).max(),
            checks_held_locks: checks_held_locks.load(Ordering::Relaxed),
        };
        let timed_out =
            |_| Err(StoreError::new(StoreErrorKind::Timeout, format!("no connection within {limit:?}")));
        let link = timeout(limit, race(start, &self.pace(), conditions)).await.unwrap_or_else(timed_out);
        let link = link.map_err(|error| self.mark_if_transient(error));
        let link = link.map_err(|error| self.explain(error, progress.stage()).never_sent());
        let link = Arc::new(link.inspect_err(|error| self.server().failed_to_connect(error))?);
        self.shared.has_logged_in.store(true, Ordering::Relaxed);
        self.record_handshake(Clock::system().now().since(started));
        Ok(link)
    }

    fn has_callback(&self) -> bool {
        self.settings().is_some_and(|settings| settings.options.credentials.is_some())
    }

    /// Lets callers retry a failed login if the `credentials` callback has worked before. A token
    /// service or a provider's login can fail for a moment, and that would otherwise count as an outage
    /// immediately. Before the first login, or with a password in the URL, the likely cause is a wrong
    /// setting, which retries would only report later.
    fn mark_if_transient(&self, error: StoreError) -> StoreError {
        let callback_has_worked = self.has_callback() && self.shared.has_logged_in.load(Ordering::Relaxed);
        if callback_has_worked && error.kind() == StoreErrorKind::Auth { error.transient() } else { error }
    }

    /// A refused or closed connection suggests that the server is restarting and may lose its
    /// locks. Records that, so that the store delays new work after it has reconnected. A timeout,
    /// a connection limit and a refused login do not count, because they also occur while the same
    /// server keeps running.
    fn note_failure(&self, error: &StoreError) {
        if error.kind() == StoreErrorKind::Connect
            && error.evidence() == Evidence::StoreFailed
            && !is_full(error)
            && !HomeRuntime::current().has_ended()
            // With TLS, a server at its connection limit closes the connection without an error
            // message, so `is_full` cannot detect the limit. If the server has just answered on
            // another of our connections, assume that it is full and not restarting.
            && !self.links().iter().any(|link| link.is_good() && link.is_in_use())
        {
            self.server().suspect_from_now(FailoverSign::RefusedConnection);
        }
    }

    /// Adds the server's name and advice on the likely cause to an error that occurred while a
    /// connection was being opened.
    pub(crate) fn explain(&self, error: StoreError, stage: Stage) -> StoreError {
        // For errors during the TLS handshake or the first commands, `advice` may suggest switching
        // between `redis://` and `rediss://`. If an earlier connection worked, the scheme is
        // correct, so use `Stage::Greeting` to suppress that hint.
        let has_worked = stage > Stage::Socket && self.shared.fastest_handshake.lock().is_some();
        let stage = if has_worked { Stage::Greeting } else { stage };
        let advice = stage.advice(&error, self.announced.is_some());
        error.in_step(&format!("connecting to {}", self.name(stage))).with_advice(advice.as_deref())
    }

    /// Returns two choices for the first commands on a connection: the preferred greeting, and a
    /// fallback without `HELLO`, which some proxies never answer. `open` switches to the fallback
    /// from the second round on. Connections that watch keys need `HELLO 3`, so for them both
    /// choices are the same.
    fn greetings(&self) -> (Greeting, Greeting) {
        let first = match self.settings().map(|settings| settings.info.redis_settings().protocol()) {
            _ if self.is_watching() => return (Greeting::Tracking, Greeting::Tracking),
            _ if !self.shared.hello.is_on() => Greeting::Minimal,
            Some(ProtocolVersion::RESP3) => Greeting::Resp3,
            _ => Greeting::Hello,
        };
        (first, Greeting::Minimal)
    }

    /// Performs a handshake with `greeting`. If the server or a proxy reacts to `HELLO` or
    /// `CLIENT TRACKING` by breaking the connection, this connects again without those commands.
    async fn negotiate(&self, greeting: Greeting, progress: &Progress) -> Result<Link, StoreError> {
        let is_refusal = |Failure { error, .. }: &Failure| {
            use StoreErrorKind::{Connect, NoPermission, Protocol, Server};
            greeting != Greeting::Minimal
                && progress.stage() >= Stage::PlainGreeting
                && matches!(error.kind(), Connect | Protocol | NoPermission | Server)
                && !is_full(error)
        };
        let first = match self.handshake(greeting, progress).await {
            // The password may have been rotated just after the `credentials` callback returned it.
            // A second handshake calls the callback again.
            Err(failure) if self.has_callback() && failure.error.kind() == StoreErrorKind::Auth => {
                self.handshake(greeting, progress).await
            }
            result => result,
        };
        let first = match first {
            Err(failure) if is_refusal(&failure) => failure,
            result => return result.map_err(|failure| failure.error),
        };
        let minimal = self.handshake(Greeting::Minimal, progress).await.map_err(|failure| failure.error)?;
        // The server accepts a connection without `HELLO`. Try the original greeting once more
        // before concluding that `HELLO` breaks connections, because the first failure may have
        // come from a restart of the server.
        let again = self.handshake(greeting, progress).await;
        let hello_failed_twice = first.is_of_greeting
            && again.as_ref().is_err_and(|failure| failure.is_of_greeting && is_refusal(failure));
        if hello_failed_twice && greeting != Greeting::Tracking && self.shared.hello.turn_off() {
            log::write(|| {
                tracing::info!(
                    "lock store closes connections after HELLO (the Redis handshake command), as \
                     some proxies do. New connections skip HELLO, and no action is needed"
                )
            });
        }
        again.or(Ok(minimal))
    }

    pub(super) async fn handshake(&self, greeting: Greeting, progress: &Progress) -> Result<Link, Failure> {
        let tracking = self.changes.clone().filter(|_| greeting == Greeting::Tracking).map(Tracking::new);
        let failed = |error| store_error(&error);
        let server = self.server();
        let transport = match &self.source {
            Source::Pool(pool) => {
                let connection = Multiplexed::from_pool(pool).await.map_err(failed)?;
                progress.reach(Stage::Greeting);
                Transport::Multiplexed(connection)
            }
            Source::Settings(settings) => {
                if settings.options.credentials.is_some() {
                    progress.reach(Stage::Credentials);
                }
                let login = settings.login().await.map_err(failed)?;
                let info =
                    settings.info.clone().set_addr(settings.server(self.address())).set_redis_settings(login);
                let transport =
                    self.connect(settings, &info, tracking.clone(), progress).await.map_err(failed)?;
                if let Transport::Pipe(_) = transport {
                    log_in(&transport, info.redis_settings()).await?;
                }
                transport
            }
        };
        let greeted = greet(&transport, greeting).await.map_err(Failure::of_greeting)?;
        if let Some(is_replica) = greeted.hello.is_replica() {
            self.accept_role(is_replica)?;
        }
        let mut link = Link::new(transport, Arc::clone(&server), greeted.round_trip);
        server.connected();
        link.connection_id = greeted.hello.connection_id();
        link.role_query = greeted.role_query;
        link.tracking = self.changes.as_ref().map(|_| {
            let message = "the server does not accept HELLO 3 or CLIENT TRACKING";
            let tracking = tracking.ok_or_else(|| StoreError::new(StoreErrorKind::NoPermission, message))?;
            greeted.refusal.map_or(Ok(()), Err).inspect(|()| tracking.started())
        });
        Ok(link)
    }

    async fn connect(
        &self,
        #[cfg_attr(
            not(any(feature = "tls-rustls-ring", feature = "tls-rustls-aws-lc")),
            expect(unused_variables)
        )]
        settings: &Settings,
        info: &ConnectionInfo,
        tracking: Option<Arc<Tracking>>,
        progress: &Progress,
    ) -> RedisResult<Transport> {
        let (transport, stage) = match info.addr() {
            ConnectionAddr::Tcp(host, port) => {
                let stream = tcp::connect(host, *port, info.tcp_settings(), &self.server(), progress).await?;
                (Transport::Pipe(Pipe::new(stream, tracking)), Stage::PlainGreeting)
            }
            #[cfg(unix)]
            ConnectionAddr::Unix(path) => {
                let stream = tokio::net::UnixStream::connect(path).await?;
                (Transport::Pipe(Pipe::new(stream, tracking)), Stage::Greeting)
            }
            #[cfg(any(feature = "tls-rustls-ring", feature = "tls-rustls-aws-lc"))]
            ConnectionAddr::TcpTls { host, port, insecure, tls_params: None } => {
                use crate::store::redis::connection::config::tls;

                let certificates = settings.options.read_certificates()?;
                let stream = tcp::connect(host, *port, info.tcp_settings(), &self.server(), progress).await?;
                progress.reach(Stage::Tls);
                let began = Clock::system().now();
                let peer = tls::Peer { host, is_announced: self.announced.is_some(), is_insecure: *insecure };
                let stream = Box::pin(tls::connect(stream, peer, &settings.options, &certificates)).await?;
                self.pace().tls_finished(Clock::system().now().since(began), self.usual_handshake());
                (Transport::Pipe(Pipe::new(stream, tracking)), Stage::Greeting)
            }
            _ => {
                // Leave all other kinds of address to the `redis` crate, which connects, logs in
                // and negotiates RESP3 if needed. We cannot see which of those steps fails. Record
                // the last stage up front, so that an error message does not wrongly blame an
                // earlier one.
                progress.reach(Stage::Greeting);
                let connection = Box::pin(Multiplexed::open(info.clone(), tracking)).await?;
                (Transport::Multiplexed(connection), Stage::Greeting)
            }
        };
        progress.reach(stage);
        Ok(transport)
    }
}
