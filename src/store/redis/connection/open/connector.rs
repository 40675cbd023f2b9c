//! Describes how to connect to one server, and tracks all of a store's connections to it.
//!
//! A *part* of a store is a clone that opens its own connections. A locker uses four parts, one
//! each for application requests, renewals, watching keys, and other background work.
//!
//! `handshake.rs` opens these connections.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Id;
use tokio::sync::watch;
use tokio::time::timeout;

use super::hello::Hello;
use super::pace::Pace;
use super::stage::Stage;
use crate::clock::Clock;
use crate::store::ChangeSink;
use crate::store::redis::connection::capability::Capability;
use crate::store::redis::connection::config::settings::{self, Settings};
use crate::store::redis::connection::failover::replacement::{Replacements, Server};
use crate::store::redis::connection::link::Link;
use crate::store::redis::connection::transport::redis_rs::Pool;
use crate::store::redis::protocol::request::{Command, Request};
use crate::store::redis::protocol::topology::Address;

/// The maximum number of unresponsive connections kept open alongside their replacements, per
/// server and tokio runtime. Without a limit, every timeout could open another connection to a
/// stalled server.
///
/// This keeps a locker within the 24 connections that `RedisStore` states. A locker has up to five
/// regular ones, and each may run two handshakes of its own while reconnecting. `Pace` adds five
/// handshakes, and the application's runtime and the background thread each add these four.
const MAX_SPARE: usize = 4;
/// The timeout for asking a server whether it is still a master. It is generous, because the query
/// runs in the background and no request waits for it.
const ROLE_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
pub(crate) const ON_REPLICA: &str = "A lock taken on a replica can also be taken on the master: use the \
    master's address, and set replica-read-only yes.";

#[derive(Clone)]
pub(crate) struct Connector {
    pub(crate) source: Source,
    /// The server's address, if a cluster or a sentinel announced it. With `None`, the connector
    /// uses the address in the URL.
    pub(crate) announced: Option<Address>,
    /// Receives key change notifications (`CLIENT TRACKING`) for keys read on this connector's
    /// connections. `None` unless the connector is used to watch keys.
    pub(crate) changes: Option<ChangeSink>,
    pub(crate) shared: Arc<Shared>,
}

#[derive(Clone)]
pub(crate) enum Source {
    Settings(Arc<Settings>),
    Pool(Pool),
}

/// The state that all connectors of one store share, including the connections that they can borrow
/// from each other.
#[derive(Default)]
pub(crate) struct Shared {
    /// All open connections of the store, each with the name of its server.
    links: Mutex<Vec<(String, Weak<Link>)>>,
    spares: Mutex<Vec<Spare>>,
    replacements: Replacements,
    /// The pace of reconnects to each server, by its name. Entries are never removed, because a store
    /// uses only a few servers in its lifetime.
    paces: Arc<Mutex<HashMap<String, Arc<Pace>>>>,
    pub(crate) fastest_handshake: Mutex<Option<Duration>>,
    /// Set by [`Connector::apart`]. Those connections are temporary, so `timing.rs` adds no handshake
    /// for them. Otherwise `check` would open twice as many connections to a distant server.
    pub(super) is_apart: bool,
    /// Never sends. A receiver sees the channel close when the store is dropped.
    pub(super) lifetime: watch::Sender<()>,
    pub(crate) hello: Arc<Capability>,
    /// Whether the server in the URL identified itself as a replica in the last handshake.
    pub(crate) is_replica: Arc<AtomicBool>,
    /// Whether the store has ever opened a connection, even a temporary one.
    pub(super) has_logged_in: Arc<AtomicBool>,
}

/// Records a permit to keep one unresponsive connection open while it is being replaced.
/// [`MAX_SPARE`] limits the number of permits. The permit itself is an `Arc`, and `is_used` is a
/// weak reference that shows whether the permit has been dropped.
struct Spare {
    server: String,
    runtime: Option<Id>,
    is_used: Weak<()>,
}

impl Connector {
    pub(crate) fn new(settings: Settings, shared: Arc<Shared>) -> Self {
        Self { source: Source::Settings(Arc::new(settings)), announced: None, changes: None, shared }
    }

    pub(crate) fn from_pool(pool: Pool) -> Self {
        Self { source: Source::Pool(pool), announced: None, changes: None, shared: Arc::default() }
    }

    /// The connection settings, or `None` if the store was built from a pool. A pool hides its
    /// settings, so such a store can neither connect to other servers nor watch keys.
    pub(crate) fn settings(&self) -> Option<&Settings> {
        if let Source::Settings(settings) = &self.source { Some(settings) } else { None }
    }

    /// Returns a connector to the same server with key tracking enabled. After a key is read on one
    /// of its connections, Redis reports the key's next change to `changes`.
    pub(crate) fn watching(&self, changes: &ChangeSink) -> Self {
        Self { changes: Some(changes.clone()), ..self.clone() }
    }

    pub(crate) fn is_watching(&self) -> bool {
        self.changes.is_some()
    }

    /// A connector to the same server that shares no connections with the rest of the store: it
    /// borrows none, and lends none.
    pub(crate) fn apart(&self) -> Self {
        let shared = Shared {
            hello: Arc::clone(&self.shared.hello),
            is_replica: Arc::clone(&self.shared.is_replica),
            has_logged_in: Arc::clone(&self.shared.has_logged_in),
            paces: Arc::clone(&self.shared.paces),
            is_apart: true,
            ..Shared::default()
        };
        Self { shared: Arc::new(shared), changes: None, ..self.clone() }
    }

