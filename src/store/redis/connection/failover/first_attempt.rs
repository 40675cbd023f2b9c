//! Checks for an undetected restart or failover before a new connection grants its first lock.
//!
//! After a failover, work under new locks must wait for the *start delay*, so that holders of lost
//! locks can stop first. But if the old server has simply stopped answering, the store may not
//! notice the failover until it replaces the stalled connection. Meanwhile, another connection
//! could acquire a lock on the new server and skip the delay.
//!
//! To prevent this, the reply to a connection's first acquire attempt is held back until **every
//! older connection with pending commands has received a reply.** If that wait times out, the store
//! suspects a failover. A healthy server causes no wait, because it answers the earlier commands
//! first.
//!
//! This module also suspects a failover if an older connection was **closed while in use**. The
//! store normally notices that when it reconnects, but the reconnect may never happen. For example,
//! a process with one long-running handler uses only its renewal connection, and has nothing left
//! to renew once the lock is lost.
//!
//! Idle connections are not probed. Their runtime may not be running, as in a program that calls
//! `block_on` on several runtimes, and the missing reply would then delay work needlessly.

use std::sync::Weak;
use std::time::Duration;

use tokio::time::sleep;

use super::replacement::{FailoverSign, Server};
use crate::clock::{Clock, Moment};
use crate::store::redis::connection::transport::reply_counter::ReplySnapshot;
use crate::store::redis::connection::transport::task::HomeRuntime;

/// The maximum time to wait for older connections to receive their replies. Even on a busy machine,
/// a runtime reads its replies sooner than this.
const MAX_REPLY_WAIT: Duration = Duration::from_millis(250);
/// How often the older connections are checked for replies while `FirstAttempt::end` waits. This
/// sends no command.
const CHECK_EVERY: Duration = Duration::from_millis(1);

/// A connection that was already open when a new one was opened. `FirstAttempt` checks it for signs
/// of a failover.
pub(crate) trait Older {
    /// If the connection may be stalled, returns a snapshot of its reply count, so that the caller
    /// can detect the next reply. A connection may be stalled if it is open, has a reply pending,
    /// and has not answered any command sent after `since`.
    fn silence_since(&self, since: Moment) -> Option<ReplySnapshot>;
    /// Makes `silence_since` ignore all commands sent so far, so that one stall is not reported
    /// twice.
    fn forget_silence(&self);
    /// Whether the server or a proxy has just closed the connection, although it was not idle.
    fn was_closed_in_use(&self) -> bool;
    fn runtime(&self) -> HomeRuntime;
}

pub(crate) struct FirstAttempt<'a, C> {
    opened_at: Moment,
    older: &'a [Weak<C>],
    /// The older connections that were waiting for a reply when the attempt was sent.
    waiting: Vec<(Weak<C>, ReplySnapshot, HomeRuntime)>,
    give_up_at: Moment,
}

impl<'a, C: Older> FirstAttempt<'a, C> {
    /// Starts the failover check by recording which `older` connections are waiting for a reply.
    /// Call this before sending the first acquire attempt on a new connection. `opened_at` is when
    /// the new connection was opened, and `timeout` is the attempt's timeout.
    pub(crate) fn begin(opened_at: Moment, older: &'a [Weak<C>], timeout: Duration) -> Self {
        let silence = |older: &Weak<C>| {
            let link = older.upgrade()?;
            Some((Weak::clone(older), link.silence_since(opened_at)?, link.runtime()))
        };
        // Limit the wait for older connections to half of the timeout. At 60% of the timeout,
        // `Node::run` would resend the acquire attempt on a new connection, and the same wait would
        // start over there.
        let give_up_at = Clock::system().now() + MAX_REPLY_WAIT.min(timeout / 2);
        Self { opened_at, older, waiting: older.iter().filter_map(silence).collect(), give_up_at }
    }

    /// Waits briefly for the older connections' pending replies. If one of those connections stays
    /// unresponsive or was closed while in use, marks `server` as possibly replaced, which delays
    /// work under the new lock. Call this once the acquire attempt's reply has arrived.
    pub(crate) async fn end(self, server: &Server) {
        let Self { opened_at, older, mut waiting, give_up_at } = self;
        // Look for closed connections first, and read `server` second, so that no disconnect is
        // missed. Another thread may concurrently record a disconnect in `server` and then drop the
        // closed connection. In this order, we see either the connection or the record.
        let was_closed = older.iter().filter_map(Weak::upgrade).any(|older| older.was_closed_in_use());
        let mut is_in_doubt = server.extend_suspicion(opened_at);
        if was_closed && !is_in_doubt {
            server.suspect(opened_at, FailoverSign::Closed);
            is_in_doubt = true;
        }
        loop {
            // A runtime that has ended reads no reply, even from a healthy server.
            waiting.retain(|(_, silence, runtime)| silence.lasts() && !runtime.has_ended());
            if waiting.is_empty() || is_in_doubt {
                break;
            }
            if Clock::system().now() >= give_up_at {
                server.suspect(opened_at, FailoverSign::Silent);
                break;
            }
            sleep(CHECK_EVERY).await;
        }
        // Make later checks ignore these unanswered commands. Otherwise a stalled connection that
        // is never used again would look like another failover each time a connection is opened.
        for silent in waiting.iter().filter_map(|(older, ..)| older.upgrade()) {
            silent.forget_silence();
        }
    }
}
