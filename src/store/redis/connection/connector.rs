//! How to reach one server, and the connections that the parts of a store have to it.
//!
//! `handshake.rs` opens these connections.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Id;
use tokio::time::timeout;

use super::greeting::Hello;
use super::link::Link;
use super::optional::Optional;
use super::redis_rs::Pool;
use super::replacement::{Replacements, Server};
use super::settings::{self, Settings};
use super::stage::Stage;
use crate::store::ChangeSink;
use crate::store::redis::protocol::request::{Command, Request};
use crate::store::redis::protocol::topology::Address;

/// Silent connections to one server that a runtime keeps beside their successors. Each of the four parts of
/// a store has one connection or two handshakes, so the runtime has at most 12.
const MAX_SPARE: usize = 4;
/// Time limit of asking for the role. No request waits for it, so it is generous.
const ROLE: Duration = Duration::from_secs(2);
pub(crate) const ON_REPLICA: &str =
    "Its locks do not exclude those on the master: use the master's address, and set replica-read-only yes.";

#[derive(Clone)]
pub(crate) struct Connector {
    pub(super) source: Source,
    /// The address that a cluster or a sentinel gave. `None`: the one in the URL.
    pub(super) announced: Option<Address>,
    /// Receives the changes of all keys that a connection has read.
    pub(super) changes: Option<ChangeSink>,
    pub(super) shared: Arc<Shared>,
}

#[derive(Clone)]
pub(super) enum Source {
    Settings(Arc<Settings>),
    Pool(Pool),
}

/// What the connectors of one store know together.
#[derive(Default)]
pub(crate) struct Shared {
    /// All open connections, with the names of their servers.
    links: Mutex<Vec<(String, Weak<Link>)>>,
    spares: Mutex<Vec<Spare>>,
    replacements: Replacements,
    pub(super) fastest_handshake: Mutex<Option<Duration>>,
    pub(super) hello: Arc<Optional>,
    /// The server in the URL has said so in the last handshake.
    pub(super) is_replica: Arc<AtomicBool>,
}

/// See [`MAX_SPARE`].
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

    /// `None` for a pool, which can neither reach other servers nor receive changes.
    pub(crate) fn settings(&self) -> Option<&Settings> {
        if let Source::Settings(settings) = &self.source { Some(settings) } else { None }
    }

    /// The same server over connections that report the changes of the keys they have read.
    pub(crate) fn watching(&self, changes: &ChangeSink) -> Self {
        Self { changes: Some(changes.clone()), ..self.clone() }
    }

    pub(crate) fn is_watching(&self) -> bool {
        self.changes.is_some()
    }

    /// The same server over connections that are neither lent nor borrowed.
    pub(crate) fn apart(&self) -> Self {
        let (hello, is_replica) = (Arc::clone(&self.shared.hello), Arc::clone(&self.shared.is_replica));
        Self {
            shared: Arc::new(Shared { hello, is_replica, ..Shared::default() }),
            changes: None,
            ..self.clone()
        }
    }

    /// The same settings for another server. Without a host, it is on the same one.
    pub(crate) fn to(&self, (host, port): &Address) -> Self {
        let host = match (&self.announced, self.settings()) {
            (Some((same, _)), _) if host.is_empty() => same,
            (None, Some(settings)) if host.is_empty() => settings::host(&settings.info),
            _ => host,
        };
        Self { announced: Some((host.to_owned(), *port)), ..self.clone() }
    }

    /// The address that the cluster or the sentinels gave.
    pub(crate) fn address(&self) -> Option<&Address> {
        self.announced.as_ref()
    }

    /// The name of the server in messages, after a connection has reached `stage`.
    pub(crate) fn name(&self, stage: Stage) -> String {
        match (&self.announced, self.settings()) {
            (Some((host, port)), _) => format!("{host}:{port}"),
            (None, Some(settings)) => settings.shown(stage > Stage::Dns),
            (None, None) => "the server of the pool".to_owned(),
        }
    }

    /// Within this time, a server that works is expected to complete a handshake.
    pub(crate) fn usual_handshake(&self) -> Duration {
        self.shared.fastest_handshake.lock().unwrap_or_default() * 2
    }

    /// The connections of all parts of the store to this server.
    pub(super) fn links(&self) -> Vec<Arc<Link>> {
        let name = self.name(Stage::Greeting);
        let links = self.shared.links.lock();
        links.iter().filter(|(server, _)| *server == name).filter_map(|(_, link)| link.upgrade()).collect()
    }

    /// Lets other parts of the store borrow a new connection.
    pub(crate) fn share(&self, link: &Arc<Link>) {
        let mut links = self.shared.links.lock();
        links.retain(|(_, link)| link.strong_count() > 0);
        links.push((self.name(Stage::Greeting), Arc::downgrade(link)));
    }

    /// A connection to the same server that another part of the store has opened.
    pub(crate) fn borrow(&self) -> Option<Arc<Link>> {
        // At random, because one of them may be silent.
        self.links()
            .into_iter()
            .filter(|link| !link.is_broken() && (link.tracking.is_none() || !self.is_watching()))
            .max_by_key(|link| (link.is_good(), link.tracking.is_none(), fastrand::u8(..)))
    }

    /// Lets a runtime keep one more connection beside its successor, as long as the result exists.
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

    /// Whether this server may have been replaced.
    pub(crate) fn server(&self) -> Arc<Server> {
        self.shared.replacements.server(self.name(Stage::Greeting))
    }

    pub(crate) fn is_replica(&self) -> bool {
        self.shared.is_replica.load(Ordering::Relaxed)
    }

    /// A master that becomes a replica can keep its connections, and can accept writes. If that has
    /// happened, the next commands open new connections.
    pub(crate) async fn confirm_role(self) {
        let Some(link) = self.borrow() else { return };
        let Some(question) = link.role_question else { return };
        let reply = timeout(ROLE, link.request(&Request::new(Command::Questions(&[question])), ROLE)).await;
        if let Ok(Ok(reply)) = reply
            && Hello::read(reply.value).is_replica() == Some(true)
        {
            self.links().iter().for_each(|link| link.retire());
        }
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Connector").field(&self.announced).finish()
    }
}
