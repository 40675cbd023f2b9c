//! On each kind of connection, the store distinguishes a start during an outage from a server whose
//! handshakes are always slow.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use test_support::cluster::Cluster;
use test_support::endpoint::Endpoint;
use test_support::eventually::{eventually, ms, secs};
use test_support::redis_server::RedisServer;
use test_support::sentinels::Sentinel;
use test_support::service::{post, proceeding, send};
use test_support::tls::trusting;
use tokio::time::sleep;
use tower_redis_lock::bb8_redis::{RedisConnectionManager, bb8};
use tower_redis_lock::{Locker, RedisStore};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Tcp,
    Tls,
    Pool,
    Sentinel,
    Cluster,
    /// The callback takes this long.
    Credentials(Duration),
}

/// A locker with the default settings, which reaches each server and sentinel through an endpoint.
struct Setup {
    servers: Vec<RedisServer>,
    endpoints: Vec<(SocketAddr, Endpoint)>,
    locker: Locker,
    _sentinel: Option<Sentinel>,
}

impl Setup {
    async fn start(kind: Kind) -> Self {
        let servers = match kind {
            Kind::Cluster => Cluster::without_replicas().await.nodes,
            _ => vec![RedisServer::start_over(kind == Kind::Tls, &[]).await],
        };
        let sentinel = match kind {
            Kind::Sentinel => Some(Sentinel::start(servers[0].addr(), &[]).await),
            _ => None,
        };
        let addresses = sentinel.iter().map(Sentinel::addr).chain(servers.iter().map(RedisServer::announced));
        let endpoints: Vec<_> = addresses.map(|address| (address, Endpoint::to(address))).collect();
        let ports: HashMap<_, _> =
            endpoints.iter().map(|(address, endpoint)| (address.port(), endpoint.port())).collect();
        let url = endpoints[0].1.url(kind == Kind::Tls);
        let mapped =
            |url: String| trusting(&url).map_address(move |host, port| (host.to_owned(), ports[&port]));
        let store = match kind {
            Kind::Tcp | Kind::Tls => trusting(&url).build(),
            Kind::Sentinel => mapped(url.replace("redis", "redis+sentinel") + "m").build(),
            Kind::Cluster => mapped(url.replace("redis", "redis-cluster")).build(),
            Kind::Pool => {
                let manager = RedisConnectionManager::new(url).unwrap();
                Ok(RedisStore::from_pool(bb8::Pool::builder().build_unchecked(manager)))
            }
            Kind::Credentials(takes) => {
                let get = move || async move {
                    sleep(takes).await;
                    Ok(("default".to_owned(), "any".to_owned()))
                };
                trusting(&url).credentials(get).build()
            }
        };
        Self { servers, endpoints, locker: Locker::new(store.unwrap(), "p:").unwrap(), _sentinel: sentinel }
    }

    fn delay_handshakes(&self, by: Duration) {
        for (address, endpoint) in &self.endpoints {
            endpoint.switch(*address, by);
        }
    }

    /// Sends a request with `Proceed`. Returns "locked", "unlocked" or a problem document.
    async fn answer(&self) -> String {
        // In a cluster, the hash tag selects the node in the URL. Each key is new, so none is busy.
        let path = format!("/{{b}}{}", fastrand::u64(..));
        send(&proceeding(self.locker.clone(), Duration::ZERO), post(&path)).await.text
    }

    async fn until_locked(&self) {
        eventually("a lock", secs(30), async || self.answer().await == "locked").await;
    }
}

#[tokio::test]
async fn outage_is_noticed_after_a_start_during_an_earlier_one() {
    let run = async |kind| {
        let mut setup = Setup::start(kind).await;
        setup.delay_handshakes(secs(3600));
        let end_outage = async {
            sleep(ms(8500)).await;
            setup.delay_handshakes(Duration::ZERO);
        };
        let (_may_fail, ()) = tokio::join!(setup.locker.check(), end_outage);
        // A request that arrives before the first connection would make the store open others.
        sleep(secs(2)).await;
        setup.until_locked().await;

        setup.delay_handshakes(secs(3600));
        join_all(setup.servers.iter_mut().map(RedisServer::pause)).await;
        let proceeds = async || setup.answer().await == "unlocked";
        eventually(&format!("an outage with {kind:?}"), secs(10), proceeds).await;
    };
    join_all([Kind::Tls, Kind::Sentinel, Kind::Cluster].map(run)).await;
}

async fn check_reconnect_runs_nothing_unlocked(kind: Kind, handshake: Duration) {
    let setup = Setup::start(kind).await;
    setup.delay_handshakes(handshake);
    setup.until_locked().await;
    // Lets the extra handshake end.
    sleep(secs(4)).await;
    for server in &setup.servers {
        let _killed: u32 = server.command(&["CLIENT", "KILL", "TYPE", "normal"]).await;
    }
    let request = async |number: u32| {
        sleep(ms(100) * number).await;
        assert_ne!(setup.answer().await, "unlocked", "{kind:?}, {handshake:?}, request {number}");
    };
    join_all((0..40).map(request)).await;
    setup.until_locked().await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn reconnect_runs_nothing_unlocked_if_handshakes_are_always_slow() {
    for takes in [ms(800), secs(3)] {
        let mut cases =
            [Kind::Tcp, Kind::Tls, Kind::Sentinel, Kind::Cluster].map(|kind| (kind, takes)).to_vec();
        cases.push((Kind::Credentials(takes), Duration::ZERO));
        // A pool gives up on a handshake after 1 s.
        if takes < secs(1) {
            cases.push((Kind::Pool, takes));
        }
        join_all(cases.into_iter().map(|(kind, takes)| check_reconnect_runs_nothing_unlocked(kind, takes)))
            .await;
    }
}
