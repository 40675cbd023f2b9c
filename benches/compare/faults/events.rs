//! What can happen to Redis while it stores locks.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use crate::servers::deployment::Deployment;

const SHORT: Duration = Duration::from_millis(200);
const LONG: Duration = Duration::from_secs(3);
/// Values of Sentinel's `down-after-milliseconds`. One address moves after the first, too.
const SOON: Duration = Duration::from_millis(500);
const LATE: Duration = Duration::from_secs(5);
const LAG: Duration = Duration::from_millis(200);
pub(crate) const SILENT_FOR: Duration = Duration::from_millis(1500);
const AGE_OF_SNAPSHOT: Duration = Duration::from_secs(2);
const CUT_BEFORE_CRASH: Duration = Duration::from_secs(1);

pub(crate) const EVENTS: [Event; 18] = [
    Event::Restart(SHORT, Data::Nothing),
    Event::Restart(LONG, Data::Nothing),
    Event::Restart(SHORT, Data::Snapshot),
    Event::Restart(LONG, Data::Snapshot),
    Event::Restart(SHORT, Data::Aof),
    Event::Restart(LONG, Data::Aof),
    Event::SentinelCrash(SOON, Replication::Healthy),
    Event::SentinelCrash(SOON, Replication::Late),
    Event::SentinelCrash(SOON, Replication::Cut),
    Event::SentinelCrash(LATE, Replication::Healthy),
    Event::SentinelCrash(LATE, Replication::Late),
    Event::SentinelCrash(LATE, Replication::Cut),
    Event::SentinelFailover,
    Event::AddressMoves,
    Event::SilentHost(Address::Proxy, SILENT_FOR),
    Event::ClusterFailover,
    Event::ClientKill,
    Event::IdleTimeout,
];

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Event {
    /// With the time for which the server is down.
    Restart(Duration, Data),
    /// With `down-after-milliseconds`.
    SentinelCrash(Duration, Replication),
    SentinelFailover,
    AddressMoves,
    /// The same, but the old master hangs, and closes no connection. With the time until the replica
    /// is promoted.
    SilentHost(Address, Duration),
    ClusterFailover,
    ClientKill,
    /// The server closes idle connections between the requests of a quiet service.
    IdleTimeout,
}

/// What leads the clients of one address to the new master.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Address {
    Proxy,
    HaProxy,
}

/// What a server has after its restart.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Data {
    Nothing,
    Snapshot,
    Aof,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Replication {
    Healthy,
    Late,
    Cut,
}

pub(crate) fn random(within: &RangeInclusive<Duration>) -> Duration {
    *within.start() + (*within.end() - *within.start()).mul_f64(fastrand::f64())
}

impl Event {
    pub(crate) async fn deploy(self) -> Deployment {
        match self {
            Self::Restart(_, Data::Aof) => Deployment::with_aof().await,
            Self::Restart(..) | Self::ClientKill => Deployment::single("").await,
            Self::SentinelCrash(down_after, replication) => {
                let lag = match replication {
                    Replication::Healthy => None,
                    Replication::Late => Some(LAG),
                    Replication::Cut => Some(Duration::ZERO),
                };
                Deployment::with_sentinels(down_after, lag).await
            }
            Self::SentinelFailover => Deployment::with_sentinels(SOON, None).await,
            Self::AddressMoves => Deployment::behind_one_address(LAG).await,
            Self::SilentHost(address, _) => {
                let deployment = match address {
                    Address::Proxy => Deployment::behind_one_address(LAG).await,
                    Address::HaProxy => Deployment::behind_haproxy(LAG).await,
                };
                deployment.servers[1].raise_connection_ids().await;
                deployment
            }
            Self::ClusterFailover => Deployment::cluster().await,
            Self::IdleTimeout => Deployment::single("timeout 1").await,
        }
    }

    /// Causes the event `at` that time. Returns when Redis works again.
    pub(crate) async fn cause(self, deployment: &mut Deployment, at: Instant) {
        match self {
            Self::Restart(_, Data::Snapshot) => {
                sleep_until(at - AGE_OF_SNAPSHOT).await;
                let () = deployment.servers[0].run(&["BGSAVE"]).await;
            }
            Self::SentinelCrash(_, Replication::Cut) => {
                sleep_until(at - CUT_BEFORE_CRASH).await;
                deployment.cut_replication();
            }
            _ => {}
        }
        sleep_until(at).await;
        match self {
            Self::Restart(down, _) => deployment.servers[0].crash_for(down).await,
            Self::SentinelCrash(..) => {
                deployment.crash_master();
                deployment.until_promoted().await;
            }
            Self::SentinelFailover => deployment.fail_over_by_sentinel().await,
            Self::AddressMoves => {
                deployment.crash_master();
                sleep(SOON).await;
                deployment.move_address().await;
            }
            Self::SilentHost(_, silent_for) => {
                deployment.silence_master();
                sleep(silent_for).await;
                deployment.move_address().await;
            }
            Self::ClusterFailover => deployment.fail_over_in_cluster().await,
            Self::ClientKill => {
                for kind in ["normal", "pubsub"] {
                    let () = deployment.servers[0].run(&["CLIENT", "KILL", "TYPE", kind]).await;
                }
            }
            // With the load before and after it, each process sends four requests.
            Self::IdleTimeout => sleep(Duration::from_secs(5)).await,
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Restart(down, data) => {
                let data = match data {
                    Data::Nothing => "empty",
                    Data::Snapshot => "with a snapshot",
                    Data::Aof => "with AOF",
                };
                write!(f, "restart after {} s, {data}", down.as_secs_f64())
            }
            Self::SentinelCrash(down_after, replication) => {
                let replication = match replication {
                    Replication::Healthy => "healthy",
                    Replication::Late => "late",
                    Replication::Cut => "cut",
                };
                write!(f, "Sentinel, `down-after` {} s, {replication} replication", down_after.as_secs_f64())
            }
            Self::SentinelFailover => f.write_str("`SENTINEL FAILOVER`"),
            Self::AddressMoves => f.write_str("one address, late replication"),
            Self::SilentHost(Address::Proxy, _) => f.write_str("one address, silent host, late replication"),
            Self::SilentHost(Address::HaProxy, _) => f.write_str("HAProxy, silent host, late replication"),
            Self::ClusterFailover => f.write_str("`CLUSTER FAILOVER`"),
            Self::ClientKill => f.write_str("`CLIENT KILL`"),
            Self::IdleTimeout => f.write_str("`timeout 1`, one request every 3 s"),
        }
    }
}
