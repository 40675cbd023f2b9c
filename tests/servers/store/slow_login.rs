//! Redis closes its connections, and the `credentials` callback then needs long for a new token.
//! That wait is no outage, and hides none. `processes::orders::slow_dns` has the same for DNS.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use test_support::cluster::Cluster;
use test_support::doubles::recorded::Recorded;
use test_support::eventually::{eventually, ms, secs};
use test_support::lockers::builder_on;
use test_support::redis_server::RedisServer;
use test_support::sentinels::Sentinel;
use test_support::service::{Answer, post, proceeding, send};
use test_support::tls::trusting;
use test_support::tunnel::distant;
use tokio::time::{Instant, sleep, sleep_until};
use tower_redis_lock::{KeeperMode, LockSettings, LockSettingsBuilder, Locker};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Tcp,
    Tls,
    Sentinel,
    Cluster,
}

/// A cached token. After it has expired, the next call starts a refresh, for which all calls wait.
#[derive(Default)]
struct Token {
    next_refresh_takes: Option<Duration>,
    ready_at: Option<Instant>,
}

impl Token {
    fn ready_at(&mut self) -> Option<Instant> {
        if let Some(takes) = self.next_refresh_takes.take() {
            self.ready_at = Some(Instant::now() + takes);
        }
        self.ready_at
    }
}

/// An instance that has connected with a cached token.
struct Setup {
    servers: Vec<RedisServer>,
    locker: Locker,
    token: Arc<Mutex<Token>>,
    _sentinel: Option<Sentinel>,
}

impl Setup {
    async fn start(kind: Kind, round_trip: Duration, settings: LockSettingsBuilder) -> Self {
        let servers = match kind {
            Kind::Cluster => Cluster::without_replicas().await.nodes,
            _ => vec![RedisServer::start_over(kind == Kind::Tls, &[]).await],
        };
        join_all(servers.iter().map(RedisServer::until_aged)).await;
        let sentinel = match kind {
            Kind::Sentinel => Some(Sentinel::start(servers[0].addr(), &[]).await),
            _ => None,
        };
        let addresses = servers.iter().map(RedisServer::announced);
        let ports: HashMap<_, _> =
            addresses.map(|server| (server.port(), distant(server, round_trip))).collect();
        let port = ports[&servers[0].announced().port()];
        let url = match (kind, &sentinel) {
            (_, Some(sentinel)) => format!("redis+sentinel://{}/m", sentinel.addr()),
            (Kind::Cluster, _) => format!("redis-cluster://127.0.0.1:{port}/"),
            (Kind::Tls, _) => format!("rediss://localhost:{port}/"),
            _ => format!("redis://127.0.0.1:{port}/"),
        };
        let token = Arc::<Mutex<Token>>::default();
        let cached = Arc::clone(&token);
        let mut store = trusting(&url).credentials(move || {
            let ready_at = cached.lock().ready_at();
            async move {
                if let Some(ready_at) = ready_at {
                    sleep_until(ready_at).await;
                }
                Ok(("default".to_owned(), "any".to_owned()))
            }
        });
        if matches!(kind, Kind::Sentinel | Kind::Cluster) {
            store = store.map_address(move |host, port| (host.to_owned(), ports[&port]));
        }
        // On the test's thread, so that `Recorded` sees the gauge.
        let locker = builder_on(store.build().unwrap(), "p:", settings).keeper(KeeperMode::Task);
        let setup = Self { servers, locker: locker.build().unwrap(), token, _sentinel: sentinel };
        setup.until_locked().await;
        setup
    }

    /// Sends a request with `Proceed`. In a cluster, the hash tag selects the first node.
    async fn ship(&self, order: &str) -> Answer {
        send(&proceeding(self.locker.clone(), Duration::ZERO), post(&format!("/{{b}}{order}"))).await
    }

    async fn until_locked(&self) {
        let is_locked = async || self.ship(&fastrand::u64(..).to_string()).await.text == "locked";
        eventually("a lock", secs(60), is_locked).await;
    }

