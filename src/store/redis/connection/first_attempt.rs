//! Decides whether a connection may lead to a new server, when it answers its first attempt to
//! acquire a lock.
//!
//! A sign of a replacement comes from an old connection, and can come late: a silent connection is
//! noticed only when its successor is open. Another connection can reach the new server first, and
//! would grant a lock without the delay. So the first answer of each connection is held back until
//! **every older connection that waits for a reply has got one.** With a healthy server, those
//! replies have arrived already, because their commands were sent earlier.
//!
//! An older connection that was **closed while in use** is a sign too. A process with one long handler
//! uses only the connection of its renewals, and may never reopen that one once its lock is lost.
//!
//! An idle connection is not asked. Its runtime may not be running, as in a program that calls
//! `block_on` on several runtimes, and its silence would then delay work without a reason.

use std::sync::Weak;
use std::time::Duration;

use tokio::time::sleep;

use super::replacement::{ReplacementSign, Server};
use super::silence::Silence;
use crate::clock::{Clock, Moment};

/// The longest wait for older connections. A runtime on a busy machine reads its replies sooner.
const PATIENCE: Duration = Duration::from_millis(250);
/// How often the older connections are checked during that wait. This sends no command.
const CHECK_EVERY: Duration = Duration::from_millis(1);

/// A connection that is older than the one whose first attempt is examined.
pub(super) trait Older {
    /// Returns the silence of an open connection that waits for a reply, and has answered no command
    /// that was sent after `since`.
    fn silence_since(&self, since: Moment) -> Option<Silence>;
    /// Makes `silence_since` ignore the commands that were sent so far.
    fn forget_silence(&self);
    /// Whether the server or a proxy has just closed the connection, although it was not idle.
    fn was_closed_in_use(&self) -> bool;
}

pub(super) struct FirstAttempt<'a, C> {
    opened_at: Moment,
    older: &'a [Weak<C>],
    /// The older connections that waited for a reply when the attempt was sent.
    waiting: Vec<(Weak<C>, Silence)>,
    give_up: Moment,
}

impl<'a, C: Older> FirstAttempt<'a, C> {
    /// Call this before an attempt with the time limit `timeout` is sent on the connection that was
    /// opened at `opened_at`.
    pub(super) fn begin(opened_at: Moment, older: &'a [Weak<C>], timeout: Duration) -> Self {
        let silence =
            |older: &Weak<C>| Some((Weak::clone(older), older.upgrade()?.silence_since(opened_at)?));
        // After 60 % of its time limit, the attempt would be sent again on a further connection,
        // which would have to wait for the same older ones.
        let give_up = Clock::system().now() + PATIENCE.min(timeout / 2);
        Self { opened_at, older, waiting: older.iter().filter_map(silence).collect(), give_up }
    }

    /// Call this when the attempt was answered. If an older connection was closed or stays silent,
    /// this marks `server` as possibly replaced, so that the work of the attempt is delayed.
    pub(super) async fn end(self, server: &Server) {
        let Self { opened_at, older, mut waiting, give_up } = self;
        // Look at the connections first: a thread that drops a closed one records the sign before.
        let was_closed = older.iter().filter_map(Weak::upgrade).any(|older| older.was_closed_in_use());
        let mut is_in_doubt = server.extend_doubt(opened_at);
        if was_closed && !is_in_doubt {
            server.suspect(opened_at, ReplacementSign::Closed);
            is_in_doubt = true;
        }
        loop {
            waiting.retain(|(_, silence)| silence.lasts());
            if waiting.is_empty() || is_in_doubt {
                break;
            }
            if Clock::system().now() >= give_up {
                server.suspect(opened_at, ReplacementSign::Silent);
                break;
            }
            sleep(CHECK_EVERY).await;
        }
        // A connection that is never used again stays silent. Its silence counts only once, or it
        // would delay the first work of every later connection.
        for silent in waiting.iter().filter_map(|(older, _)| older.upgrade()) {
            silent.forget_silence();
        }
    }
}
