//! Compares a new connection with the one that it replaces, to find a [sign](FailoverSign) that
//! the server was restarted or replaced in between.
//!
//! A connection is compared only with the one it replaces. Arbitrary connections may go through
//! different proxies, each of which assigns connection ids independently.

use crate::clock::{Clock, Moment};
use crate::store::redis::connection::failover::replacement::FailoverSign;
use crate::store::redis::connection::link::Link;
use crate::store::redis::connection::transport::reply_counter::ReplySnapshot;

/// The state of a connection that is being replaced. Once the new connection is open, the two are
/// compared to detect a restart or failover.
#[derive(Debug, Default)]
pub(crate) struct Predecessor {
    /// When the store first decided to replace the connection. If the server has changed, any
    /// connection that was opened since then may lead to the new server.
    noted_at: Option<Moment>,
    /// The old connection's reply count when the reconnect began. If the count is unchanged once
    /// the new connection is open, the old server may have died. `None` if no reply was pending.
    /// The `redis` crate does not report pending replies, so for its connections we assume one.
    silence: Option<ReplySnapshot>,
    /// The id that the server had given the old connection, set only if the server closed it. If
    /// the new connection does not have a higher id, the server restarted.
    closed_id: Option<i64>,
    was_closed: bool,
}

impl Predecessor {
    /// Records the state of a connection that is about to be replaced. The caller may call this
    /// again, for example if the connection is closed during the new handshake.
    pub(crate) fn note(&mut self, link: &Link) {
        if link.runtime.has_ended() {
            return;
        }
        let noted_at = *self.noted_at.get_or_insert_with(|| Clock::system().now());
        if link.is_closed() {
            // Remember the id, but do not start waiting for replies on a closed connection. The
            // server may have closed the connection for being idle, just before we sent a command.
            // That is not a restart, so it should not delay new work.
            (self.closed_id, self.was_closed) = (link.connection_id, true);
            // A connection that was closed while in use suggests a restart. Record that now instead
            // of in `compare`: while a restart is suspected, `Node::keep_open` retries a failed
            // connect without its usual pause, so holders notice lost locks sooner.
            if link.is_in_use() {
                link.server.suspect(noted_at, FailoverSign::Closed);
            } else if self.silence.as_ref().is_some_and(ReplySnapshot::lasts) {
                // The connection stalled and was then closed, which suggests a failover. Record the
                // suspicion now, before the reconnect finishes. In the meantime, a command could
                // reach the new server over one of the store's other connections.
                link.server.suspect(noted_at, FailoverSign::Silent);
            }
        } else if !self.silence.as_ref().is_some_and(ReplySnapshot::lasts) {
            self.silence = link.transport.silence();
        }
    }

    /// Checks whether the new connection `successor` may lead to a restarted or different server.
    /// The store suspects so if the old connection still has not answered, or if the new connection
    /// id is no higher than the old one.
    ///
    /// Returns whether the old connection was closed or silent, which is possible without a suspicion.
    ///
    /// Call this before sending any command on `successor`. Otherwise work under a new lock could
    /// start before the holders of lost locks have stopped.
    pub(crate) fn compare(self, successor: &Link) -> bool {
        // Ignore an old id of 0. Envoy gives every connection that id, so each reconnect would look
        // like a restart.
        let ids = self.closed_id.zip(successor.connection_id).filter(|(old, _)| *old > 0);
        let evidence = if self.silence.is_some_and(|silence| silence.lasts()) {
            FailoverSign::Silent
        } else if ids.is_some_and(|(old, new)| new <= old) {
            FailoverSign::LowerId
        } else {
            return self.was_closed;
        };
        successor.server.suspect(self.noted_at.unwrap_or(successor.opened_at), evidence);
        true
    }
}