    async fn disconnect_with_expired_token(&self, refresh: Duration) {
        self.token.lock().next_refresh_takes = Some(refresh);
        for server in &self.servers {
            let _killed: u32 = server.command(&["CLIENT", "KILL", "TYPE", "normal"]).await;
        }
    }

    /// Sends a request every 20 ms. Every fourth is for an order that another instance holds.
    async fn check_refresh_is_no_outage(&self, refresh: Duration, recorded: &Recorded, case: &str) {
        self.servers[0].rival_takes("p:/{b}held").await;
        assert_eq!(self.ship("held").await.status, 409, "{case}");
        self.disconnect_with_expired_token(refresh).await;
        let request = async |number: u32| {
            sleep(ms(20) * number).await;
            let order = if number.is_multiple_of(4) { "held".to_owned() } else { number.to_string() };
            let answer = self.ship(&order).await;
            // Reading the gauge for each request would keep this thread too busy for the handshake.
            let is_down = number.is_multiple_of(5) && recorded.sum("tower_lock_store_up", &[]) != 1.0;
            (answer.text == "unlocked", is_down)
        };
        let count = u32::try_from((refresh + secs(1)).as_millis() / 20).unwrap();
        let seen = join_all((0..count).map(request)).await;
        let unlocked = seen.iter().filter(|(is_unlocked, _)| *is_unlocked).count();
        let has_gauge_fallen = seen.iter().any(|(_, is_down)| *is_down);
        assert_eq!((unlocked, has_gauge_fallen), (0, false), "{case}");
        self.until_locked().await;
    }
}

async fn check_with_and_without_startup_check(kind: Kind, settings: fn() -> LockSettingsBuilder) {
    let (round_trip, refresh) = if kind == Kind::Tls { (ms(150), ms(2500)) } else { (ms(20), ms(1200)) };
    let recorded = Recorded::start();
    // Both setups live until the end, because a locker whose server is gone would lower the gauge.
    let start = || Setup::start(kind, round_trip, settings());
    let (unchecked, checked) = tokio::join!(start(), start());
    checked.locker.check().await.unwrap();
    unchecked.check_refresh_is_no_outage(refresh, &recorded, "without `check`").await;
    checked.check_refresh_is_no_outage(refresh, &recorded, "after `check`").await;
}

fn without_waiting() -> LockSettingsBuilder {
    LockSettings::builder().max_wait(Duration::ZERO)
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn slow_token_is_no_outage_with_max_wait_0() {
    check_with_and_without_startup_check(Kind::Tcp, without_waiting).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn slow_token_is_no_outage_with_a_max_wait_of_250_ms() {
    check_with_and_without_startup_check(Kind::Tcp, || LockSettings::builder().max_wait(ms(250))).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn slow_token_is_no_outage_with_a_command_timeout_of_1_s() {
    check_with_and_without_startup_check(Kind::Tcp, || LockSettings::builder().command_timeout(secs(1)))
        .await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn slow_token_is_no_outage_with_the_defaults_on_a_distant_tls_server() {
    check_with_and_without_startup_check(Kind::Tls, LockSettings::builder).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn slow_token_is_no_outage_with_sentinel() {
    check_with_and_without_startup_check(Kind::Sentinel, without_waiting).await;
}

#[tokio::test]
#[ignore = "needs an idle machine: ./tests/run.sh timing"]
async fn slow_token_is_no_outage_in_a_cluster() {
    check_with_and_without_startup_check(Kind::Cluster, without_waiting).await;
}

/// The outage should count after 6 s. Without a cap on the added time, it would count after 11 s.
#[tokio::test]
async fn outage_that_begins_during_a_refresh_of_5_5_s_counts_soon_after_the_refresh() {
    let mut setup = Setup::start(Kind::Tcp, ms(20), without_waiting()).await;
    setup.disconnect_with_expired_token(ms(5500)).await;
    setup.servers[0].pause().await;
    eventually("the outage", secs(10), async || setup.ship("1").await.text == "unlocked").await;
}
