//! Finds out whether one lost master takes a whole cluster down.
//!
//! Only `diagnose` asks. A service's user may not run `CONFIG`, so each start would otherwise add a
//! refusal to the server's `ACL LOG`.

use std::sync::atomic::AtomicBool;
use std::time::Duration;

use futures_util::future::join_all;
use redis::from_redis_value;
use tokio::time::timeout;

use crate::key::LockKey;
use crate::store::OwnerToken;
use crate::store::redis::connection::open::connector::Connector;
use crate::store::redis::connection::open::stage::Progress;
use crate::store::redis::diagnosis::Finding;
use crate::store::redis::protocol::request::{Command, Request};
use crate::store::redis::routing::router::Router;

const TIMEOUT: Duration = Duration::from_secs(4);
const ADVICE: &str = "While one master is down, all keys get 503: set cluster-require-full-coverage no \
    on each node.";
const ON_TWO_MASTERS: &str = "While one master is down, all keys get 503, because the other one is no \
    majority: use at least three masters.";

/// Warns if any master reveals the setting `yes`. With fewer than three masters, the setting changes
/// nothing, because a cluster that has lost its majority is down anyway.
pub(super) async fn finding(router: &Router) -> Option<Finding> {
    let keys =
        router.cluster()?.key_of_each_master(|| LockKey::from_parts([OwnerToken::random().as_str()]).ok());
    let masters = router.servers_of(&keys);
    match masters.len() {
        0 | 1 => return None,
        2 => return Some(Finding::weak("coverage", "the cluster has only two masters", ON_TWO_MASTERS)),
        _ => {}
    }
    let answers = join_all(masters.iter().map(|master| timeout(TIMEOUT, setting(master)))).await;
    let is_required = answers.into_iter().flatten().flatten().any(|value| value == "yes");
    is_required.then(|| Finding::weak("coverage", "cluster-require-full-coverage is yes", ADVICE))
}

/// Uses a connection of its own, because a proxy without `CONFIG` may close it.
async fn setting(master: &Connector) -> Option<String> {
    let request = Request::new(Command::Queries(&[&["CONFIG", "GET", "cluster-require-full-coverage"]]));
    let link = master.apart().open(TIMEOUT, &Progress::default(), &AtomicBool::new(false)).await.ok()?;
    let reply = link.request(&request, TIMEOUT).await.ok()?;
    Some(from_redis_value::<Vec<(String, String)>>(reply.value).ok()?.pop()?.1)
}
