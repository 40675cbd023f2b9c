//! Releases that cannot overtake an attempt without an answer.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::connection::link::{Link, Reply};
use super::protocol::request::Request;
use crate::store::{Attempt, Release, StoreError, StoreErrorKind, Unanswered};

/// The connections, each of them once.
fn links(unanswered: &Unanswered) -> Vec<Arc<Link>> {
    let links = unanswered.connections().into_iter().filter_map(|connection| connection.downcast().ok());
    let mut links: Vec<Arc<Link>> = links.collect();
    links.sort_unstable_by_key(|link| link.id());
    links.dedup_by_key(|link| link.id());
    links
}

/// Whether another connection may be opened because an attempt is not answered. Each one is kept until the clean-up, and after
/// `CLIENT PAUSE`, Redis can accept connections for minutes without executing an attempt. So beyond 8, they are opened at growing
/// intervals.
pub(super) fn justifies_connection(unanswered: &Unanswered) -> bool {
    links(unanswered).len() < 8 || unanswered.connections().len().is_power_of_two()
}

/// The result of an attempt whose reply has arrived.
pub(super) fn resolved<T>(
    attempt: &Attempt<'_>,
    reply: &Reply,
    result: Result<T, StoreError>,
) -> Result<T, StoreError> {
    match &result {
        // An earlier attempt on a connection that was closed since will not be executed any more.
        Ok(_) => attempt
            .unanswered
            .retain(|connection| connection.downcast_ref::<Link>().is_none_or(|link| !link.is_closed())),
        // It was the reply to another command.
        Err(_) => attempt.unanswered.add(Arc::clone(&reply.link) as _),
    }
    result
}

/// Sends `release` on every connection that may still deliver an attempt of the token.
pub(super) async fn clean_up(
    release: &Request<'_>,
    limit: Duration,
    unanswered: &Unanswered,
) -> Result<Release, StoreError> {
    // Replies may not arrive, so it cannot wait to hear that the script is unknown.
    let (release, mut outcome) = (&release.in_full(), Ok(Release::Missing));
    for link in links(unanswered) {
        let release = async { Arc::clone(&link).request(release, limit).await?.released() };
        let result = timeout(limit, release).await.unwrap_or_else(|_| {
            // If requests are cancelled early, none of them notices that the connection is silent.
            link.suspect();
            Err(StoreError::new(StoreErrorKind::Timeout, "no answer"))
        });
        match result {
            Ok(Release::Missing) => {}
            Ok(release) if outcome.is_ok() => outcome = Ok(release),
            Ok(_) => {}
            // Whatever the reason, the order of commands is no longer certain.
            Err(error) => outcome = Err(StoreError::new(StoreErrorKind::Connect, error.to_string())),
        }
    }
    outcome
}
