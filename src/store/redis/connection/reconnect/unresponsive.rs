//! Tests and closes connections that have stopped answering.
//!
//! A connection that is replaced while it has unanswered commands stays open until it has answered
//! them. One of them may be an attempt to acquire a lock. The cleanup of that attempt sends its
//! release on the same connection, so that Redis executes the release after the attempt. If the
//! connection were closed, the kernel could still deliver the attempt but drop the release, and the
//! key would stay locked.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use crate::store::redis::connection::link::{Link, Order};
use crate::store::redis::connection::open::hello::ask_harmless;
use crate::store::redis::connection::transport::task::detach;

/// How long a replaced connection stays open to answer its remaining commands. In this time TCP
/// resends a lost packet several times, so a working server would have answered.
const LINGER: Duration = Duration::from_secs(5);

/// Whether `link` answers a harmless command within `limit`.
pub(crate) async fn answers(link: &Link, limit: Duration) -> bool {
    let sent = link.ask();
    let answer = timeout(limit, ask_harmless(&link.transport, link.role_query)).await;
    answer.is_ok_and(|answer| answer.inspect(|_| link.answered(sent)).is_ok())
}

/// Takes `link` out of use, and closes it when it has answered all its commands, or after
/// [`LINGER`]. `spare` is a permit from `Connector::spare`, which limits how many replaced
/// connections stay open. The permit is returned when the wait ends.
pub(crate) fn close_when_answered(link: Arc<Link>, spare: Arc<()>) {
    link.retire();
    // Wait for the remaining replies only if a command still uses the connection, or if an attempt
    // on it got no reply, so that a cleanup may have to send a release on it. Otherwise dropping
    // `link` closes the connection immediately.
    if Arc::strong_count(&link) > 1 || link.order.receiver_count() > 0 {
        detach(async move {
            // Send one more command. Replies arrive in order, so its reply proves that all earlier
            // commands were answered too.
            let is_settled = answers(&link, LINGER).await;
            link.order.send_replace(if is_settled { Order::Settled } else { Order::Lost });
            drop((link, spare));
        });
    }
}
