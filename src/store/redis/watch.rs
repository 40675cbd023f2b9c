//! Watches keys for changes, using dedicated connections with `CLIENT TRACKING` enabled. This lets
//! holders detect lost locks and waiters detect releases without polling.

use std::time::Duration;

use futures_util::future::join;
use tokio_util::task::AbortOnDropHandle;

use super::commands;
use super::connection::open::stage::Stage;
use super::connection::transport::task::spawn;
use super::routing::router::Router;
use crate::clock::Clock;
use crate::store::{
    ChangeSink, Evidence, KeyWatch, Looking, Owned, Ownership, Renewal, StoreError, StoreErrorKind,
};

/// How long `look` keeps retrying timeouts while its connection is still being opened. Giving up
/// would discard that connection, and the slow handshake would have to start over.
const MAX_CONNECT_WAIT: Duration = Duration::from_mins(1);

#[derive(Debug)]
pub(super) struct RedisWatch {
    router: Router,
    /// Whether the startup check has already warned that key change notifications are unavailable.
    /// If so, the engine does not repeat the warning.
    is_refusal_logged: bool,
    _following: AbortOnDropHandle<((), ())>,
}

impl RedisWatch {
    /// Opens a watch. Returns `None` if the store was built from a pool, whose connections cannot
    /// receive Redis's push messages.
    pub(super) fn open(router: &Router, changes: &ChangeSink, is_refusal_logged: bool) -> Option<Self> {
        router.connector().settings()?;
        let router = router.isolated(|connector| connector.watching(changes));
        // Spawn a task that reconnects to the new master after a failover, and closes idle
        // connections to cluster nodes. Closing a connection is safe: the lock engine re-reads the
        // keys that it still watches, which reconnects and reveals any missed change.
        let following = spawn(join(router.clone().follow_masters(), router.clone().close_idle()));
        Some(Self { router, is_refusal_logged, _following: following })
    }
}

impl KeyWatch for RedisWatch {
    fn look<'a>(&'a self, owned: Owned<'a>) -> Looking<'a> {
        Box::pin(async move {
            let end = Clock::system().now() + MAX_CONNECT_WAIT;
            let mut was_connecting = true;
            let reply = loop {
                match self.router.run(owned.key, owned.timeout, &commands::look(owned)).await {
                    // Always retry the first timeout, because the handshake may have used up most
                    // of that read's time. Retry later timeouts only while the connection is still
                    // being opened, for up to `MAX_CONNECT_WAIT`.
                    Err(error)
                        if error.kind() == StoreErrorKind::Timeout
                            && error.evidence() != Evidence::KeyOnly
                            && was_connecting =>
                    {
                        was_connecting = Stage::of(&error).is_some() && Clock::system().now() < end;
                    }
                    // Another program has overwritten the key with a value of another type, so our
                    // token does not hold the lock.
                    Err(error) if error.kind() == StoreErrorKind::WrongType => return Ok(Ownership::Other),
                    reply => break reply?,
                }
            };
            // The error for a read that ran without `CLIENT TRACKING`, so no notification will
            // follow. This happens if the watch cannot open its own connection (for example at the
            // server's connection limit) and borrows another of the store's connections.
            //
            // Borrowing is still useful, because the read keeps that connection from being closed
            // as idle. Renewals may depend on it, and might be unable to open a new one.
            let borrowed = || {
                let step = "opening a separate connection for key change notifications";
                let unknown = || StoreError::new(StoreErrorKind::Connect, "the connection is not open yet");
                let error = reply.link.connect_error().unwrap_or_else(unknown).in_step(step);
                // In a cluster, fail only for this key, so that the keys on other nodes stay
                // watched.
                Err(if self.router.cluster().is_some() { error.key_only() } else { error })
            };
            let tracking = reply
                .link
                .tracking
                .clone()
                .map(|on| on.map_err(|error| error.logged(self.is_refusal_logged)));
            tracking.unwrap_or_else(borrowed)?;
            Ok(match reply.renewed()? {
                Renewal::Renewed => Ownership::Ours,
                Renewal::Missing => Ownership::Free,
                Renewal::NotOwned => Ownership::Other,
            })
        })
    }
}
