//! Compares a new connection with the one that it replaces, for [evidence](Evidence) of another server.
//!
//! Only a connection's own predecessor counts. Any two connections can have unrelated ids, because
//! each proxy of a provider counts on its own.

use super::link::Link;
use super::replacement::Evidence;
use super::silence::Silence;
use crate::clock::{Clock, Moment};

/// What is known about the last connection of a runtime, until its successor is open.
#[derive(Debug, Default)]
pub(crate) struct Predecessor {
    /// When the connection was first to be replaced. The evidence concerns all that were opened since.
    noted_at: Option<Moment>,
    /// Set if the connection was waiting for a reply when it was to be replaced.
    silence: Option<Silence>,
    /// The id that the server had given the connection, if the other end has closed it.
    closed_id: Option<i64>,
}

impl Predecessor {
    /// Notes the state of a connection that is to be replaced. It may be called again when that changes.
    pub(crate) fn note(&mut self, link: &Link) {
        let noted_at = *self.noted_at.get_or_insert_with(|| Clock::system().now());
        if link.is_closed() {
            // A command that only finds an idle connection closed was never awaited, so that is no silence.
            self.closed_id = link.connection_id;
            // This is reported at once, because holders reconnect more often to a suspected server.
            if link.is_in_use() {
                link.server.suspect(noted_at, Evidence::Closed);
            }
        } else if !self.silence.as_ref().is_some_and(Silence::lasts) {
            self.silence = link.transport.silence();
        }
    }

    /// Reports the evidence against `successor`. This must happen before any command is sent on it.
    pub(crate) fn compare(self, successor: &Link) {
        // Envoy gives each connection the id 0.
        let ids = self.closed_id.zip(successor.connection_id).filter(|(old, _)| *old > 0);
        let evidence = if self.silence.is_some_and(|silence| silence.lasts()) {
            Evidence::Silent
        } else if ids.is_some_and(|(old, new)| new <= old) {
            Evidence::LowerId
        } else {
            return;
        };
        successor.server.suspect(self.noted_at.unwrap_or(successor.opened_at), evidence);
    }
}