    /// Returns a connector to another server, with the same settings. Cluster nodes may omit their
    /// own host from replies, so an empty `host` defaults to this connector's host.
    pub(crate) fn to(&self, (host, port): &Address) -> Self {
        let host = match (&self.announced, self.settings()) {
            (Some((same, _)), _) if host.is_empty() => same,
            (None, Some(settings)) if host.is_empty() => settings::host(&settings.info),
            _ => host,
        };
        Self { announced: Some((host.to_owned(), *port)), ..self.clone() }
    }

    /// The address that a cluster or the sentinels announced, or `None` for the server in the URL.
    pub(crate) fn address(&self) -> Option<&Address> {
        self.announced.as_ref()
    }

    /// The server's name, for errors and logs. A malformed URL can put part of the password where
    /// the host belongs, so an unusual-looking host is hidden unless `stage` shows that the DNS
    /// lookup succeeded.
    pub(crate) fn name(&self, stage: Stage) -> String {
        match (&self.announced, self.settings()) {
            (Some((host, port)), _) => format!("{host}:{port}"),
            (None, Some(settings)) => settings.shown(stage > Stage::Dns),
            (None, None) => "the server of the pool".to_owned(),
        }
    }

    /// The time within which a healthy server is expected to complete a handshake: twice the
    /// duration of the fastest handshake so far, or zero before the first one.
    pub(crate) fn usual_handshake(&self) -> Duration {
        self.shared.fastest_handshake.lock().unwrap_or_default() * 2
    }

    pub(super) fn pace(&self) -> Arc<Pace> {
        let mut paces = self.shared.paces.lock();
        Arc::clone(paces.entry(self.name(Stage::Greeting)).or_insert_with(|| Pace::new(Clock::system())))
    }

    /// All open connections that the store has to this server, including those used for renewing
    /// locks and for watching keys.
    pub(crate) fn links(&self) -> Vec<Arc<Link>> {
        let name = self.name(Stage::Greeting);
        let links = self.shared.links.lock();
        links.iter().filter(|(server, _)| *server == name).filter_map(|(_, link)| link.upgrade()).collect()
    }

    /// Adds a new connection to the store-wide list, so that any command that fails to connect can
    /// use it as a fallback. Also saves the existing connections in `link.older`, to check them
    /// later for signs of a failover.
    pub(crate) fn share(&self, link: &Arc<Link>) {
        link.older.get_or_init(|| self.links().iter().map(Arc::downgrade).collect());
        let mut links = self.shared.links.lock();
        links.retain(|(_, link)| link.strong_count() > 0);
        links.push((self.name(Stage::Greeting), Arc::downgrade(link)));
    }

    /// Returns an open connection to this server from any part of the store, for a command that
    /// cannot get a connection of its own.
    pub(crate) fn borrow(&self) -> Option<Arc<Link>> {
        // Choose at random among equally good connections. One of them may have stopped answering
        // unnoticed, and a fixed order would pick that one every time.
        self.links()
            .into_iter()
            .filter(|link| !link.is_broken() && (link.tracking.is_none() || !self.is_watching()))
            .max_by_key(|link| (link.is_good(), link.tracking.is_none(), fastrand::u8(..)))
    }

    /// Returns a permit to keep an unresponsive connection open while it is being replaced.
    /// Dropping the value frees the permit. Returns `None` if `runtime` already has [`MAX_SPARE`]
    /// permits for this server.
    pub(crate) fn spare(&self, runtime: Option<Id>) -> Option<Arc<()>> {
        let server = self.name(Stage::Greeting);
        let mut spares = self.shared.spares.lock();
        spares.retain(|spare| spare.is_used.strong_count() > 0);
        let used = spares.iter().filter(|spare| spare.server == server && spare.runtime == runtime).count();
        let spare = (used < MAX_SPARE).then(Arc::default)?;
        spares.push(Spare { server, runtime, is_used: Arc::downgrade(&spare) });
        Some(spare)
    }

    pub(crate) fn replacements(&self) -> &Replacements {
        &self.shared.replacements
    }

    /// Returns the state in which the store collects signs that this server was restarted or
    /// replaced. The store uses these signs to decide whether to delay new work.
    pub(crate) fn server(&self) -> Arc<Server> {
        self.shared.replacements.server(self.name(Stage::Greeting))
    }

    pub(crate) fn is_replica(&self) -> bool {
        self.shared.is_replica.load(Ordering::Relaxed)
    }

    /// Queries the server's role and, if it has become a replica, retires all connections to it so
    /// that later commands reconnect. An explicit query is needed because a demoted master may keep
    /// its connections open and even accept writes, without returning any error.
    pub(crate) async fn confirm_role(self) {
        if self.was_demoted().await {
            self.links().iter().for_each(|link| link.retire());
        }
    }

    /// Whether a server that was a master in its handshake now answers that it is a replica.
    pub(crate) async fn was_demoted(&self) -> bool {
        let Some(link) = self.borrow() else { return false };
        let Some(question) = link.role_query else { return false };
        let reply = timeout(
            ROLE_QUERY_TIMEOUT,
            link.request(&Request::new(Command::Queries(&[question])), ROLE_QUERY_TIMEOUT),
        )
        .await;
        let Ok(Ok(reply)) = reply else { return false };
        Hello::read(reply.value).is_replica() == Some(true)
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Connector").field(&self.announced).finish()
    }
}
