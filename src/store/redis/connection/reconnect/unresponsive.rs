//! Tests and closes connections that have stopped answering.
//!
//! A replaced connection stays open until its pending commands are answered, because one of them
//! may be an acquire attempt. To undo such an attempt, the store sends a release behind it on the
//! same connection. If the connection were closed early, the kernel could deliver the attempt but
//! drop the release, leaving the key locked.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::store::redis::connection::link::{Link, Order};
use crate::store::redis::connection::open::hello::ask_harmless;
use crate::store::redis::connection::transport::reply_counter::ReplySnapshot;
use crate::store::redis::connection::transport::task::spawn_to_end;

/// How long a replaced connection stays open for pending replies. This allows several TCP
/// retransmissions, so a working server has enough time to reply despite packet loss.
const PENDING_REPLIES_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether `link` answers a harmless command within `limit`.
pub(crate) async fn answers(link: &Link, limit: Duration) -> bool {
    let sent = link.ask();
    let answer = timeout(limit, ask_harmless(&link.transport, link.role_query)).await;
    answer.is_ok_and(|answer| answer.inspect(|_| link.answered(sent)).is_ok())
}

/// Returns when a connection has answered nothing for one whole `period`. `replies` takes a snapshot of that
/// connection. If it returns `None`, this only waits for one period.
///
/// **A connection that keeps answering is not silent,** however long one command waits. Redis answers in
/// order, so that command is only behind a backlog. Resending it, or replacing the connection, would add
/// to the backlog, and a busy service would never recover from a short stall.
pub(crate) async fn until_silent(replies: impl Fn() -> Option<ReplySnapshot>, mut period: Duration) {
    let mut latest = replies();
    loop {
        sleep(period).await;
        let before = std::mem::replace(&mut latest, replies());
        if before.is_none_or(|before| before.lasts()) {
            return;
        }
        // Thousands of commands can wait behind one backlog, and each of their timers adds to it.
        period = period.saturating_mul(3);
    }
}

/// Takes `link` out of use, and closes it when it has answered all its commands, or after
/// [`PENDING_REPLIES_TIMEOUT`]. `spare` is a permit from `Connector::spare`, which limits how many
/// replaced connections stay open. The permit is returned when the wait ends.
pub(crate) fn close_when_answered(link: Arc<Link>, spare: Arc<()>) {
    link.retire();
    // Drain the connection only if it is still needed, either by a command in flight or to send the
    // release for an unanswered acquire attempt. If it is not needed, dropping `link` closes it
    // immediately.
    if Arc::strong_count(&link) > 1 || link.order.receiver_count() > 0 {
        spawn_to_end(async move {
            // Send one more command. Replies arrive in order, so its reply proves that all earlier
            // commands were answered too.
            let is_settled = answers(&link, PENDING_REPLIES_TIMEOUT).await;
            link.order.send_replace(if is_settled { Order::Settled } else { Order::Lost });
            drop((link, spare));
        });
    }
}
